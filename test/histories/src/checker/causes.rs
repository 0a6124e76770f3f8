//! Knows from a history which causes can have kept a workload back, and by which words a message names each.

use std::time::Duration;

use super::availability::{Disturbances, REACTION, WATCH_LAG};
use super::timeline::Timeline;
use crate::history::Fact;
use crate::script::Feature;
use crate::step::{App, Operation, RolloutCommand, Step, Target};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Outage,
    Pause,
    /// A rollout has not come to this cluster, or to the newest commit.
    Rollout,
    Approval,
    Rejection,
    Dependency,
    Hook,
    Refusal,
    /// A sync is running, or a person has ended one.
    Sync,
}

impl Cause {
    const ALL: [Self; 9] = [
        Self::Outage,
        Self::Pause,
        Self::Rollout,
        Self::Approval,
        Self::Rejection,
        Self::Dependency,
        Self::Hook,
        Self::Refusal,
        Self::Sync,
    ];

    pub(super) fn is_named_in(self, message: &str) -> bool {
        let phrases: &[&str] = match self {
            Self::Outage => &["disconnected", "stalled", "stopped answering", "about to", "stored manifests"],
            Self::Pause => &["pause", "resuming"],
            Self::Rollout => &[
                "has its turn",
                "next change",
                "latecomer",
                "newer c",
                "sees no new",
                "is not ready",
                "a pause in wave",
                "clusters of wave",
            ],
            Self::Approval => &["approval"],
            Self::Rejection => &["has rejected", "has rolled back", "rejection"],
            Self::Dependency => &["-db-"],
            Self::Hook => &["hook"],
            Self::Refusal => &["adoption policy"],
            Self::Sync => &["sync is running", "sync is queued", "terminated"],
        };
        let message = message.to_lowercase();
        phrases.iter().any(|phrase| message.contains(phrase))
    }

    fn may_hold(self, timeline: &Timeline<'_>, target: Target, at: Duration) -> bool {
        let history = timeline.history;
        let is_pinned = timeline.may_be_pinned(target, at);
        let has_done = |operation| timeline.has_attempt(&[Step::On(operation, target)], Duration::ZERO..=at);
        match self {
            Self::Outage => Disturbances::faults(history, target.cluster).are_felt_at(at),
            Self::Pause => Disturbances::none().and_pauses(history, target.cluster).are_felt_at(at),
            Self::Rollout => is_pinned,
            Self::Approval => is_pinned && timeline.has(Feature::Approval),
            Self::Rejection => is_pinned && has_cause_to_reject(timeline, at),
            Self::Dependency => target.app != App::Db && timeline.has(Feature::Dependency),
            Self::Hook => has_done(Operation::HangHook) || has_done(Operation::FailHook),
            Self::Refusal => timeline.intent(at.saturating_sub(REACTION)).refused.contains(&target),
            Self::Sync => {
                let is_recent = |(arrived, _)| at < arrived + REACTION;
                timeline.last_sync(target, at + WATCH_LAG).is_some_and(is_recent)
                    || has_done(Operation::Terminate)
            }
        }
    }
}

/// Returns true if a message names a cause that the history has at this time.
pub(super) fn names_true_cause(timeline: &Timeline<'_>, target: Target, at: Duration, message: &str) -> bool {
    Cause::ALL.into_iter().any(|cause| cause.is_named_in(message) && cause.may_hold(timeline, target, at))
}

fn has_cause_to_reject(timeline: &Timeline<'_>, at: Duration) -> bool {
    use Operation::{FailHook, RestoreImage, Terminate};
    let is_cause = |step| {
        matches!(
            step,
            Step::Rollout(RolloutCommand::Rollback) | Step::On(FailHook | RestoreImage | Terminate, _)
        )
    };
    let was_unhealthy = |target| timeline.ran(target, Duration::ZERO..=at, |workload| !workload.is_healthy);
    timeline.history.actions.iter().any(|action| action.began <= at && is_cause(action.step))
        || timeline.targets().into_iter().any(was_unhealthy)
}

/// Returns the cause that has surely kept a workload back for the whole time in which a status has to arrive.
pub(super) fn certain_cause(timeline: &Timeline<'_>, target: Target, at: Duration) -> Option<Cause> {
    let history = timeline.history;
    let since = at.checked_sub(REACTION)?;
    let until = at + WATCH_LAG;
    let is_disturbed =
        Disturbances::faults(history, target.cluster).and_pauses(history, target.cluster).are_felt_at(at);
    if is_disturbed || timeline.intent(until).wanted(target).is_none() {
        return None;
    }
    if [since, until].into_iter().all(|time| timeline.intent(time).refused.contains(&target)) {
        return Some(Cause::Refusal);
    }
    let is_of_hook = |fact: &Fact| matches!(fact, Fact::HookHangs | Fact::HookEnded | Fact::SyncArrived(_));
    let last = timeline.facts(target).rfind(|(time, fact)| *time <= until && is_of_hook(fact));
    matches!(last, Some((time, Fact::HookHangs)) if time <= since).then_some(Cause::Hook)
}
