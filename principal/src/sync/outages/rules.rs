//! Decides when an Application is marked, and what becomes of a sync that waits for its cluster. Pure.

use std::time::Duration;

use jiff::Timestamp;
use tiphys_core::model::Object;
use tiphys_core::model::argocd::{
    Application, HistoryEntry, Operation, OperationPhase, SyncStatus, annotation, label,
};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::process::options;
use tiphys_sync::protocol::operations::waiting;
use tokio::time::Instant;

use super::detector::{Cause, Outage};
use super::mark::{Mark, may_gate_a_rollout};

/// The shorter grace period of an Application whose requested refresh waits. An agent can restart within this time.
const REFRESH_GRACE: Duration = Duration::from_secs(5);
/// The shorter grace period of a step of a progressive sync, whose old status would let later steps deploy. An agent that moves
/// to another principal, or has renewed its certificate, is back within this time.
const STEP_GRACE: Duration = Duration::from_secs(3);

/// How long one cluster may be unreachable before the principal acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grace {
    /// After this time, all Applications of the cluster are marked.
    status: Duration,
    /// After this time, a sync fails or is queued. A cluster that may sleep for a night does not make users wait that long.
    syncs: Duration,
}

impl Grace {
    /// Combines the fleet's grace period with the one in the cluster's label. Returns `None` if the one that applies is off.
    pub(super) fn new(of_fleet: Option<Duration>, of_cluster: Option<Duration>) -> Option<Self> {
        let status = of_cluster.or(of_fleet).filter(|period| !period.is_zero())?;
        let syncs = of_fleet.map_or(status, |of_fleet| of_fleet.min(status));
        Some(Self { status, syncs })
    }

    /// Returns how many of the times at which Applications become due an outage has passed. They need a check whenever this
    /// number grows.
    pub(super) fn deadlines_passed(self, outage: &Outage, now: Instant) -> usize {
        let deadlines = [STEP_GRACE, self.syncs, self.status];
        deadlines.into_iter().filter(|deadline| is_over(*deadline, outage, now)).count()
    }

    /// Returns true if syncs have waited long enough for the cluster.
    pub(super) fn is_over_for_syncs(self, outage: &Outage, now: Instant) -> bool {
        is_over(self.syncs, outage, now)
    }

    /// Returns true if an Application of the unreachable cluster must be shown as `Unknown` now.
    pub(super) fn must_mark(self, application: &Object, outage: &Outage, now: Instant) -> bool {
        let is_over = |period| is_over(period, outage, now);
        if is_over(self.status) || (is_over(self.syncs) && waiting::unstarted(application).is_some()) {
            return true;
        }
        if !has_refresh(application) {
            return is_over(STEP_GRACE) && is_idle_step(application);
        }
        // A webhook refreshes all steps of a progressive sync at once, so the answer for this one must not come last.
        outage.cause == Cause::Silent
            || is_over(REFRESH_GRACE)
            || Mark::of(application).is_some()
            || (is_over(Duration::ZERO) && is_idle_step(application))
    }
}

/// Returns true if an outage has outlasted a grace period. An agent reports a stall only after it has waited itself, and one
/// that is merely silent may still be there.
fn is_over(period: Duration, outage: &Outage, now: Instant) -> bool {
    match outage.cause {
        Cause::Disconnected(_) | Cause::ApiServer(_) => outage.has_lasted(period, now),
        Cause::Stalled(_) => true,
        Cause::Silent => false,
    }
}

/// Returns true if an Application has the annotation that requests a refresh.
pub(super) fn has_refresh(application: &Object) -> bool {
    application.annotation(annotation::REFRESH).is_some()
}

/// Returns true if a progressive sync has deployed the Application before, and no operation is under way. During an operation
/// the later steps wait anyway, and a mark would make the ApplicationSet controller request it a second time.
fn is_idle_step(application: &Object) -> bool {
    let view = Application::of(application);
    may_gate_a_rollout(application)
        && !view.has_operation()
        && (view.last_operation().is_some_and(Operation::is_progressive_sync)
            || view.status().history().any(HistoryEntry::is_progressive_sync))
}

/// The principal's answer to the sync that is requested on an Application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// No sync waits, or it may go on waiting as it is.
    Nothing,
    /// The sync is shown as queued, from its request until its time limit.
    Queue { since: Timestamp, until: Timestamp },
    /// The sync fails with this message.
    Fail(String),
    /// A user has terminated or removed a queued sync.
    Terminate,
}

/// Decides about the sync of an Application that its cluster has not started.
///
/// `outage` describes the cluster's outage if syncs have waited long enough for it. `queue_for` is the cluster's time limit for
/// queued syncs.
pub(super) fn answer(
    application: &Object,
    outage: Option<&str>,
    queue_for: Duration,
    now: Timestamp,
) -> Answer {
    let view = Application::of(application);
    let is_queued = waiting::is_queued(application);
    if is_queued && (!view.has_operation() || view.operation_phase() == Some(OperationPhase::Terminating)) {
        return Answer::Terminate;
    }
    let Some(sync) = waiting::unstarted(application) else { return Answer::Nothing };
    if outage.is_none() && !is_queued {
        return Answer::Nothing;
    }

    let limit = match time_limit(sync, queue_for) {
        Ok(limit) => limit,
        Err(invalid) => return Answer::Fail(format!("{}: {invalid}", label::QUEUE_SYNCS_FOR)),
    };
    let since = requested_or_queued_at(application).unwrap_or(now);
    let until = since.checked_add(limit).unwrap_or(Timestamp::MAX);
    let is_expired = limit.is_zero() || now >= until;
    match (outage, is_expired) {
        (Some(_), false) => Answer::Queue { since, until },
        (None, false) => Answer::Nothing,
        (Some(cause), true) if limit.is_zero() => Answer::Fail(format!(
            "the cluster has not confirmed this sync: {cause}. Sync again when it is back, or queue the sync with --info {}=12h",
            label::QUEUE_SYNCS_FOR
        )),
        (_, true) => Answer::Fail(format!(
            "the cluster has not started this queued sync by {until:.0}. Sync again when it is back"
        )),
    }
}

/// Returns for how long a sync may be queued: as its own `info` says, or else `of_cluster`.
///
/// A step of a progressive sync is never queued. It names no revision, so it would deploy whichever commit is the newest when the
/// cluster returns, even one that an earlier step has failed.
fn time_limit(sync: Operation<'_>, of_cluster: Duration) -> Result<Duration, options::InvalidValue> {
    if sync.is_progressive_sync() {
        return Ok(Duration::ZERO);
    }
    match sync.info().find(|(name, _)| *name == label::QUEUE_SYNCS_FOR) {
        Some((_, value)) => options::duration(value),
        None => Ok(of_cluster),
    }
}

/// Returns the time from which a sync's limit counts: the one in its ID, or else the one at which it was first shown as queued.
fn requested_or_queued_at(application: &Object) -> Option<Timestamp> {
    let queued_at =
        Application::of(application).operation_started_at().filter(|_| waiting::is_queued(application));
    waiting::requested_at(application).or_else(|| queued_at?.parse().ok())
}

/// Returns true if the ApplicationSet controller has requested a sync only because of an outage: it takes the missing revision
/// of a mark for a change. `has_just_recovered` tells that the mark has ended moments ago, so that the controller may have
/// decided on it.
///
/// If a commit does wait, the controller requests the sync again when it sees the cluster's revision.
pub(super) fn is_caused_by_mark(application: &Object, has_just_recovered: bool) -> bool {
    let view = Application::of(application);
    let is_synced = view.sync_status() == Some(SyncStatus::Synced);
    view.operation().is_some_and(Operation::is_progressive_sync)
        && (Mark::of(application).is_some() || (has_just_recovered && is_synced))
}

#[cfg(test)]
mod tests;
