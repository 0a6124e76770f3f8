//! Decides when an Application is marked, and what becomes of a sync that waits for its cluster. Pure.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tiphys_core::process::options;
use tiphys_model::Object;
use tiphys_model::argocd::{Application, HistoryEntry, Operation, OperationPhase, SyncStatus, label};
use tiphys_model::value::go_duration;
use tiphys_rules::dependencies::as_pinned;
use tiphys_rules::pinning::Spec;
use tiphys_rules::readiness::is_about_other_spec;
use tiphys_rules::sync::annotations::has_refresh;
use tiphys_rules::sync::operations::waiting;
use tokio::time::Instant;

use super::detector::{Cause, Outage};
use super::mark::{OutageMark, may_gate_a_rollout};
use crate::routing::holds::Hold;
use crate::sync::status::apply::is_sync_caused_by_mark;

/// The shorter grace period of an Application whose requested refresh waits. An agent can restart within this time.
const REFRESH_GRACE: Duration = Duration::from_secs(5);
/// The shorter grace period of a step of a progressive sync, whose old status would let later steps deploy. An agent that moves
/// to another principal, or has renewed its certificate, is back within this time.
const STEP_GRACE: Duration = Duration::from_secs(3);
/// For this long after the failure of a progressive sync, repeated requests are removed. The ApplicationSet controller repeats
/// its request once. That of Argo CD 3.4 never stops if the template has automated sync, so its request is left in the end.
const REPEAT_TIME: SignedDuration = SignedDuration::from_secs(30);
/// Argo CD's defaults for `duration`, `factor` and `maxDuration` in the backoff of a sync's retries.
const RETRY_DURATION: Duration = Duration::from_secs(5);
const RETRY_FACTOR: u64 = 2;
const RETRY_MAX_DURATION: Duration = Duration::from_mins(3);
/// Each retry counts as at least this long, because the attempt itself takes time.
const MIN_RETRY_TIME: Duration = Duration::from_secs(1);
/// Retries keep a sync queued for at most this long, even if they have no limit.
const MAX_RETRY_TIME: Duration = Duration::from_hours(24);
/// The message of a sync that fails because it may not be queued begins with this text.
const NOT_CONFIRMED: &str = "the cluster has not confirmed this sync";

/// How long one cluster may be unreachable before the principal acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grace {
    /// After this time, syncs fail or are queued, and all Applications are marked unless the cluster sleeps. With `None`, only a
    /// stall has these effects.
    period: Option<Duration>,
    /// The cluster is expected to be disconnected, so an Application is marked only if somebody relies on its status.
    is_sleeping: bool,
}

impl Grace {
    /// Takes the shorter of the fleet's grace period and the one in the cluster's label. A longer label counts through
    /// `is_sleeping`, so users of a cluster that may be off for a night do not wait that long for an answer.
    pub(super) fn new(of_fleet: Option<Duration>, of_cluster: Option<Duration>, is_sleeping: bool) -> Self {
        let of_cluster = of_cluster.filter(|period| !period.is_zero());
        Self { period: of_fleet.into_iter().chain(of_cluster).min(), is_sleeping }
    }

    /// Returns false if the cluster's Applications keep their status, however long it is unreachable.
    pub(super) fn is_limited(self) -> bool {
        self.period.is_some()
    }

    /// Returns how many of the moments at which Applications become due an outage has passed. They need a check whenever this
    /// number grows.
    pub(super) fn deadlines_passed(self, outage: &Outage, now: Instant) -> usize {
        let passed = [
            self.has_waited(STEP_GRACE, outage, now),
            self.is_over(outage, now),
            self.must_mark_all(outage, now),
        ];
        passed.into_iter().filter(|is_passed| *is_passed).count()
    }

    /// Returns true if syncs have waited long enough for the cluster.
    pub(super) fn is_over(self, outage: &Outage, now: Instant) -> bool {
        self.has_waited(self.period.unwrap_or_default(), outage, now)
    }

    /// Returns true if an Application of the unreachable cluster must be shown as `Unknown` now.
    pub(super) fn must_mark(self, application: &Object, outage: &Outage, now: Instant) -> bool {
        let has_overdue_sync = self.is_over(outage, now) && waiting::unstarted(application).is_some();
        if has_overdue_sync || self.must_mark_all(outage, now) {
            return true;
        }
        if !self.is_limited() {
            return false;
        }
        if !has_refresh(application) {
            return self.has_waited(STEP_GRACE, outage, now) && is_idle_step(application);
        }
        // A webhook refreshes all steps of a progressive sync at once, so the answer for this one must not come last.
        outage.cause == Cause::Silent
            || self.has_waited(REFRESH_GRACE, outage, now)
            || OutageMark::of(application).is_some()
            || (self.has_waited(Duration::ZERO, outage, now) && is_idle_step(application))
    }

    /// Returns true if the outage has outlasted the fleet's grace period, but the Applications keep their status because the
    /// cluster sleeps.
    pub(super) fn keeps_statuses(self, outage: &Outage, now: Instant) -> bool {
        self.is_over(outage, now) && !self.must_mark_all(outage, now)
    }

    fn must_mark_all(self, outage: &Outage, now: Instant) -> bool {
        let is_expected = self.is_sleeping && matches!(outage.cause, Cause::Disconnected(_));
        self.is_over(outage, now) && !is_expected
    }

    /// Returns true if the principal has waited this long for the cluster. An agent reports a stall only after it has waited
    /// itself, and one that is merely silent may still be there.
    fn has_waited(self, time: Duration, outage: &Outage, now: Instant) -> bool {
        match outage.cause {
            Cause::Disconnected(_) | Cause::ApiServer(_) => self.is_limited() && outage.has_lasted(time, now),
            Cause::Stalled(_) => true,
            Cause::Silent => false,
        }
    }
}

/// Returns true if the status of an original is about another spec than the one that its cluster gets under this `hold`. The
/// agent's pin of that spec to the commit of a dependency is no other spec.
pub(super) fn has_unseen_spec(original: &Object, hold: &Hold) -> bool {
    let own_spec = || Spec::of(Application::of(original).spec().json());
    let spec = match hold {
        Hold::Free => own_spec(),
        Hold::By(entry) => entry.spec(own_spec).unwrap_or_else(own_spec),
        Hold::Awaited => return false,
    };
    is_about_other_spec(original, &as_pinned(original, &spec).unwrap_or(spec))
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
pub(super) enum SyncDecision {
    /// No sync waits, or it may go on waiting as it is.
    Nothing,
    /// The sync is shown as queued, from its request until its time limit.
    Queue { since: Timestamp, until: Timestamp },
    /// The sync fails with this message.
    Fail(String),
    /// The request repeats one that has just failed, and is removed without a further failure.
    Remove,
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
) -> SyncDecision {
    let view = Application::of(application);
    let is_ended_by_user =
        !view.has_operation() || view.operation_phase() == Some(OperationPhase::Terminating);
    if is_ended_by_user && waiting::is_queued(application) {
        return SyncDecision::Terminate;
    }
    if let Some(until) = waiting::queued_until(application) {
        return if now < until { SyncDecision::Nothing } else { expired(until) };
    }
    let (Some(sync), Some(cause)) = (waiting::unstarted(application), outage) else {
        return SyncDecision::Nothing;
    };
    if sync.is_progressive_sync()
        && let Some(failed_at) = failure_of_progressive_sync(application)
    {
        return if now.duration_since(failed_at) < REPEAT_TIME {
            SyncDecision::Remove
        } else {
            SyncDecision::Nothing
        };
    }

    let key = label::QUEUE_SYNCS_FOR;
    let since = waiting::requested_at(application).unwrap_or(now);
    let waited = Duration::try_from(now.duration_since(since)).unwrap_or_default();
    match time_limit(sync, queue_for, waited) {
        Err(invalid) => SyncDecision::Fail(format!("{key}: {invalid}")),
        Ok(limit) if limit.is_zero() => SyncDecision::Fail(format!(
            "{NOT_CONFIRMED}: {cause}. Sync again when it is back, or queue the sync with --async --info {key}=12h"
        )),
        Ok(limit) => {
            let until = since.checked_add(limit).unwrap_or(Timestamp::MAX);
            if now < until { SyncDecision::Queue { since, until } } else { expired(until) }
        }
    }
}

/// Returns when the principal has failed the last operation, if that was a step of a progressive sync.
fn failure_of_progressive_sync(application: &Object) -> Option<Timestamp> {
    let view = Application::of(application);
    let has_failed =
        view.last_operation()?.is_progressive_sync() && view.operation_message().starts_with(NOT_CONFIRMED);
    if has_failed { view.operation_finished_at()?.parse().ok() } else { None }
}

fn expired(until: Timestamp) -> SyncDecision {
    SyncDecision::Fail(format!(
        "the cluster has not started this queued sync by {until:.0}. Sync again when it is back"
    ))
}

/// Returns for how long a sync may be queued: as its own `info` says, or else `of_cluster`. In the second case, a sync that has
/// `waited` for less time than its retries would take is queued at least until their end.
///
/// A step of a progressive sync is never queued. It names no revision, so it would deploy whichever commit is the newest when the
/// cluster returns, even one that an earlier step has failed.
fn time_limit(
    sync: Operation<'_>,
    of_cluster: Duration,
    waited: Duration,
) -> Result<Duration, options::InvalidValue> {
    if sync.is_progressive_sync() {
        return Ok(Duration::ZERO);
    }
    if let Some((_, value)) = sync.info().find(|(name, _)| *name == label::QUEUE_SYNCS_FOR) {
        return options::duration(value);
    }
    let of_retries = retry_time(sync);
    Ok(if waited < of_retries { of_cluster.max(of_retries) } else { of_cluster })
}

/// Returns for how long Argo CD would retry a sync whose cluster it cannot reach, up to [`MAX_RETRY_TIME`].
fn retry_time(sync: Operation<'_>) -> Duration {
    let Ok(retries) = u64::try_from(sync.retry_limit().unwrap_or_default()) else { return MAX_RETRY_TIME };
    let backoff = sync.retry_backoff();
    let factor = u32::try_from(backoff.factor().unwrap_or(RETRY_FACTOR)).unwrap_or(u32::MAX);
    let longest = go_duration(backoff.max_duration()).unwrap_or(RETRY_MAX_DURATION);

    let mut delay = go_duration(backoff.duration()).unwrap_or(RETRY_DURATION);
    let mut total = Duration::ZERO;
    for _ in 0..retries {
        // Argo CD applies the factor even to the delay before the first retry.
        delay = delay.saturating_mul(factor);
        if !longest.is_zero() {
            delay = delay.min(longest);
        }
        total = total.saturating_add(delay.max(MIN_RETRY_TIME));
        if total >= MAX_RETRY_TIME {
            return MAX_RETRY_TIME;
        }
    }
    total
}

/// Returns true if the sync that is requested on an Application has only been requested because of an outage, and so must
/// not be sent to its cluster.
///
/// `has_just_recovered` tells that the mark has ended moments ago, so that the ApplicationSet controller may have decided on it.
pub(super) fn is_caused_by_outage(application: &Object, has_just_recovered: bool) -> bool {
    let view = Application::of(application);
    let is_needless = has_just_recovered
        && view.operation().is_some_and(Operation::is_progressive_sync)
        && view.sync_status() == Some(SyncStatus::Synced);
    is_needless || is_sync_caused_by_mark(application)
}

/// Returns true if an Application shows a queued sync that a user has ended, or whose time is over.
pub(super) fn needs_ending(application: &Object, now: Timestamp) -> bool {
    answer(application, None, Duration::ZERO, now) != SyncDecision::Nothing
}

#[cfg(test)]
mod tests;
