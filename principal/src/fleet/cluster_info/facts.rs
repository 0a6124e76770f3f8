//! Keeps the metadata of cluster Secrets that ApplicationSets select and read: the agent's name, the version of Kubernetes, the
//! agent's profile (its role and capabilities), and the cluster's facts. Facts are the key-value pairs of a ConfigMap on the
//! cluster, which its agent reports, and which become annotations.
//!
//! It also keeps the annotation by which an application controller at the control plane skips the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret;
use tiphys_model::argocd::annotation::SKIP_RECONCILE;
use tiphys_model::argocd::label;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::cluster_facts::{ClusterFacts, PREFIX};
use tiphys_model::profile::{CAPABILITIES, Profile, ROLE};
use tiphys_model::{AgentName, Event, Payload, Target};
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio_util::sync::CancellationToken;

use super::comparison::ArgoCdComparison;
use crate::component::Component;
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::{Agent, Agents, SessionHandle};
use crate::routing::cluster_view::ClusterView;

/// The label with which users ask for [`KUBERNETES_VERSION`] on a cluster Secret, by the value `true`. Without agents,
/// Argo CD's application controller would set that label.
const AUTO_LABEL: &str = "argocd.argoproj.io/auto-label-cluster-info";
const KUBERNETES_VERSION: &str = "argocd.argoproj.io/kubernetes-version";
/// The delay before a Secret is checked again. This is also the shortest time between two writes of a Secret, because
/// each write wakes all ApplicationSets.
const DELAY: Duration = Duration::from_secs(1);
const WORKERS: usize = 4;

/// The topic that receives an agent's report about its cluster: its versions, which the registry keeps, and the key-value pairs
/// (facts) that become annotations of its cluster Secret.
pub(crate) struct FactsTopic {
    pub(crate) agent: Arc<Agent>,
    pub(crate) secrets: Arc<ClusterSecrets>,
}

impl Topic for FactsTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::ClusterFacts]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let accept = |mut facts: ClusterFacts| {
            facts.drop_invalid();
            self.secrets.registry.store_cluster_versions(&self.agent.name, &facts);
            let api_versions = std::mem::take(&mut facts.api_versions);
            self.agent.set_facts(facts);
            self.secrets.comparison.update(&self.agent);
            self.secrets.check(&self.agent.name);
            if let Some(view) = &self.secrets.view {
                view.set_api_versions(&self.agent.name, &api_versions);
                view.mark(&self.agent.name);
            }
        };
        Box::pin(std::future::ready(match &event.payload {
            Payload::Document(document) => Outcome::of_document(document, accept),
            _ => Outcome::unsupported(&event.kind, &event.target),
        }))
    }
}

/// The way by which Argo CD's components reach the cluster of a Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    ResourceProxy,
    /// The Secret has the cluster's own URL and credentials. The control plane's application controller may still deploy
    /// with them, so only users decide when it stops.
    Direct,
}

/// The labels and annotations of a cluster Secret that this module reads or writes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ManagedMetadata {
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

impl ManagedMetadata {
    fn of(metadata: &ObjectMeta) -> Self {
        let mut labels = metadata.labels.clone().unwrap_or_default();
        let managed = [label::AGENT_NAME, label::SECRET_TYPE, AUTO_LABEL, KUBERNETES_VERSION];
        labels.retain(|key, _| managed.contains(&key.as_str()));
        let mut annotations = metadata.annotations.clone().unwrap_or_default();
        annotations.retain(|key, _| key == SKIP_RECONCILE || is_fact(key) || is_profile(key));
        Self { labels, annotations }
    }

    /// Returns this metadata as it should be after the agent's report. The parts that the agent has not reported stay
    /// as they are.
    fn desired(&self, agent: &AgentName, route: Route, Reported { facts, profile }: Reported) -> Self {
        let mut next = self.clone();
        // The label with the agent's name is restored, because `argocd cluster set --label` replaces all labels.
        next.labels.entry(label::AGENT_NAME.to_owned()).or_insert_with(|| agent.to_string());
        // `argocd cluster set --annotation` likewise replaces all annotations. A value that users have set stays, even `false`.
        let is_cluster = self.labels.get(label::SECRET_TYPE).is_some_and(|kind| kind == "cluster");
        if is_cluster && route == Route::ResourceProxy {
            next.annotations.entry(SKIP_RECONCILE.to_owned()).or_insert_with(|| "true".to_owned());
        }
        if self.labels.get(AUTO_LABEL).is_some_and(|value| value == "true")
            && let Some(version) = facts.kubernetes_version
        {
            next.labels.insert(KUBERNETES_VERSION.to_owned(), version);
        }
        if let Some(facts) = facts.facts {
            next.annotations.retain(|key, _| !is_fact(key));
            next.annotations.extend(facts.into_iter().map(|(key, value)| (format!("{PREFIX}{key}"), value)));
        }
        if let Some(profile) = profile {
            next.annotations.retain(|key, _| !is_profile(key));
            next.annotations.extend(profile.annotations());
        }
        next
    }
}

fn is_fact(annotation: &str) -> bool {
    annotation.starts_with(PREFIX)
}

fn is_profile(annotation: &str) -> bool {
    [ROLE, CAPABILITIES].contains(&annotation)
}

/// An agent's description of its cluster. The default stands for an agent that is not connected here.
#[derive(Clone, Default)]
struct Reported {
    facts: ClusterFacts,
    profile: Option<Profile>,
}

/// The name of an agent, and the name of one of its cluster Secrets.
type Key = (AgentName, String);

/// The component that keeps the labels and annotations of cluster Secrets in line with the agents' reports.
pub(crate) struct ClusterSecrets {
    api: Api<Secret>,
    agents: Arc<Agents>,
    registry: Arc<AgentRegistry>,
    view: Option<Arc<ClusterView>>,
    comparison: Arc<ArgoCdComparison>,
    /// The metadata of each cluster Secret, as the watch last reported it.
    known: Mutex<BTreeMap<Key, ManagedMetadata>>,
    queue: WorkQueue<Key, ()>,
}

#[tonic::async_trait]
impl Component for ClusterSecrets {
    fn on_cluster_secret(&self, agent: &AgentName, name: &str, metadata: Option<&ObjectMeta>) {
        let key = (agent.clone(), name.to_owned());
        match metadata {
            Some(metadata) => self.known.lock().insert(key, ManagedMetadata::of(metadata)),
            None => self.known.lock().remove(&key),
        };
        self.check(agent);
    }

    fn on_cluster(&self, agent: &AgentName) {
        self.check(agent);
    }

    fn on_connect(&self, session: &SessionHandle, _: &ClusterClaims) {
        self.check(&session.agent.name);
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        Some(Arc::new(FactsTopic { agent: Arc::clone(&session.agent), secrets: self }))
    }

    async fn run(&self, cancel: CancellationToken) {
        let work = |key: Key, ()| async move {
            match self.update(&key).await {
                Ok(Update::NotNeeded) => Progress::Done,
                // After a write or a conflict, the Secret is checked again once the delay has passed.
                Ok(Update::Written) => Progress::Early,
                Err(error) if is_conflict(&error) => Progress::Early,
                Err(error) => {
                    let (_, secret) = key;
                    tracing::warn!(secret, %error, "cannot write the labels and annotations of a cluster Secret; retrying");
                    Progress::Failed
                }
            }
        };
        self.queue.run(WORKERS, DELAY, cancel, work).await;
    }
}

impl ClusterSecrets {
    pub(crate) fn new(
        api: Api<Secret>,
        registry: Arc<AgentRegistry>,
        view: Option<Arc<ClusterView>>,
        comparison: Arc<ArgoCdComparison>,
    ) -> Self {
        let agents = Arc::clone(registry.agents());
        Self { api, agents, registry, view, comparison, known: Mutex::default(), queue: WorkQueue::default() }
    }

    /// Returns the agent's reported facts, role and capabilities if it is connected to this principal. Otherwise the result is
    /// empty, which leaves them in the Secret as they are, because only the principal with the session knows the present ones.
    fn reported_by(&self, agent: &AgentName) -> Reported {
        let Some(agent) = self.agents.get(agent).filter(|agent| agent.connected_since().is_some()) else {
            return Reported::default();
        };
        Reported { facts: agent.facts(), profile: Some(agent.profile()) }
    }

    /// Queues an update of the agent's cluster Secret if its metadata differs from the agent's report.
    fn check(&self, agent: &AgentName) {
        let Some(name) = self.registry.clusters().secret_name(agent) else { return };
        let key = (agent.clone(), name);
        let reported = self.reported_by(agent);
        // The metadata does not tell the route. `update` reads it, and leaves the annotation of a direct cluster alone.
        if let Some(present) = self.known.lock().get(&key)
            && present.desired(agent, Route::ResourceProxy, reported) != *present
        {
            self.queue.enqueue(key, ());
        }
    }

    /// Reads a cluster Secret, and replaces it if its labels or annotations differ from the agent's report. A Secret
    /// that is gone, or belongs to another agent by now, is forgotten.
    async fn update(&self, (agent, name): &Key) -> Result<Update, kube::Error> {
        let secret = self.api.get_opt(name).await?;
        let Some(mut secret) = secret.filter(|secret| cluster_secret::agent(secret).as_ref() == Some(agent))
        else {
            self.known.lock().remove(&(agent.clone(), name.clone()));
            return Ok(Update::NotNeeded);
        };
        let present = ManagedMetadata::of(&secret.metadata);
        // After a handover, the controller has to skip the cluster even if a tool has put the old credentials back.
        let is_direct =
            cluster_secret::is_direct(&secret, agent) && !self.registry.clusters().was_direct(agent);
        let route = if is_direct { Route::Direct } else { Route::ResourceProxy };
        let desired = present.desired(agent, route, self.reported_by(agent));
        if desired == present {
            return Ok(Update::NotNeeded);
        }

        secret.labels_mut().extend(desired.labels);
        secret.annotations_mut().retain(|key, _| !present.annotations.contains_key(key));
        secret.annotations_mut().extend(desired.annotations);
        self.api.replace(name, &PostParams::default(), &secret).await?;
        Ok(Update::Written)
    }
}

enum Update {
    NotNeeded,
    Written,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::routing::clusters::MACHINE;

    #[test]
    fn skip_reconcile_is_added_only_behind_the_resource_proxy() {
        let agent = AgentName::new("edge").unwrap();
        for (kind, route, annotations, expected) in [
            ("cluster", Route::ResourceProxy, json!({"team": "shop"}), Some("true")),
            ("cluster", Route::ResourceProxy, json!({SKIP_RECONCILE: "false"}), Some("false")),
            ("cluster", Route::Direct, json!({}), None),
            ("cluster", Route::Direct, json!({SKIP_RECONCILE: "true"}), Some("true")),
            (MACHINE, Route::ResourceProxy, json!({}), None),
        ] {
            let metadata = json!({"labels": {label::SECRET_TYPE: kind}, "annotations": annotations});
            let present = ManagedMetadata::of(&serde_json::from_value(metadata).unwrap());
            let desired = present.desired(&agent, route, Reported::default());
            let value = desired.annotations.get(SKIP_RECONCILE).map(String::as_str);
            assert_eq!(value, expected, "{kind} {route:?} {annotations}");
            assert_eq!(desired.desired(&agent, route, Reported::default()), desired);
        }
    }
}
