//! Makes the `namespaces` and `clusterResources` of this cluster's Secret at the control plane hold for this cluster's Argo CD.
//!
//! The agent writes them into a cluster Secret for the in-cluster URL, so Argo CD itself refuses what they forbid. That Secret
//! is never deleted: the restrictions outlast restarts and outages, and only a message of the principal lifts them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_kube::client::api_message;
use tiphys_kube::reflector::{ReadStatus, Reflector, Select};
use tiphys_kube::{cluster_secret, compare_and_swap};
use tiphys_model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, label};
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};
use tiphys_model::cluster_restrictions::ClusterRestrictions;
use tiphys_model::{Event, EventKind, Payload, Target};
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::argocd_problems::ArgoCdProblems;
use crate::component::{Component, Components, Context};

/// The name of the cluster Secret that the agent writes.
const SECRET: &str = "tiphys-in-cluster";

/// The component that receives the restrictions, and keeps the Secret in line with them.
pub(crate) struct Restrictions {
    secrets: Api<Secret>,
    namespace: String,
    problems: ArgoCdProblems,
    /// The restrictions from the control plane. They are `None` until a principal has sent them to this process.
    wanted: watch::Sender<Option<ClusterRestrictions>>,
}

/// What a cluster Secret in the agent's namespace means for the restrictions.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Found {
    /// The Secret is for the in-cluster URL.
    InCluster(ClusterRestrictions),
    /// The Secret is that of an agent, so this namespace is also a control plane.
    OfAgent,
}

#[derive(Debug, PartialEq, Eq)]
enum Step<'a> {
    Nothing,
    Write,
    /// This Secret of the cluster's own is for the same URL. Argo CD would choose between two by chance.
    OtherSecret(&'a str),
    /// The restrictions would also stop the control plane's own Applications.
    SharedWithControlPlane,
}

fn decide<'a>(wanted: &ClusterRestrictions, secrets: &'a BTreeMap<String, Found>) -> Step<'a> {
    let fulfilled = Found::InCluster(wanted.clone());
    let other = secrets.iter().find(|(name, found)| *name != SECRET && **found != Found::OfAgent);
    match secrets.get(SECRET) {
        Some(own) if *own != fulfilled => return Step::Write,
        Some(_) | None => {}
    }
    if wanted.is_empty() {
        return Step::Nothing;
    }
    match other {
        Some((_, found)) if *found == fulfilled => Step::Nothing,
        Some((name, _)) => Step::OtherSecret(name),
        None if secrets.contains_key(SECRET) => Step::Nothing,
        None if secrets.is_empty() => Step::Write,
        None => Step::SharedWithControlPlane,
    }
}

#[tonic::async_trait]
impl Component for Restrictions {
    async fn watch(&self, _: &Components) {
        let selector = format!("{}=cluster", label::SECRET_TYPE);
        let status = ReadStatus::default();
        let mut secrets = Reflector::new(self.secrets.clone(), Select::Labels(&selector), |it| classify(&it))
            .warning("the restrictions of this cluster's secret at the control plane are not applied")
            .reporting_to(&status);
        let mut changes = self.wanted.subscribe();
        changes.mark_changed();
        let mut backoff = Backoff::random(Schedule::default());
        let mut retry_delay = None;
        loop {
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                _ = secrets.changed() => {}
                () = sleep(retry_delay.unwrap_or_default()), if retry_delay.is_some() => {}
            }
            let wanted = changes.borrow_and_update().clone();
            let Some(wanted) = wanted.filter(|_| status.is_read()) else { continue };
            let step = decide(&wanted, secrets.objects());
            let is_write = step == Step::Write;
            let cause = self.carry_out(step, &wanted).await.err();
            if is_write && cause.is_some() {
                retry_delay = Some(backoff.next_delay(Duration::ZERO));
            } else {
                retry_delay = None;
                backoff.reset();
            }
            self.problems.set(SECRET, cause.map(|cause| self.problem(&cause)));
        }
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self]
    }
}

impl Topic for Restrictions {
    fn targets(&self) -> &'static [Target] {
        &[Target::ClusterRestrictions]
    }

    /// The restrictions should be in force before the Applications of the same session are written.
    fn is_urgent(&self) -> bool {
        true
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::SpecUpdate, Payload::Document(document)) => {
                Outcome::of_document(document, |wanted| {
                    self.wanted.send_replace(Some(wanted));
                })
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}

impl Restrictions {
    pub(crate) fn new(context: &Context) -> Self {
        let namespace = context.principal().namespaces().own().to_owned();
        Self {
            secrets: Api::namespaced(context.client(), &namespace),
            namespace,
            problems: context.argocd_problems(),
            wanted: watch::Sender::new(None),
        }
    }

    /// Takes a step. The error says why the restrictions do not hold.
    async fn carry_out(&self, step: Step<'_>, wanted: &ClusterRestrictions) -> Result<(), String> {
        match step {
            Step::Nothing => Ok(()),
            Step::OtherSecret(name) => {
                Err(format!("the cluster's own Secret {name} has others; give it the same, or delete it"))
            }
            Step::SharedWithControlPlane => {
                Err("this Argo CD is also a control plane; restrict the cluster with AppProjects".to_owned())
            }
            Step::Write => {
                let change = |found: Option<Secret>| Some(restricted(found.unwrap_or_default(), wanted));
                let written = compare_and_swap::update(&self.secrets, SECRET, change).await;
                written
                    .map_err(|error| format!("the agent cannot write {SECRET}: {}", api_message(&error)))?;
                tracing::info!(?wanted, "the restrictions of this cluster are applied");
                Ok(())
            }
        }
    }

    fn problem(&self, cause: &str) -> ArgoCdProblem {
        ArgoCdProblem {
            reason: reason::RESTRICTIONS_BLOCKED.to_owned(),
            namespace: self.namespace.clone(),
            name: SECRET.to_owned(),
            message: format!("namespaces and clusterResources of the cluster Secret do not hold: {cause}"),
            keys: Vec::new(),
        }
    }
}

fn classify(secret: &Secret) -> Option<Found> {
    let server = secret.data.as_ref().and_then(|data| data.get("server"));
    let server = server.map(|server| String::from_utf8_lossy(&server.0)).unwrap_or_default();
    if server.trim_end_matches('/') == IN_CLUSTER_SERVER {
        return Some(Found::InCluster(ClusterRestrictions::of(secret)));
    }
    cluster_secret::agent(secret).map(|_| Found::OfAgent)
}

/// Returns `secret` as a cluster Secret for the in-cluster URL. It has no credentials, so Argo CD uses those of its pod.
fn restricted(mut secret: Secret, restrictions: &ClusterRestrictions) -> Secret {
    secret
        .metadata
        .labels
        .get_or_insert_default()
        .insert(label::SECRET_TYPE.to_owned(), "cluster".to_owned());
    let data = secret.data.get_or_insert_default();
    for (key, value) in [("name", IN_CLUSTER), ("server", IN_CLUSTER_SERVER)] {
        data.insert(key.to_owned(), ByteString(value.into()));
    }
    restrictions.write_to(&mut secret);
    secret
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_written_only_where_it_would_count() {
        let only =
            |name: &str| ClusterRestrictions { namespaces: vec![name.to_owned()], cluster_resources: false };
        let none = ClusterRestrictions::default;
        let cases = [
            (none(), vec![], Step::Nothing),
            (only("a"), vec![], Step::Write),
            (only("a"), vec![(SECRET, Found::InCluster(only("a")))], Step::Nothing),
            (none(), vec![(SECRET, Found::InCluster(only("a")))], Step::Write),
            (none(), vec![("own", Found::InCluster(only("a")))], Step::Nothing),
            (only("a"), vec![("own", Found::InCluster(only("a")))], Step::Nothing),
            (only("a"), vec![("own", Found::InCluster(none()))], Step::OtherSecret("own")),
            (only("a"), vec![("cluster-edge", Found::OfAgent)], Step::SharedWithControlPlane),
        ];
        for (wanted, secrets, expected) in cases {
            let secrets = secrets.into_iter().map(|(name, found)| (name.to_owned(), found)).collect();
            assert_eq!(decide(&wanted, &secrets), expected, "{wanted:?} with {secrets:?}");
        }
    }
}
