//! Judges a sync that has waited for its cluster, at the moments at which it is queued, fails or starts.
//!
//! A sync counts as having reached its cluster from when the principal sent the first message that brought it there. The
//! principal cannot take back a message that is under way.

use std::time::Duration;

use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tokio::time::Instant;

use super::super::outage::Effect;
use super::super::world::{Ledger, World};

/// The times in Applications have whole seconds, and so has the start of a restored API server's clock. A limit can thus be off
/// by this much.
const ROUNDING: Duration = Duration::from_secs(2);
/// A sync of the cluster has to stop a request only if it began this much later. The agent learns the request's age from a
/// message, and takes it to be younger by the time for which that was stuck.
const MAX_TRANSIT: Duration = Duration::from_secs(45);

/// The operation state in an Application's status.
struct State<'a> {
    id: &'a str,
    phase: &'a str,
    message: &'a str,
}

impl<'a> State<'a> {
    fn of(application: &'a Object) -> Option<Self> {
        let state = application.at(&["status", "operationState"])?;
        Some(Self {
            id: state["operation"]["sync"]["revision"].as_str()?,
            phase: state["phase"].as_str()?,
            message: state["message"].as_str().unwrap_or_default(),
        })
    }
}

/// Records when an Application at the control plane first shows its sync as queued with a time limit.
pub(crate) fn on_shown(world: &World, application: &Object) {
    let Some(state) = State::of(application) else { return };
    let mut operations = world.operations.lock();
    if state.message.strip_prefix("Queued until ").is_some_and(|limit| limit.starts_with(char::is_numeric))
        && let Some(operation) = operations.get_mut(state.id)
    {
        operation.queued.get_or_insert_with(Instant::now);
    }
}

/// Judges the sync `id`, which has just left an Application at the control plane. It may stay unstarted if it is shown as
/// failed, its cluster has been unreachable or stalled for long enough, and its time in the queue is over. The deletion of its
/// Application fails it, too. In both cases, [`on_start`] allows it to start only if it was under way by then.
pub(crate) fn on_removed(world: &World, ledger: &mut Ledger, application: &Object, id: &str) {
    let Some(state) = State::of(application).filter(|state| state.id == id && state.phase == "Error") else {
        return;
    };
    let mut operations = world.operations.lock();
    let Some(operation) = operations.get_mut(id) else { return };
    if application.is_deleting() && state.message.contains("is being deleted") {
        operation.failed = Some(Instant::now());
        world
            .journal
            .note("checker", format_args!("excuses {id} on {}: it failed in a deletion", operation.name));
        return;
    }
    let cluster = world.wires[operation.agent].reachability.lock();

    let limit = world.plan.queue_syncs_for();
    let is_expired = operation.requested.elapsed() + ROUNDING >= limit;
    let has_waited_for_cluster = cluster.is_overdue() || operation.queued.is_some();
    let may_fail = has_waited_for_cluster && is_expired;
    if !may_fail {
        world.journal.note("checker", format_args!("{id} has failed, but no outage excuses that"));
        return;
    }

    operation.failed = Some(Instant::now());
    ledger.effects.insert(if limit.is_zero() { Effect::SyncFailed } else { Effect::QueuedSyncExpired });
    world.journal.note("checker", format_args!("excuses {id} on {}: it failed in an outage", operation.name));
}

/// True if the agent has failed the last sync of an Application because it would undo a newer one.
pub(crate) fn is_refused_as_late(application: &Object) -> bool {
    State::of(application).is_some_and(|state| state.message.contains("would undo the sync"))
}

/// Checks that the cluster has really begun a sync of its own since the request of the sync `id`, which its agent has refused.
pub(crate) fn on_refused_as_late(
    world: &World,
    ledger: &mut Ledger,
    agent: usize,
    application: &Object,
    id: &str,
) {
    let operations = world.operations.lock();
    let Some(operation) = operations.get(id) else { return };
    let own_sync = ledger.own_syncs.get(&(agent, application.uid().to_owned())).copied();
    if own_sync.is_some_and(|began| began >= operation.requested || operation.may_be_lost()) {
        ledger.effects.insert(Effect::LateSyncRefused);
    } else {
        ledger.violation(format!("{id} on {} was refused as late without a newer sync", operation.name));
    }
}

/// Checks that the sync `id`, which Argo CD has just started on the agent's cluster, does not come too late.
pub(crate) fn on_start(world: &World, ledger: &mut Ledger, agent: usize, application: &Object, id: &str) {
    let operations = world.operations.lock();
    let Some(operation) = operations.get(id) else { return };
    let sent = world.wires[agent].first_sent(id);
    let was_sent_after = |time: Instant| sent.is_none_or(|sent| sent > time);
    let sync = format!("{id} on {}", operation.name);

    if operation.failed.is_some_and(was_sent_after) && !operation.may_repeat() {
        ledger
            .violation(format!("{sync} was sent and started after the control plane had shown it as failed"));
    }
    if operation.may_be_lost() {
        return;
    }

    // The limit counts from the request or, if the principal has not dated that, from when it queues the sync.
    if let Some(queued) = operation.queued {
        ledger.effects.insert(Effect::QueuedSyncStarted);
        if was_sent_after(queued + world.plan.queue_syncs_for() + ROUNDING) {
            ledger.violation(format!("{sync} was sent and started after its time in the queue"));
        }
    }
    let own_sync = ledger.own_syncs.get(&(agent, application.uid().to_owned())).copied();
    if own_sync.is_some_and(|began| began >= operation.requested + MAX_TRANSIT) {
        ledger.violation(format!("{sync} has undone a newer sync that the cluster began itself"));
    }
}

/// Records whether each cluster can be reached now.
pub(super) fn sample_clusters(world: &World) {
    for (wire, cluster) in world.wires.iter().zip(&world.clusters) {
        let is_working = wire.is_working() && !cluster.trouble.are_applications_unreadable();
        wire.reachability.lock().sample(is_working);
    }
}

/// Checks a principal's report that the application controller of the agent with this name is stalled.
pub(super) fn on_stall_reported(world: &World, name: &str) {
    let mut agents = world.plan.agents.iter().zip(&world.wires);
    let is_true =
        agents.any(|(agent, wire)| agent.name.as_str() == name && wire.reachability.lock().may_be_stalled());
    let mut ledger = world.ledger.lock();
    if is_true {
        ledger.effects.insert(Effect::StallReported);
    } else {
        ledger.violation(format!("the working controller of agent {name} is reported as stalled"));
    }
}
