//! Answers for an unreachable cluster as Argo CD's application controller would: its Applications become `Unknown`, refreshes
//! end, and syncs fail unless they may be queued.
//!
//! All principals do this, and the first write wins. The *mark* of an outage is a condition in the Application's status, and the
//! cluster's next status replaces it.

mod detector;
mod mark;
mod rules;
mod schedule;
mod syncs;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kube::api::ObjectMeta;
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::informer::Change;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{OperationPhase, annotation, field, label};
use tiphys_model::event::random_uuid;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Object, ResourceKey};
use tiphys_rules::sync::annotations::has_refresh;
use tiphys_rules::sync::deferral;
use tiphys_rules::sync::operations::{self, waiting};
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::resync::digest::{self, Scope};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::detector::{Cause, Detector, Look, Outage};
use self::mark::OutageMark;
use self::rules::{Grace, SyncDecision};
use self::schedule::{Due, RECENT, Schedule, Stage};
use self::syncs::Syncs;
use super::apply::{STALLED, UNREACHABLE, replace_if_changed};
use crate::component::{Component, ResourceChange};
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::Agent;
use crate::sync::operations::requests::can_be_asked;
use crate::sync::resync::messages::request_state;
use crate::sync::settings::SyncSettings;
use crate::sync::spec::inventory::Inventory;

/// How often the watched agents are checked for outages. It is also the first delay before a failed write is repeated, which doubles.
const INTERVAL: Duration = Duration::from_secs(1);
/// The delay after each write that no user waits for, so that an outage of the whole fleet causes at most 50 a second.
const PACE: Duration = Duration::from_millis(20);
/// How many Applications for which a user waits are written at the same time.
const WORKERS: usize = 8;

/// The component that marks the Applications of unreachable clusters with the status `Unknown` and a condition, answers users'
/// requests for them, and has those marks replaced when the cluster is back. A cluster is also unreachable if its agent is
/// connected, but cannot use its API server, or reports that the application controller is stalled.
#[derive(Debug)]
pub(crate) struct Outages {
    inventory: Arc<Inventory>,
    registry: Arc<AgentRegistry>,
    /// How long a cluster without a label for this may be unreachable before its Applications are marked. With `None`, this
    /// process marks them only for a stall, but still ends the marks of others.
    grace_period: Option<Duration>,
    /// How long a sync may be queued for a cluster without a label for this.
    queue_syncs_for: Duration,
    detector: Mutex<Detector>,
    schedule: Mutex<Schedule>,
    syncs: Mutex<Syncs>,
    /// The Applications with a requested refresh or sync, which are updated at once because a user waits.
    urgent: WorkQueue<ResourceKey, ()>,
    /// The other Applications to update, one at a time at the [`PACE`].
    paced: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for Outages {
    /// Queues an Application that has a requested refresh or a queued sync. While its cluster is unreachable, any
    /// other change queues it, too. Its agent is watched, because the change may show that it is silent.
    fn on_resource(&self, change: &ResourceChange<'_>) {
        let ResourceChange { kind: Kind::Application, change: Change::Applied { old, new }, .. } = change
        else {
            return;
        };
        let key = || new.key(Kind::Application);
        let agent = self.inventory.agent_running(new);
        if let Some(agent) = &agent {
            self.schedule.lock().watch(agent.clone(), Instant::now());
        }
        let is_unreachable =
            || agent.as_ref().is_some_and(|agent| self.outage(agent, Instant::now()).is_some());
        let had_operation = old.as_ref().is_some_and(|old| operations::is_requested(old));
        self.syncs.lock().note_limit(new);
        if has_refresh(new) {
            self.urgent.enqueue_now(key(), ());
        } else if (had_operation || operations::is_requested(new)) && waiting::is_queued(new) {
            self.urgent.enqueue(key(), ());
        } else if operations::is_requested(new) && is_unreachable() {
            // The ApplicationSet controller repeats its request until a sync has begun in a later second, so this one is
            // answered after a delay.
            self.urgent.enqueue_failed(key(), ());
        } else if is_unreachable() {
            self.paced.enqueue(key(), ());
        }
    }

    /// Queues an Application to which a rollout gives another spec while its cluster is unreachable.
    fn on_hold(&self, agent: &AgentName, application: &ResourceKey, _was_withheld: bool) {
        if self.outage(agent, Instant::now()).is_some() {
            self.paced.enqueue(application.clone(), ());
        }
    }

    /// Checks an agent whose cluster Secret has changed, because it may have another grace period and other Applications.
    fn on_cluster_secret(&self, agent: &AgentName, _name: &str, _metadata: Option<&ObjectMeta>) {
        self.schedule.lock().note_change(agent.clone(), Instant::now());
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
        settings: &SyncSettings,
    ) -> Self {
        Self {
            inventory,
            registry,
            grace_period: settings.disconnect_grace_period,
            queue_syncs_for: settings.queue_syncs_for,
            detector: Mutex::default(),
            schedule: Mutex::default(),
            syncs: Mutex::default(),
            urgent: WorkQueue::default(),
            paced: WorkQueue::default(),
        }
    }

    /// Keeps the outage mark of the stored Application `shown` in a status from its agent, if that status is outdated.
    ///
    /// A status is outdated if the agent has lost its API server or its application controller, or if the cluster still owes a
    /// refresh from the outage. Without the mark, a progressive sync would take an older commit for the present one.
    pub(crate) fn keep_mark(
        &self,
        agent: &Agent,
        shown: &Object,
        incoming: &mut Cow<'_, Object>,
        may_be_older: impl FnOnce() -> bool,
    ) {
        let Some(mark) = OutageMark::of(shown) else { return };
        if reported_cause(agent).is_some() {
            // The status has no news, and would undo the answers to users' requests.
            incoming.to_mut().status.clone_from(&shown.status);
            return;
        }

        let key = shown.key(Kind::Application);
        let owes_refresh = if mark.refresh().is_none() {
            false
        } else if has_refresh(shown) {
            // The refresh was requested. It is done if the cluster has seen the annotation, and has removed it.
            has_refresh(incoming) || may_be_older()
        } else {
            // The refresh has yet to be requested from the cluster.
            self.urgent.enqueue(key.clone(), ());
            true
        };
        if owes_refresh {
            mark.keep_until_refreshed(incoming.to_mut(), shown);
        } else if mark::may_gate_a_rollout(shown) {
            self.syncs.lock().note_recovery(key, Instant::now());
        }
    }

    /// Fails the sync that is requested on an Application with this message, unless its cluster has started it.
    /// [`Self::admit_sync`] refuses it from now on.
    pub(crate) fn fail_sync(&self, application: &Object, why: &str) {
        self.syncs.lock().note_failure(application, why);
        self.urgent.enqueue_now(application.key(Kind::Application), ());
    }

    /// Decides whether the sync that is requested on an Application is sent to its agent, which is connected.
    pub(crate) fn admit_sync(&self, application: &Object) -> bool {
        self.syncs.lock().admit(application, clock::now())
    }

    /// Returns true if this component is about to end the sync that is requested on an Application. A status from the cluster
    /// must leave that request in place, or it would vanish without a failure.
    pub(crate) fn is_ending_sync(&self, application: &Object) -> bool {
        self.syncs.lock().is_ending(application, clock::now())
    }

    fn grace(&self, agent: &AgentName) -> Grace {
        let own = self.inventory.mapping().clusters.duration_label(agent, label::DISCONNECT_GRACE_PERIOD);
        Grace::new(self.grace_period, own, self.registry.is_within_grace_period(agent, clock::now()))
    }

    /// Returns how long a sync may be queued for an agent's cluster.
    fn queue_limit(&self, agent: &AgentName) -> Duration {
        let own = self.inventory.mapping().clusters.duration_label(agent, label::QUEUE_SYNCS_FOR);
        own.unwrap_or(self.queue_syncs_for)
    }

    /// Queues the Applications of clusters whose grace period is over, and of those that are back. Never returns.
    async fn watch_agents(&self) {
        loop {
            // While this principal has lost its own API server, it cannot judge the clusters.
            if self.inventory.application_store().is_current() {
                for agent in self.find_due_agents() {
                    self.queue_applications_of(&agent);
                }
            }
            self.check_syncs();
            sleep(INTERVAL).await;
        }
    }

    /// Queues the Applications whose queued sync has reached its time limit, and forgets what has ended.
    fn check_syncs(&self) {
        let mut syncs = self.syncs.lock();
        for key in syncs.take_expired(clock::now()) {
            self.urgent.enqueue(key, ());
        }
        syncs.forget_finished(|key| self.inventory.application_store().get(key), Instant::now());
    }

    /// Updates the detector, and returns the agents whose Applications have to be marked, or whose marks have to end.
    fn find_due_agents(&self) -> BTreeSet<AgentName> {
        let now = Instant::now();
        let mut checks = Vec::new();
        for agent in self.agents_to_check(now) {
            let cause = if self.registry.is_listed(&agent) { self.cause(&agent) } else { None };
            checks.push((agent, cause));
        }
        let Look { outages, returned } = self.detector.lock().look(checks, now, clock::now());

        for agent in &returned {
            self.schedule.lock().end_outage(agent);
        }
        let mut due = BTreeSet::from_iter(returned);
        let can_judge = self.inventory.agents().sees_all_principals();
        for (agent, outage) in outages {
            let deadlines_passed =
                if can_judge { self.grace(&agent).deadlines_passed(&outage, now) } else { 0 };
            let stage = Stage { deadlines_passed, is_recent: !outage.has_lasted(RECENT, now) };
            if self.schedule.lock().advance(&agent, stage, now) {
                due.insert(agent);
            }
        }
        due
    }

    /// Returns the watched agents or, in a round, all that are listed or have an outage.
    fn agents_to_check(&self, now: Instant) -> BTreeSet<AgentName> {
        for agent in self.inventory.agents().take_changed() {
            self.schedule.lock().note_change(agent, now);
        }
        if self.detector.lock().is_blind(now) {
            self.schedule.lock().start_over();
        }
        let due = self.schedule.lock().take_due(now);
        match due {
            Due::Watched(agents) => BTreeSet::from_iter(agents),
            Due::All => {
                let mut agents: BTreeSet<_> = self.registry.listed().into_keys().collect();
                agents.extend(self.detector.lock().agents().cloned());
                agents
            }
        }
    }

    fn queue_applications_of(&self, agent: &AgentName) {
        for application in self.inventory.applications_running_on(agent) {
            let queue = if operations::is_requested(&application) { &self.urgent } else { &self.paced };
            queue.enqueue(application.key(Kind::Application), ());
        }
    }

    /// Returns why no statuses come from an agent's cluster now, or `None` if it is reachable.
    fn cause(&self, name: &AgentName) -> Option<Cause> {
        let Some(agent) = self.inventory.agents().get(name) else { return Some(Cause::Disconnected(None)) };
        if agent.session_token().is_none() {
            return Some(Cause::Disconnected(agent.disconnected_since()));
        }
        reported_cause(&agent).or_else(|| agent.is_silent().then_some(Cause::Silent))
    }

    /// Returns the present outage of an agent's cluster, or `None` if it has none, or this principal cannot tell: the agent may
    /// be connected to a principal that this one cannot reach.
    fn outage(&self, agent: &AgentName, now: Instant) -> Option<Outage> {
        let cause = self.cause(agent)?;
        if !self.inventory.agents().sees_all_principals() {
            return None;
        }
        self.detector.lock().outage(agent, cause, now, clock::now())
    }

    /// Returns the Application's agent if that is connected to this principal, and its cluster is reachable.
    fn reporting_agent(&self, application: &Object) -> Option<Arc<Agent>> {
        let name = self.inventory.agent_running(application).filter(|name| self.cause(name).is_none())?;
        self.inventory.agents().get(&name).filter(|agent| agent.connected_since().is_some())
    }

    /// Returns true if an Application has a spec that its cluster has not compared. The copy from an autonomous agent never has,
    /// because its spec comes from the cluster.
    fn has_unseen_spec(&self, agent: &AgentName, application: &Object) -> bool {
        if self.inventory.is_mirror(Kind::Application, application) {
            return false;
        }
        let hold = self.inventory.holds().of(agent, Kind::Application, application);
        rules::has_unseen_spec(application, &hold)
    }

    /// Returns the Application with the mark of its cluster's outage, if that is due, and with the answer to its waiting sync.
    /// The reason is that of a sync which fails.
    fn answered(&self, agent: &AgentName, existing: &Object) -> (Object, Option<String>) {
        let now = Instant::now();
        let time = clock::now();
        let mut next = existing.clone();
        let mut cause_for_syncs = None;
        let grace = self.grace(agent);
        let outage = self.outage(agent, now);
        let is_outdated = outage.as_ref().is_some_and(|outage| grace.keeps_statuses(outage, now))
            && self.has_unseen_spec(agent, existing);
        if let Some(outage) = outage
            && (is_outdated || grace.must_mark(existing, &outage, now))
        {
            let kind = match outage.cause {
                Cause::Stalled(_) => STALLED,
                Cause::Disconnected(_) | Cause::ApiServer(_) | Cause::Silent => UNREACHABLE,
            };
            let cause = outage.describe(agent);
            next = mark::mark(existing, kind, &cause, time);
            if is_outdated {
                mark::await_refresh(&mut next, time);
            }
            cause_for_syncs = grace.is_over(&outage, now).then_some(cause);
        }

        let cause = cause_for_syncs.as_deref();
        let decided_failure = self.syncs.lock().failure(existing);
        let answer = match decided_failure {
            Some(why) => SyncDecision::Fail(why),
            None => rules::answer(existing, cause, self.queue_limit(agent), time),
        };
        match answer {
            SyncDecision::Nothing => {}
            SyncDecision::Queue { since, until } => {
                next = queued(next, since, until, cause.unwrap_or_default());
            }
            SyncDecision::Remove => next.set_field(field::OPERATION, None),
            SyncDecision::Terminate => {
                waiting::end(&mut next, &OperationPhase::Failed, "Operation terminated", time);
            }
            SyncDecision::Fail(why) => {
                self.syncs.lock().note_failure(existing, &why);
                waiting::end(&mut next, &OperationPhase::Error, &why, time);
                return (next, Some(why));
            }
        }
        (next, None)
    }

    /// Returns the write that gives an Application the `next` status, which is the principal's own and not the cluster's.
    fn write_own_status(&self, key: &ResourceKey, existing: &Object, mut next: Object) -> Decision {
        if self.inventory.is_mirror(key.kind, existing) && next.status != existing.status {
            // If a user has edited the copy, the reconciler has to revert that first. A deferred status is no such edit.
            let decision = self.inventory.reconciler().decide(key, Some(existing));
            if decision != Decision::Nothing && !deferral::changes_only_revision(existing, &decision) {
                return Decision::Nothing;
            }
            // With valid checksums, no principal reverts the status. They are not the cluster's, so a resync ends it.
            let own = digest::digest(key.kind, Scope::Whole, &next);
            digest::write_checksums(key.kind, Scope::Whole, &mut next, own);
        }
        replace_if_changed(existing, next)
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
        let refresh = match OutageMark::of(existing)?.refresh() {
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

    /// Marks the Application and answers its requests, or asks its cluster for the status that ends the mark. Returns `None` if
    /// the write fails.
    async fn update(&self, key: &ResourceKey) -> Option<WriteResult> {
        // The reconciler decides again after each conflict, so this keeps the failed sync of its last attempt.
        let failed_sync = Mutex::new(None);
        let decide = |existing: Option<&Object>| {
            let Some(existing) = existing else { return Decision::Nothing };
            let Some(agent) = self.inventory.agent_running(existing) else { return Decision::Nothing };
            let (next, failure) = self.answered(&agent, existing);
            *failed_sync.lock() = failure;
            if next != *existing {
                return self.write_own_status(key, existing, next);
            }
            let asked = self.request_fresh_status(key, existing);
            asked.map_or(Decision::Nothing, |asked| replace_if_changed(existing, asked))
        };
        // The store is left unchanged, so that the watch reports the write. That sends a refresh to the agent, takes a failed
        // sync out of its outbox, and asks an agent that has just connected for its status.
        let written = match self.inventory.reconciler().apply_unrecorded(key, decide).await {
            Ok(written) => written,
            Err(error) => {
                tracing::warn!(%key, %error, "cannot show that a cluster is unreachable; retrying");
                return None;
            }
        };

        if written != WriteResult::Unchanged
            && let Some(why) = failed_sync.into_inner()
            && let Some(application) = self.inventory.application_store().get(key)
        {
            tracing::info!(%key, why, "a sync has failed before its cluster started it");
            self.inventory.agents().event_recorder.sync_not_delivered(&application, &why);
        }
        Some(written)
    }

    /// Updates an Application for which a user waits, and has it checked again for as long as a refresh waits: its agent may be
    /// gone without anybody knowing yet.
    async fn update_urgent(&self, key: &ResourceKey) -> Progress {
        if self.update(key).await.is_none() {
            return Progress::Failed;
        }
        let Some(application) = self.inventory.application_store().get(key) else { return Progress::Done };
        let Some(agent) = self.inventory.agent_running(&application) else { return Progress::Done };
        // The copy from an autonomous agent cannot be written until the reconciler has reverted other edits.
        let may_need_answer = (has_refresh(&application) && self.grace(&agent).is_limited())
            || self.is_ending_sync(&application);
        if may_need_answer { Progress::Early } else { Progress::Done }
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

/// Returns why the cluster of a connected agent is of no use, by the agent's own report.
fn reported_cause(agent: &Agent) -> Option<Cause> {
    agent.cluster_problem().map(Cause::ApiServer).or_else(|| agent.stall().map(Cause::Stalled))
}

/// Returns an Application whose sync is shown as queued. The sync gets its ID here if it has none, as happens if it was
/// requested while no principal ran.
fn queued(application: Object, since: Timestamp, until: Timestamp, cause: &str) -> Object {
    let mut next = match operations::assign_id(&application, None, &waiting::dated(&random_uuid(), since)) {
        Decision::Replace(named) => *named,
        Decision::Nothing | Decision::Create(_) | Decision::ReplaceThenDelete(_) | Decision::Delete => {
            application
        }
    };
    waiting::show_queued(&mut next, since, until, cause);
    next
}
