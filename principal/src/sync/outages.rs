//! Shows the Applications of an unreachable cluster as `Unknown`, as Argo CD's application controller would.
//!
//! All principals do this, and the first write wins. The mark is stored in the Application, and the cluster's next status replaces it.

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
use super::requests::can_be_asked;
use crate::agents::Agent;
use crate::component::{Component, ResourceChange};
use crate::registry::AgentRegistry;
use crate::sync::inventory::Inventory;
use crate::sync::resync_messages::request_state;

const INTERVAL: Duration = Duration::from_secs(1);
/// The grace period of an Application whose refresh waits. Agents restart within this time.
const REFRESH_GRACE: Duration = Duration::from_secs(5);
/// An agent that owes an acknowledgement counts as unreachable after this time, for refreshes only.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// The Applications of an unreachable cluster are checked again this often, because a late status can replace a mark.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after each write that no user waits for, so that an outage of the whole fleet causes at most 50 a second.
const PACE: Duration = Duration::from_millis(20);
const WORKERS: usize = 8;

#[derive(Debug)]
pub(crate) struct Outages {
    inventory: Arc<Inventory>,
    registry: Arc<AgentRegistry>,
    /// `None` marks nothing, but marks of other processes still end.
    grace_period: Option<Duration>,
    detector: Mutex<Detector>,
    /// Applications that users wait for.
    urgent: WorkQueue<ResourceKey, ()>,
    paced: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for Outages {
    fn on_resource(&self, change: &ResourceChange<'_>) {
        let ResourceChange { kind: Kind::Application, change: Change::Applied { old, new }, .. } = change
        else {
            return;
        };
        if new.annotation(annotation::REFRESH).is_some() {
            self.urgent.enqueue(new.key(Kind::Application), ());
        } else if old.as_ref().is_none_or(|old| old.field("spec") != new.field("spec"))
            && self.cause_to_show(new).is_some()
        {
            self.paced.enqueue(new.key(Kind::Application), ());
        }
    }

    /// Marks Applications, and ends their marks, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let urgent = |key: ResourceKey, ()| async move {
            let progress = self.update(&key).await.map_or(Progress::Failed, |_| Progress::Done);
            // The agent may be gone without anybody knowing yet.
            let waits = self.inventory.stores.applications().get(&key).is_some_and(|application| {
                application.annotation(annotation::REFRESH).is_some()
                    && self.inventory.agent_running(&application).is_some()
            });
            if waits && self.grace_period.is_some() && progress == Progress::Done {
                Progress::Early
            } else {
                progress
            }
        };
        let paced = |key: ResourceKey, ()| async move {
            let done = self.update(&key).await;
            if done != Some(WriteResult::Unchanged) {
                sleep(PACE).await;
            }
            done.map_or(Progress::Failed, |_| Progress::Done)
        };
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
        let (detector, urgent, paced) = Default::default();
        Self { inventory, registry, grace_period, detector, urgent, paced }
    }

    /// Keeps the mark of `shown` if the agent's status is not about now: it comes from its cache, or lacks a refresh that users
    /// requested during the outage. A progressive sync would take the older commit for the present one.
    pub(super) fn keep_mark(
        &self,
        agent: &Agent,
        shown: &Object,
        incoming: &mut Cow<'_, Object>,
        may_be_older: impl FnOnce() -> bool,
    ) {
        let Some(mark) = Mark::of(shown) else { return };
        let has_refresh = |application: &Object| application.annotation(annotation::REFRESH).is_some();
        let awaits_refresh =
            mark.refresh().is_some() && (!has_refresh(shown) || has_refresh(incoming) || may_be_older());
        if awaits_refresh && !has_refresh(shown) {
            self.urgent.enqueue(shown.key(Kind::Application), ());
        }
        if awaits_refresh || agent.cluster_problem().is_some() {
            mark.put_on(incoming.to_mut(), shown);
        }
    }

    /// Queues the Applications of clusters whose grace period is over, and of those that are back. Never returns.
    async fn watch_agents(&self) {
        let (agents, applications) = (&self.inventory.agents, self.inventory.stores.applications());
        let mut swept: BTreeMap<AgentName, Instant> = BTreeMap::new();
        loop {
            if applications.is_current() {
                let now = Instant::now();
                let names = self.registry.listed().into_keys();
                let causes: Vec<_> = names.filter_map(|it| Some((it.clone(), self.cause(&it)?))).collect();
                let due: BTreeSet<AgentName> = {
                    let mut detector = self.detector.lock();
                    let back = detector.look(causes, now, clock::now());
                    swept.retain(|agent, at| now - *at < SWEEP_INTERVAL && !back.contains(agent));
                    let overdue = detector.all().filter(|(agent, outage)| {
                        !swept.contains_key(*agent)
                            && self.is_overdue(outage, now)
                            && agents.sees_all_principals()
                    });
                    let overdue: Vec<AgentName> = overdue.map(|(agent, _)| agent.clone()).collect();
                    swept.extend(overdue.iter().map(|agent| (agent.clone(), now)));
                    overdue.into_iter().chain(back).collect()
                };
                for application in if due.is_empty() { Vec::new() } else { applications.all() } {
                    if self.inventory.agent_running(&application).is_some_and(|agent| due.contains(&agent)) {
                        self.paced.enqueue(application.key(Kind::Application), ());
                    }
                }
            }
            sleep(INTERVAL).await;
        }
    }

    fn is_overdue(&self, outage: &Outage, now: Instant) -> bool {
        outage.cause != Cause::Silent && self.grace_period.is_some_and(|grace| outage.has_lasted(grace, now))
    }

    fn cause(&self, name: &AgentName) -> Option<Cause> {
        let Some(agent) = self.inventory.agents.get(name) else { return Some(Cause::Disconnected(None)) };
        if agent.session_token().is_none() {
            return Some(Cause::Disconnected(agent.disconnected_since()));
        }
        let is_silent = || agent.connected_since().is_some() && agent.outbox.silence() >= MAX_SILENCE;
        agent.cluster_problem().map(Cause::ApiServer).or_else(|| is_silent().then_some(Cause::Silent))
    }

    /// The text for the condition, if the Application must be marked now.
    fn cause_to_show(&self, application: &Object) -> Option<String> {
        let (agent, now) = (self.inventory.agent_running(application)?, Instant::now());
        let outage = self.detector.lock().outage(&agent, now)?.clone();
        let is_waited_for = self.grace_period.is_some()
            && application.annotation(annotation::REFRESH).is_some()
            && (outage.has_lasted(REFRESH_GRACE, now)
                || outage.cause == Cause::Silent
                || Mark::of(application).is_some());
        // The agent may be back since the last look, or connected to a principal that this one cannot reach.
        let is_certain = || self.cause(&agent).is_some() && self.inventory.agents.sees_all_principals();
        ((is_waited_for || self.is_overdue(&outage, now)) && is_certain()).then(|| outage.describe(&agent))
    }

    /// The Application's agent, if it is connected here and reports.
    fn reporting_agent(&self, application: &Object) -> Option<Arc<Agent>> {
        let name = self.inventory.agent_running(application).filter(|name| self.cause(name).is_none())?;
        self.inventory.agents.get(&name).filter(|agent| agent.connected_since().is_some())
    }

    fn decide(&self, key: &ResourceKey, existing: &Object) -> Option<Object> {
        if let Some(cause) = self.cause_to_show(existing) {
            let mut next = mark::mark(existing, &cause, clock::now());
            if self.inventory.is_mirror(key.kind, existing) && next.status != existing.status {
                // A user's edit is reverted first.
                (self.inventory.reconciler.decide(key, Some(existing)) == Decision::Nothing).then_some(())?;
                // With valid checksums, no principal reverts the mark. They are not the cluster's, so a comparison ends it.
                let own = digest::digest(key.kind, Scope::Whole, &next);
                digest::write_checksums(key.kind, Scope::Whole, &mut next, own);
            }
            return Some(next);
        }
        let agent =
            self.reporting_agent(existing).filter(|_| existing.annotation(annotation::REFRESH).is_none())?;
        let refresh = Mark::of(existing)?.refresh().or_else(|| (!can_be_asked(&agent)).then_some("normal"));
        let Some(refresh) = refresh else {
            request_state(&self.inventory, &agent, key.kind, existing);
            return None;
        };
        let mut next = existing.clone();
        next.annotate(annotation::REFRESH, refresh);
        Some(next)
    }

    /// Marks the Application, or asks its cluster for the status that ends the mark. `None` after a failure.
    async fn update(&self, key: &ResourceKey) -> Option<WriteResult> {
        let decide = |existing: Option<&Object>| {
            let next =
                existing.and_then(|existing| self.decide(key, existing).filter(|next| next != existing));
            next.map_or(Decision::Nothing, |next| Decision::Replace(Box::new(next)))
        };
        // The watch reports the write, which sends a refresh to the agent, and asks one that has just connected.
        let done = self.inventory.reconciler.apply_unrecorded(key, decide).await;
        done.inspect_err(
            |error| tracing::warn!(%key, %error, "cannot show that a cluster is unreachable; retrying"),
        )
        .ok()
    }
}
