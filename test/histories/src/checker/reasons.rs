//! Promise 5: while a cluster has not reached the wanted version, `tiphys apps` gives the reason.
//!
//! The checker cannot understand a message. It requires the words of a cause that the history has, as `causes` knows them.

use std::time::Duration;

use super::availability::{WATCH_LAG, pauses};
use super::causes::{Cause, certain_cause, names_true_cause};
use super::timeline::Timeline;
use super::{Breach, Exception, Verdict};
use crate::history::{Fact, Row, Version, or_nothing};
use crate::script::Feature;
use crate::step::{Cluster, Notice, Step, Target};

/// A refresh can take this long. Argo CD takes a second request in that time for the same one, although it may have read Git already.
const REFRESH_TIME: Duration = Duration::from_secs(8);

pub(super) fn check(timeline: &Timeline<'_>, verdict: &mut Verdict) {
    for target in timeline.targets() {
        for (at, row) in timeline.rows(target) {
            check_row(timeline, target, at, row, verdict);
            check_certain_cause(timeline, target, at, row, verdict);
        }
    }
}

fn check_row(timeline: &Timeline<'_>, target: Target, at: Duration, row: &Row, verdict: &mut Verdict) {
    let since = timeline.outages(target.cluster).settled_before(at);
    let Some(wanted) = timeline.intent(since).wanted(target) else { return };
    let is_wanted_at = |time| timeline.intent(time).wanted(target).is_some_and(|now| now.includes(wanted));
    if !is_wanted_at(at) || timeline.ran(target, since..=at + WATCH_LAG, |it| it.version.includes(wanted)) {
        return;
    }
    // When a hold ends, its reason goes a moment before the version arrives.
    let deadline = timeline.outages(target.cluster).deadline(at);
    let runs = timeline.version(target, at);
    let moves_soon = timeline.ran(target, at..=deadline, |it| Some(it.version) != runs);
    // One such row can be a moment between two reasons.
    let mut following = timeline.rows(target).filter(|(time, _)| (at..=deadline).contains(time));
    let is_paused =
        pauses(timeline.history, target.cluster).any(|it| it.command.began < since && deadline < it.until);
    let is_explained = following.any(|(time, row)| explains(timeline, target, time, row, is_paused));
    if moves_soon || is_explained || deadline > timeline.history.end || !is_wanted_at(deadline) {
        return;
    }
    if !is_paused && may_be_unseen(timeline, target, runs, since, at) {
        return verdict.excuse(Exception::CommitNotSeen);
    }
    let before_kill =
        timeline.unwatched_since(target, at).and_then(|killed| timeline.version(target, killed));
    if !is_paused && before_kill.is_some_and(|version| version.includes(wanted)) {
        return verdict.excuse(Exception::ChangedWithoutController);
    }
    let detail = format!(
        "ran {} instead of {wanted}{}, and was listed as {} with the message {:?}",
        or_nothing(runs),
        if timeline.intent(at).paused.contains(&target.cluster) { " during a pause" } else { "" },
        row.sync,
        row.message
    );
    verdict.report(Breach::NoReason, target, at, detail);
}

fn explains(timeline: &Timeline<'_>, target: Target, at: Duration, row: &Row, is_paused: bool) -> bool {
    // Argo CD alone says no more than that of an Application that waits for somebody's sync.
    let needs_sync = !timeline.has(Feature::Automated) || timeline.intent(at).overridden.contains(&target);
    if needs_sync && row.sync == "OutOfSync" {
        return true;
    }
    if is_paused {
        return Cause::Pause.is_named_in(&row.message);
    }
    names_true_cause(timeline, target, at, &row.message)
}

/// A hook that hangs has to be named. A refusal also has to be listed as a problem, because it never ends by itself.
fn check_certain_cause(
    timeline: &Timeline<'_>,
    target: Target,
    at: Duration,
    row: &Row,
    verdict: &mut Verdict,
) {
    let Some(cause) = certain_cause(timeline, target, at) else { return };
    if !cause.is_named_in(&row.message) || (cause == Cause::Refusal && !row.is_problem) {
        let listed = if row.is_problem { "as a problem" } else { "as no problem" };
        let detail =
            format!("waited for a {cause:?}, and was listed {listed} with the message {:?}", row.message);
        verdict.report(Breach::NoReason, target, at, detail);
    }
}

/// Returns true if the workload lacks only commits of which Argo CD may not have heard.
fn may_be_unseen(
    timeline: &Timeline<'_>,
    target: Target,
    runs: Option<Version>,
    since: Duration,
    at: Duration,
) -> bool {
    let Some(runs) = runs else { return false };
    let mut last_refresh = None;
    for action in timeline.successes().filter(|action| action.began <= since) {
        let (Step::Commit(_, notice) | Step::Refresh(notice)) = action.step else { continue };
        let follows_step =
            last_refresh.replace(action.ended).is_some_and(|last| action.began < last + REFRESH_TIME);
        let may_be_merged = follows_step || is_during_last_refresh(timeline, target, action.began, at);
        // A pinned Application does not look at the branch when it polls, and a scout can miss a webhook during its pause.
        let was_scout_paused = pauses(timeline.history, Cluster::First)
            .any(|pause| (pause.command.began..pause.until).contains(&action.ended) && pause.until <= at);
        let is_blind = (notice == Notice::Poll || was_scout_paused) && timeline.may_be_pinned(target, since);
        if !may_be_merged && !is_blind && timeline.intent(action.began).head.number > runs.commit {
            return false;
        }
    }
    runs.edit == timeline.intent(since).version(target.app).edit
}

/// Returns true if the last refresh up to `until` had reached the cluster just before this time. Others than the team's steps
/// cause refreshes, too, such as the end of a pause.
fn is_during_last_refresh(timeline: &Timeline<'_>, target: Target, time: Duration, until: Duration) -> bool {
    let last =
        timeline.facts(target).rfind(|(at, fact)| *at <= until && matches!(fact, Fact::RefreshArrived));
    last.is_some_and(|(arrived, _)| (arrived..arrived + REFRESH_TIME).contains(&time))
}
