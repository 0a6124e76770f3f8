//! Keeps the metadata of cluster Secrets that ApplicationSets select and read: the agent's name, the version of Kubernetes, and
//! the cluster's facts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use tiphys_core::model::argocd::label;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::cluster_facts::{ClusterFacts, PREFIX};
use tiphys_core::model::profile::{CAPABILITIES, Profile, ROLE};
use tiphys_core::model::{AgentName, Event, Payload, Target};
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::cluster_secret;
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio_util::sync::CancellationToken;

use super::ClusterView;
use crate::agents::{Agent, Agents, SessionHandle};
use crate::component::Component;

/// `true` asks Argo CD's application controller for the next label.
const AUTO_LABEL: &str = "argocd.argoproj.io/auto-label-cluster-info";
const KUBERNETES_VERSION: &str = "argocd.argoproj.io/kubernetes-version";
/// Also the shortest time between two writes of a Secret, because each one wakes all ApplicationSets.
const DELAY: Duration = Duration::from_secs(1);
const WORKERS: usize = 4;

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
            *self.agent.facts.lock() = facts;
            self.secrets.check(&self.agent.name);
            self.secrets.view.iter().for_each(|view| view.mark(&self.agent.name));
        };
        Box::pin(std::future::ready(match &event.payload {
            Payload::Document(document) => Outcome::of_document(document, accept),
            _ => Outcome::unsupported(&event.kind, &event.target),
        }))
    }
}

/// The parts of a Secret's metadata that are kept here.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Managed {
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

impl Managed {
    fn of(metadata: &ObjectMeta) -> Self {
        let (mut labels, mut annotations) =
            (metadata.labels.clone().unwrap_or_default(), metadata.annotations.clone().unwrap_or_default());
        labels.retain(|key, _| [label::AGENT_NAME, AUTO_LABEL, KUBERNETES_VERSION].contains(&key.as_str()));
        annotations.retain(|key, _| is_fact(key) || is_profile(key));
        Self { labels, annotations }
    }

    fn desired(&self, agent: &AgentName, (facts, profile): Reported) -> Self {
        let mut next = self.clone();
        // `argocd cluster set --label` replaces all labels.
        next.labels.entry(label::AGENT_NAME.to_owned()).or_insert_with(|| agent.to_string());
        if self.labels.get(AUTO_LABEL).is_some_and(|value| value == "true") {
            next.labels
                .extend(facts.kubernetes_version.map(|version| (KUBERNETES_VERSION.to_owned(), version)));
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

type Reported = (ClusterFacts, Option<Profile>);
/// Agent, and name of the Secret.
type Key = (AgentName, String);

pub(crate) struct ClusterSecrets {
    api: Api<Secret>,
    agents: Arc<Agents>,
    view: Option<Arc<ClusterView>>,
    known: Mutex<BTreeMap<Key, Managed>>,
    queue: WorkQueue<Key, ()>,
}

#[tonic::async_trait]
impl Component for ClusterSecrets {
    fn on_cluster_secret(&self, agent: &AgentName, name: &str, metadata: Option<&ObjectMeta>) {
        let key = (agent.clone(), name.to_owned());
        match metadata {
            Some(metadata) => self.known.lock().insert(key, Managed::of(metadata)),
            None => self.known.lock().remove(&key),
        };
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
                Ok(false) => Progress::Done,
                Ok(true) => Progress::Early,
                Err(kube::Error::Api(status)) if status.code == 409 => Progress::Early,
                Err(error) => {
                    tracing::warn!(secret = key.1, %error, "cannot write the labels and facts of a cluster Secret; retrying");
                    Progress::Failed
                }
            }
        };
        self.queue.run(WORKERS, DELAY, cancel, work).await;
    }
}

impl ClusterSecrets {
    pub(crate) fn new(api: Api<Secret>, agents: Arc<Agents>, view: Option<Arc<ClusterView>>) -> Self {
        Self { api, agents, view, known: Mutex::default(), queue: WorkQueue::default() }
    }

    /// Only the principal that has the agent knows its present facts.
    fn facts(&self, agent: &AgentName) -> Reported {
        let connected = self.agents.get(agent).filter(|agent| agent.connected_since().is_some());
        connected
            .map(|agent| (agent.facts.lock().clone(), Some(agent.profile.lock().clone())))
            .unwrap_or_default()
    }

    fn check(&self, agent: &AgentName) {
        let (facts, known) = (self.facts(agent), self.known.lock());
        for (key, present) in
            known.range((agent.clone(), String::new())..).take_while(|(key, _)| key.0 == *agent)
        {
            if present.desired(agent, facts.clone()) != *present {
                self.queue.enqueue(key.clone(), ());
            }
        }
    }

    /// Returns true after a write.
    async fn update(&self, (agent, name): &Key) -> Result<bool, kube::Error> {
        let secret = self.api.get_opt(name).await?;
        let Some(mut secret) = secret.filter(|it| cluster_secret::agent(it).as_ref() == Some(agent)) else {
            self.known.lock().remove(&(agent.clone(), name.clone()));
            return Ok(false);
        };
        let present = Managed::of(&secret.metadata);
        let desired = present.desired(agent, self.facts(agent));
        if desired == present {
            return Ok(false);
        }
        secret.labels_mut().extend(desired.labels);
        secret.annotations_mut().retain(|key, _| !present.annotations.contains_key(key));
        secret.annotations_mut().extend(desired.annotations);
        self.api.replace(name, &PostParams::default(), &secret).await.map(|_| true)
    }
}
