//! One cluster that moves: its Secret, its Applications, and the waiting for them.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::PostParams;
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret::entry;
use tiphys_model::argocd::Application;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::counted;
use tiphys_model::{AgentName, Object};
use tiphys_rules::sync::{finalizers, operations};
use tokio::time::{Instant, sleep};

use super::applications::{Applications, qualified_name};
use super::secret::{Stage, check_movable};
use crate::failure::{Failure, OrFail as _};
use crate::operator::cluster_secrets::secret_of_agent_or_candidate;
use crate::operator::{Site, write};
use crate::output;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time that Argo CD's controller is given to see a change of a cluster Secret. It does not confirm that.
pub(super) const SECRET_LAG: Duration = Duration::from_secs(2);
/// The shortest time between two messages about the progress of one step.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct MovingCluster<'a> {
    pub(super) site: &'a Site,
    pub(super) agent: &'a AgentName,
    pub(super) applications: &'a Applications,
    /// The cluster's Secret when the command began. The move changes neither its name nor its entries `name` and `server`.
    first: Secret,
    /// The time limit of each wait.
    timeout: Duration,
}

/// The result of one look at something that is awaited.
pub(super) enum Awaited<T> {
    Done(T),
    /// The text follows the words "waiting for".
    Missing(String),
}

impl<'a> MovingCluster<'a> {
    pub(super) async fn find(
        site: &'a Site,
        agent: &'a AgentName,
        applications: &'a Applications,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let first = secret_of_agent_or_candidate(site, agent).await?;
        check_movable(&first)?;
        Ok(Self { site, agent, applications, first, timeout })
    }

    pub(super) fn say(&self, text: &str) {
        output::say(&format!("{}: {text}", self.agent));
    }

    pub(super) async fn secret(&self) -> Result<Secret, Failure> {
        write::read_existing(self.site, &self.first.name_any(), "restore it, and run this again").await
    }

    /// Edits the cluster Secret, provided that it is at this stage. Otherwise another command is moving the same cluster.
    pub(super) async fn edit_secret(&self, stage: Stage, edit: impl Fn(&mut Secret)) -> Result<(), Failure> {
        let name = self.first.name_any();
        loop {
            let mut secret = self.secret().await?;
            if Stage::of(&secret) != stage || entry(&secret, "server") != entry(&self.first, "server") {
                return Err(
                    Failure::new(format!("somebody else has changed Secret {name}")).remedy("run this again")
                );
            }
            edit(&mut secret);
            match self.site.api::<Secret>().replace(&name, &PostParams::default(), &secret).await {
                Err(error) if is_conflict(&error) => sleep(POLL_INTERVAL).await,
                written => return written.map(drop).or_fail(format!("cannot write Secret {name}")),
            }
        }
    }

    /// Returns the Applications whose destination is this cluster, and those that are among the `routed` names.
    pub(super) fn list_applications(&self, routed: &[String]) -> Vec<Arc<Object>> {
        let name = entry(&self.first, "name");
        let server = entry(&self.first, "server").map(|server| server.trim_end_matches('/'));
        let mut found = self.applications.store.all();
        found.retain(|application| {
            let destination = Application::of(application).spec().destination();
            Some(destination.name()) == name
                || Some(destination.server().trim_end_matches('/')) == server
                || routed.contains(&qualified_name(application))
        });
        found
    }

    /// Names the Applications that a controller is syncing or deleting, or returns `None` if there are none.
    pub(super) fn busy_applications(&self) -> Option<String> {
        let mut busy = self.list_applications(&[]);
        busy.retain(|it| {
            (operations::is_running(it) || is_deleted_by_argocd(it)) && !Application::of(it).skips_reconcile()
        });
        some_of(&busy)
    }

    pub(super) async fn until_idle(&self) -> Result<(), Failure> {
        let look = async || {
            Ok(match self.busy_applications() {
                Some(busy) => Awaited::Missing(format!("the end of the syncs or deletions of {busy}")),
                None => Awaited::Done(()),
            })
        };
        self.wait("let them end, stop a sync with `argocd app terminate-op`, or a deletion by removing its finalizers", look).await
    }

    /// Repeats `look` until it is done, and says meanwhile what is missing. `remedy` is the advice after the time limit.
    pub(super) async fn wait<T>(
        &self,
        remedy: &str,
        mut look: impl AsyncFnMut() -> Result<Awaited<T>, Failure>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let mut progress = Progress::new();
        loop {
            let missing = match look().await? {
                Awaited::Done(result) => return Ok(result),
                Awaited::Missing(missing) => missing,
            };
            if began.elapsed() >= self.timeout {
                return Err(Failure::new(format!("{}: timed out waiting for {missing}", self.agent))
                    .remedy(format!("{remedy}; then run this again")));
            }
            progress.report(self, format!("waiting for {missing}"));
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Tells the user how far a step is, unless it is quick, and without repeating itself.
pub(super) struct Progress {
    last_time: Instant,
    last_text: String,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { last_time: Instant::now(), last_text: String::new() }
    }

    pub(super) fn report(&mut self, cluster: &MovingCluster<'_>, text: String) {
        if text != self.last_text && self.last_time.elapsed() >= PROGRESS_INTERVAL {
            cluster.say(&text);
            *self = Self { last_time: Instant::now(), last_text: text };
        }
    }
}

/// Returns false for a deletion that waits only for the finalizer of another operator.
fn is_deleted_by_argocd(application: &Object) -> bool {
    let mut names = application.metadata.finalizers.iter().flatten();
    application.is_deleting() && names.any(|name| finalizers::is_argocd_finalizer(name))
}

/// Names the first of some Applications, and counts the others. Returns `None` for an empty list.
pub(super) fn some_of(applications: &[Arc<Object>]) -> Option<String> {
    let (first, others) = applications.split_first()?;
    let first = qualified_name(first);
    Some(if others.is_empty() {
        first
    } else {
        format!("{first} and {}", counted(others.len(), "more Application"))
    })
}
