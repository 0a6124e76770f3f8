//! Statuses that only name a new revision or time, and wait until the API server has room for them.
//!
//! One commit to a monorepo causes such a status for every Application of the fleet. Only these writes are limited, so all others
//! overtake them. A deferred status is acknowledged at once: the agent would otherwise repeat it, and could not send a newer one
//! of the same Application. If this process ends before the write, the next resync finds the difference.
//!
//! An agent of argocd-agent sends a lost status again after Argo CD's next comparison. A status that is not deferred waits only
//! for the `Retry-After` of a 429.

mod queue;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::packed_json::PackedJson;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tiphys_rules::sync::deferral;
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_sync::backend::Error;
use tiphys_sync::concurrency_limit::{ConcurrencyLimit, Start, WriteFeedback};
use tiphys_sync::reconciler::Cause;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::queue::FairQueue;
use crate::fleet::sessions::Agent;
use crate::metrics::Metrics;
use crate::sync::spec::inventory::Inventory;
use crate::sync::status::unwritten::{Unwritten, UnwrittenStatuses};

/// Keeps the deferred statuses of all agents, at most one for each Application, and writes them.
#[derive(Debug)]
pub(super) struct Backlog {
    inventory: Arc<Inventory>,
    unwritten: Arc<UnwrittenStatuses>,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    /// Notified when a deferred status may be able to start.
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The statuses that wait, or are being written.
    statuses: BTreeMap<ResourceKey, Arc<DeferredStatus>>,
    /// The Applications that wait. The status of one may have been dropped since it was queued.
    queue: FairQueue,
    limit: ConcurrencyLimit,
    /// The number of the status that was deferred last.
    last_number: u64,
}

#[derive(Debug)]
struct DeferredStatus {
    /// Tells this status from all others that this process has deferred.
    number: u64,
    agent: Arc<Agent>,
    /// The UID of the Application at the control plane.
    uid: String,
    /// The status that was stored when this one arrived.
    replaces: Option<PackedJson>,
    status: Option<PackedJson>,
}

impl DeferredStatus {
    /// Returns false if the stored status has changed since this one arrived, as by the mark of an outage or by a request for a
    /// sync. This one must not undo that. The next status from the cluster, or a resync, brings its revision.
    fn applies_to(&self, stored: &Object) -> bool {
        stored.uid() == self.uid && stored.status == self.replaces
    }

    fn written_to(&self, stored: &Object) -> Object {
        let mut next = stored.clone();
        next.status.clone_from(&self.status);
        next
    }
}

/// A deferred status whose turn has come, and which counts towards the limit.
struct Turn {
    key: ResourceKey,
    deferred: Arc<DeferredStatus>,
    start: Start,
}

impl State {
    /// Takes the next status out of the queue, or returns `None` if none waits or the limit has no room.
    fn next_turn(&mut self, now: Instant) -> Option<Turn> {
        while self.limit.has_room(now) {
            let key = self.queue.pop()?;
            if let Some(deferred) = self.statuses.get(&key).cloned() {
                return Some(Turn { key, deferred, start: self.limit.start(now) });
            }
        }
        None
    }

    /// Returns false if a newer event of the agent has replaced or dropped the status of this turn.
    fn is_newest(&self, turn: &Turn) -> bool {
        self.statuses.get(&turn.key).is_some_and(|newest| newest.number == turn.deferred.number)
    }
}

impl Backlog {
    /// Writes deferred statuses as fast as the limit allows, until cancelled.
    pub(super) async fn run(&self, cancel: CancellationToken) {
        let mut writes = FuturesUnordered::new();
        loop {
            let now = Instant::now();
            while let Some(turn) = self.next_turn(now) {
                writes.push(self.write(turn));
            }
            let delayed_until = self.state.lock().limit.delayed_until(now);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Some(()) = writes.next(), if !writes.is_empty() => {}
                () = self.changed.notified() => {}
                () = sleep_until(delayed_until.unwrap_or(now)), if delayed_until.is_some() => {}
            }
        }
    }

    pub(super) fn new(
        inventory: Arc<Inventory>,
        unwritten: Arc<UnwrittenStatuses>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { inventory, unwritten, metrics, state: Mutex::default(), changed: Notify::new() }
    }

    /// Returns true if a status of this Application waits.
    pub(super) fn has(&self, key: &ResourceKey) -> bool {
        self.state.lock().statuses.contains_key(key)
    }

    /// Returns the gate for the write of one event from an agent. Keep it until that write has ended.
    pub(super) fn gate<'a>(&'a self, agent: &'a Arc<Agent>, key: &'a ResourceKey) -> Gate<'a> {
        Gate { backlog: self, agent, key, attempts: Mutex::default() }
    }

    fn next_turn(&self, now: Instant) -> Option<Turn> {
        self.state.lock().next_turn(now)
    }

    /// Counts a write towards the limit and returns true, if the limit has room and no status waits for that.
    fn try_start(&self) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        let is_free = state.queue.is_empty() && state.limit.has_room(now);
        if is_free {
            state.limit.start(now);
        }
        is_free
    }

    /// Keeps the status of `next` for later, in the place of an older one of the same Application.
    fn defer(&self, agent: &Arc<Agent>, key: &ResourceKey, stored: &Object, next: &Object) {
        let unwritten = self.digests(agent, stored, next);
        let mut state = self.state.lock();
        if let Some(unwritten) = unwritten {
            self.unwritten.insert(key.clone(), unwritten);
        }
        state.last_number += 1;
        let deferred = DeferredStatus {
            number: state.last_number,
            agent: Arc::clone(agent),
            uid: stored.uid().to_owned(),
            replaces: stored.status.clone(),
            status: next.status.clone(),
        };
        state.statuses.insert(key.clone(), Arc::new(deferred));
        state.queue.push(&agent.name, key);
        self.metrics.set_deferred_statuses(state.statuses.len());
        self.changed.notify_one();
    }

    /// Returns the digests by which a resync counts the status of `next` as stored, or `None` if it does so without them.
    fn digests(&self, agent: &Agent, stored: &Object, next: &Object) -> Option<Unwritten> {
        let form = agent.features().status_form();
        match agent.mode {
            Mode::Managed => Some(Unwritten {
                stored: self.inventory.status_digest(form, stored),
                reported: digest::digest_in(form, Kind::Application, Scope::Status, next),
            }),
            // A resync compares the mirror, which has the status already.
            Mode::Autonomous => None,
        }
    }

    fn remove(&self, state: &mut State, key: &ResourceKey) {
        if state.statuses.remove(key).is_some() {
            self.unwritten.remove(key);
            self.metrics.set_deferred_statuses(state.statuses.len());
        }
    }

    fn concerns_rollout(&self, agent: &Agent, application: &Object) -> bool {
        self.inventory.holds().concerns(Some(&agent.name), application)
    }

    /// Makes one attempt to write a deferred status.
    async fn write(&self, turn: Turn) {
        let reconciler = self.inventory.reconciler();
        let written = reconciler.apply(&turn.key, |existing| self.decide(&turn, existing)).await;
        self.finish(&turn, &written);
        match written {
            // A rollout may have selected the Application since its status was deferred.
            Ok(WriteResult::Updated { object, .. })
                if self.concerns_rollout(&turn.deferred.agent, &object) =>
            {
                self.inventory.holds().on_application();
            }
            Ok(_) => {}
            Err(error) if error.is_unavailable() => {
                tracing::warn!(key = %turn.key, %error, "cannot write a deferred status; trying again");
            }
            Err(error) => {
                tracing::warn!(key = %turn.key, %error, "the API server refuses a deferred status");
                // A resync has a managed agent's status sent again, but takes a state in the mirror for written.
                if turn.deferred.agent.mode == Mode::Autonomous {
                    reconciler.mark(turn.key, Cause::Unwritten);
                }
            }
        }
    }

    /// Returns the write of a deferred status, which is none if the status is outdated or its agent has moved to another principal.
    fn decide(&self, turn: &Turn, existing: Option<&Object>) -> Decision {
        let Turn { key, deferred, .. } = turn;
        let Some(stored) = existing.filter(|stored| deferred.applies_to(stored)) else {
            return Decision::Nothing;
        };
        if deferred.agent.is_elsewhere() || !self.state.lock().is_newest(turn) {
            return Decision::Nothing;
        }
        match deferred.agent.mode {
            Mode::Managed if self.inventory.mapping().takes_status_from(stored, &deferred.agent.name) => {
                Decision::Replace(Box::new(deferred.written_to(stored)))
            }
            Mode::Managed => Decision::Nothing,
            // The mirror has the status, together with the checksums that belong to it.
            Mode::Autonomous => self.inventory.reconciler().decide(key, existing),
        }
    }

    /// Adapts the limit to the result of a write. The status is queued again if the API server was unavailable, and otherwise
    /// forgotten.
    fn finish(&self, turn: &Turn, written: &Result<WriteResult, Error>) {
        let answer = match written {
            Ok(WriteResult::Updated { .. }) => Some(WriteFeedback::Stored),
            // Neither a write that was not needed nor a refusal tells how long a write takes.
            Ok(_) => None,
            Err(error) => error.retry_after().map(|retry_after| WriteFeedback::Unavailable { retry_after }),
        };
        let mut state = self.state.lock();
        state.limit.release();
        if let Some(answer) = answer {
            state.limit.adapt(turn.start, answer, Instant::now());
        }
        if matches!(answer, Some(WriteFeedback::Unavailable { .. })) {
            state.queue.push(&turn.deferred.agent.name, &turn.key);
        } else if state.is_newest(turn) {
            self.remove(&mut state, &turn.key);
        }
    }
}

/// Decides whether the write of one event from an agent is made at once, or is left to the [`Backlog`].
pub(super) struct Gate<'a> {
    backlog: &'a Backlog,
    agent: &'a Arc<Agent>,
    key: &'a ResourceKey,
    attempts: Mutex<Attempts>,
}

/// The earlier attempts to write an event.
#[derive(Default)]
struct Attempts {
    /// The resource version that the last attempt was decided on.
    version: Option<String>,
    /// True if the write counts towards the limit.
    is_counted: bool,
}

impl Gate<'_> {
    /// Returns the decision, or `Nothing` if its write is deferred. In both cases it replaces a status of the same Application that
    /// was deferred before.
    ///
    /// Call this in the function that decides for the reconciler. That runs under the lock of the resource, so an older status is
    /// never written after a newer one.
    pub(super) fn pass(&self, existing: Option<&Object>, decision: Decision) -> Decision {
        if let (Some(stored), Decision::Replace(next)) = (existing, &decision)
            && self.may_wait(stored, &decision)
            && !self.starts_at_once(stored)
        {
            self.backlog.defer(self.agent, self.key, stored, next);
            return Decision::Nothing;
        }
        self.backlog.remove(&mut self.backlog.state.lock(), self.key);
        decision
    }

    /// A rollout learns of commits from the revisions of its Applications, so those never wait.
    fn may_wait(&self, stored: &Object, decision: &Decision) -> bool {
        self.key.kind == Kind::Application
            && deferral::may_wait(stored, decision)
            && !self.backlog.concerns_rollout(self.agent, stored)
    }

    /// Notes an attempt at a write that may wait, and returns true if it need not: the limit has room for the first attempt, or
    /// this one follows a conflict. After any other failure the backlog takes over, which waits as long as the API server asks.
    fn starts_at_once(&self, stored: &Object) -> bool {
        let mut attempts = self.attempts.lock();
        if let Some(former) = attempts.version.replace(stored.resource_version().to_owned()) {
            return former != stored.resource_version();
        }
        attempts.is_counted = self.backlog.try_start();
        attempts.is_counted
    }
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        if !self.attempts.get_mut().is_counted {
            return;
        }
        let mut state = self.backlog.state.lock();
        state.limit.release();
        if !state.queue.is_empty() {
            self.backlog.changed.notify_one();
        }
    }
}
