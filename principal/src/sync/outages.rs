//! Shows the Applications of an unreachable cluster as `Unknown`, as Argo CD's application controller would.
//!
//! All principals do this, and the first write wins. The *mark* of an outage is a condition in the Application's status, and the
//! cluster's next status replaces it.

mod detector;
mod mark;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::informer::Change;
use tiphys_kube::write_result::WriteResult;
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::protocol::resync::digest::{self, Scope};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::detector::{Cause, Detector, Outage};
use self::mark::Mark;
use super::inbound::status::replace_if_changed;
use super::requests::can_be_asked;
use crate::agents::Agent;
use crate::component::{Component, ResourceChange};
use crate::registry::AgentRegistry;
use crate::sync::inventory::Inventory;
use crate::sync::resync_messages::request_state;

/// How often the agents are checked for outages. It is also the first delay before a failed write is repeated, which doubles.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shorter grace period of an Application whose requested refresh waits. An agent can restart within this time.
const REFRESH_GRACE: Duration = Duration::from_secs(5);
/// An agent that owes an acknowledgement counts as unreachable after this time, for refreshes only.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// The Applications of an unreachable cluster are checked again this often, because a late status can replace a mark.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after each write that no user waits for, so that an outage of the whole fleet causes at most 50 a second.
const PACE: Duration = Duration::from_millis(20);
/// How many Applications with a requested refresh are written at the same time.
const WORKERS: usize = 8;

/// The component that marks the Applications of unreachable clusters with the status `Unknown` and a condition, and has
/// those marks replaced when the cluster is back. A cluster is also unreachable if its agent is connected, but cannot use its
/// API server.
#[derive(Debug)]
pub(crate) struct Outages {
    inventory: Arc<Inventory>,
    registry: Arc<AgentRegistry>,
    /// How long a cluster may be unreachable before its Applications are marked. With `None`, this process marks none,
    /// but still ends the marks of others.
    grace_period: Option<Duration>,
    detector: Mutex<Detector>,
    /// The Applications with a requested refresh, which are updated at once because a user waits.
    urgent: WorkQueue<ResourceKey, ()>,
    /// The other Applications to update, one at a time at the [`PACE`].
    paced: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for Outages {
    /// Queues an Application that has a requested refresh, or that is new or has a new spec while its cluster is unreachable.
    fn on_resource(&self, change: &ResourceChange<'_>) {
        let ResourceChange { kind: Kind::Application, change: Change::Applied { old, new }, .. } = change
        else {
            return;
        };
        if has_refresh(new) {
            self.urgent.enqueue(new.key(Kind::Application), ());
        } else if old.as_ref().is_none_or(|old| old.field("spec") != new.field("spec"))
            && self.cause_to_show(new).is_some()
        {
            self.paced.enqueue(new.key(Kind::Application), ());
        }
    }

    /// Marks Applications, and ends their marks, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let urgent = |key: ResourceKey, ()| async move { self.update_urgent(&key).await };
        let paced = |key: ResourceKey, ()| async move { self.update_paced(&key).await };
        tokio::join!(
            cancel.run_until_cancelled(self.watch_agents()),
            self.urgent.run(WORKERS, INTERVAL, cancel.clone(), urgent),
            self.paced.run(1, INTERVAL, cancel.clone(), paced)
        );
    }
}

impl Outages {
    pub(crate) fn new(
        inventory: Arc<Inventory>,
        registry: Arc<AgentRegistry>,
        grace_period: Option<Duration>,
    ) -> Self {
        Self {
            inventory,
            registry,
            grace_period,
            detector: Mutex::default(),
            urgent: WorkQueue::default(),
            paced: WorkQueue::default(),
        }
    }

    /// Copies the outage mark of the stored Application `shown` to a status from its agent, if that status is outdated.
    ///
    /// A status is outdated if the agent has lost its API server, or if the cluster still owes a refresh from the outage.
    /// Without the mark, a progressive sync would take an older commit for the present one.
    pub(super) fn keep_mark(
        &self,
        agent: &Agent,
        shown: &Object,
        incoming: &mut Cow<'_, Object>,
        may_be_older: impl FnOnce() -> bool,
    ) {
        let Some(mark) = Mark::of(shown) else { return };
        let owes_refresh = if mark.refresh().is_none() {
            false
        } else if has_refresh(shown) {
            // The refresh was requested. It is done if the cluster has seen the annotation, and has removed it.
            has_refresh(incoming) || may_be_older()
        } else {
            // The refresh has yet to be requested from the cluster.
            self.urgent.enqueue(shown.key(Kind::Application), ());
            true
        };
        if owes_refresh || agent.cluster_problem().is_some() {
            mark.put_on(incoming.to_mut(), shown);
        }
    }

    /// Queues the Applications of clusters whose grace period is over, and of those that are back. Never returns.
    async fn watch_agents(&self) {
        let mut swept = BTreeMap::new();
        loop {
            // While this principal has lost its own API server, it cannot judge the clusters.
            if self.inventory.application_store().is_current() {
                let due = self.find_due_agents(&mut swept);
                self.queue_applications_of(&due);
            }
            sleep(INTERVAL).await;
        }
    }

    /// Updates the detector, and returns the agents whose Applications have to be marked, or whose marks have to end.
    ///
    /// `swept` has the time at which each unreachable agent was last returned, so that this happens only once in a
    /// [`SWEEP_INTERVAL`].
    fn find_due_agents(&self, swept: &mut BTreeMap<AgentName, Instant>) -> BTreeSet<AgentName> {
        let now = Instant::now();
        let mut causes = Vec::new();
        for agent in self.registry.listed().into_keys() {
            if let Some(cause) = self.cause(&agent) {
                causes.push((agent, cause));
            }
        }

        let mut detector = self.detector.lock();
        let mut due = BTreeSet::from_iter(detector.look(causes, now, clock::now()));
        swept.retain(|agent, at| now - *at < SWEEP_INTERVAL && !due.contains(agent));
        for (agent, outage) in detector.all() {
            if !swept.contains_key(agent)
                && self.is_overdue(outage, now)
                && self.inventory.agents().sees_all_principals()
            {
                swept.insert(agent.clone(), now);
                due.insert(agent.clone());
            }
        }
        due
    }

    fn queue_applications_of(&self, agents: &BTreeSet<AgentName>) {
        if agents.is_empty() {
            return;
        }
        for application in self.inventory.application_store().all() {
            if self.inventory.agent_running(&application).is_some_and(|agent| agents.contains(&agent)) {
                self.paced.enqueue(application.key(Kind::Application), ());
            }
        }
    }

    /// Returns true if an outage has lasted for the grace period. An agent that is merely silent is never overdue.
    fn is_overdue(&self, outage: &Outage, now: Instant) -> bool {
        outage.cause != Cause::Silent && self.grace_period.is_some_and(|grace| outage.has_lasted(grace, now))
    }

    /// Returns why no statuses come from an agent's cluster now, or `None` if it is reachable.
    fn cause(&self, name: &AgentName) -> Option<Cause> {
        let Some(agent) = self.inventory.agents().get(name) else { return Some(Cause::Disconnected(None)) };
        if agent.session_token().is_none() {
            return Some(Cause::Disconnected(agent.disconnected_since()));
        }
        if let Some(problem) = agent.cluster_problem() {
            return Some(Cause::ApiServer(problem));
        }
        let is_silent = agent.connected_since().is_some() && agent.outbox.silence() >= MAX_SILENCE;
        is_silent.then_some(Cause::Silent)
    }

    /// Returns the description of the outage for which an Application must be marked now, or `None` if it must not be.
    fn cause_to_show(&self, application: &Object) -> Option<String> {
        let agent = self.inventory.agent_running(application)?;
        let now = Instant::now();
        let outage = self.detector.lock().outage(&agent, now)?.clone();

        // A user who has requested a refresh gets an answer before the grace period is over.
        let must_answer_refresh = self.grace_period.is_some()
            && has_refresh(application)
            && (outage.has_lasted(REFRESH_GRACE, now)
                || outage.cause == Cause::Silent
                || Mark::of(application).is_some());
        if !must_answer_refresh && !self.is_overdue(&outage, now) {
            return None;
        }
        // The agent may be back since the last check, or connected to a principal that this one cannot reach.
        let is_certain = self.cause(&agent).is_some() && self.inventory.agents().sees_all_principals();
        is_certain.then(|| outage.describe(&agent))
    }

    /// Returns the Application's agent if that is connected to this principal, and its cluster is reachable.
    fn reporting_agent(&self, application: &Object) -> Option<Arc<Agent>> {
        let name = self.inventory.agent_running(application).filter(|name| self.cause(name).is_none())?;
        self.inventory.agents().get(&name).filter(|agent| agent.connected_since().is_some())
    }

    /// Returns the Application with the mark of an outage, or `None` if it cannot be marked yet.
    fn marked(&self, key: &ResourceKey, existing: &Object, cause: &str) -> Option<Object> {
        let mut next = mark::mark(existing, cause, clock::now());
        if self.inventory.is_mirror(key.kind, existing) && next.status != existing.status {
            // If a user has edited the copy, the reconciler has to revert that first.
            if self.inventory.reconciler().decide(key, Some(existing)) != Decision::Nothing {
                return None;
            }
            // With valid checksums, no principal reverts the mark. They are not the cluster's, so a resync ends it.
            let own = digest::digest(key.kind, Scope::Whole, &next);
            digest::write_checksums(key.kind, Scope::Whole, &mut next, own);
        }
        Some(next)
    }

    /// Makes a cluster that is back send the status which ends an Application's mark.
    ///
    /// If that takes a refresh, returns the Application with the annotation that requests it. Otherwise asks the agent
    /// directly and returns `None`, as it does if there is nothing to end.
    fn request_fresh_status(&self, key: &ResourceKey, existing: &Object) -> Option<Object> {
        let agent = self.reporting_agent(existing)?;
        if has_refresh(existing) {
            return None;
        }
        let refresh = match Mark::of(existing)?.refresh() {
            Some(owed) => owed,
            None if !can_be_asked(&agent) => "normal",
            None => {
                request_state(&self.inventory, &agent, key.kind, existing);
                return None;
            }
        };
        let mut next = existing.clone();
        next.annotate(annotation::REFRESH, refresh);
        Some(next)
    }

    /// Marks the Application, or asks its cluster for the status that ends the mark. Returns `None` if the write fails.
    async fn update(&self, key: &ResourceKey) -> Option<WriteResult> {
        let decide = |existing: Option<&Object>| {
            let Some(existing) = existing else { return Decision::Nothing };
            let next = match self.cause_to_show(existing) {
                Some(cause) => self.marked(key, existing, &cause),
                None => self.request_fresh_status(key, existing),
            };
            next.map_or(Decision::Nothing, |next| replace_if_changed(existing, next))
        };
        // The store is left unchanged, so that the watch reports the write. That sends a refresh to the agent, and asks an
        // agent that has just connected for its status.
        match self.inventory.reconciler().apply_unrecorded(key, decide).await {
            Ok(written) => Some(written),
            Err(error) => {
                tracing::warn!(%key, %error, "cannot show that a cluster is unreachable; retrying");
                None
            }
        }
    }

    /// Updates an Application with a requested refresh, and has it checked again for as long as the refresh waits: its
    /// agent may be gone without anybody knowing yet.
    async fn update_urgent(&self, key: &ResourceKey) -> Progress {
        if self.update(key).await.is_none() {
            return Progress::Failed;
        }
        let still_waits = self.inventory.application_store().get(key).is_some_and(|application| {
            has_refresh(&application) && self.inventory.agent_running(&application).is_some()
        });
        if still_waits && self.grace_period.is_some() { Progress::Early } else { Progress::Done }
    }

    /// Updates an Application that no user waits for, and then waits for `PACE` unless it needed no write.
    async fn update_paced(&self, key: &ResourceKey) -> Progress {
        let written = self.update(key).await;
        if written != Some(WriteResult::Unchanged) {
            sleep(PACE).await;
        }
        if written.is_some() { Progress::Done } else { Progress::Failed }
    }
}

/// Returns true if an Application has the annotation that requests a refresh.
fn has_refresh(application: &Object) -> bool {
    application.annotation(annotation::REFRESH).is_some()
}
