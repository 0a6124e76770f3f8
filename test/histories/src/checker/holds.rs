//! Promise 2: no cluster gets a version that a pause, a rollout or a dependency still holds.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::availability::{WATCH_LAG, pauses};
use super::timeline::{Deployment, Timeline};
use super::{Breach, Exception, Verdict};
use crate::history::{Action, Outcome, Version, Workload};
use crate::intent::RolloutState;
use crate::script::Feature;
use crate::step::{App, Cluster, Operation, RolloutCommand, Step, Target};

pub(super) fn check(timeline: &Timeline<'_>, verdict: &mut Verdict) {
    for deployment in timeline.deployments() {
        check_pause(timeline, &deployment, verdict);
        check_rollout(timeline, &deployment, verdict);
        check_dependency(timeline, &deployment, verdict);
    }
}

/// Returns true if the workload has had this version or a later one since that time. Nothing holds a rollback or a self-heal.
fn is_repeated(timeline: &Timeline<'_>, deployment: &Deployment, since: Duration) -> bool {
    timeline.ran(deployment.target, since..=deployment.just_before(), |it| it.version.includes(deployment.to))
}

fn check_pause(timeline: &Timeline<'_>, deployment: &Deployment, verdict: &mut Verdict) {
    let Deployment { target, at, to, .. } = *deployment;
    let mut pauses = pauses(timeline.history, target.cluster);
    let Some(pause) = pauses.find(|it| (it.command.ended + WATCH_LAG..it.until).contains(&at)) else {
        return;
    };
    if timeline.has_attempt(&[Step::On(Operation::Pass, target)], pause.command.began..=at) {
        return;
    }
    // If the command has succeeded, it has said that the cluster stands still, and nothing is excused.
    if pause.command.outcome != Outcome::Done {
        let delivered = timeline.outages(target.cluster).deadline(pause.command.began);
        if at < delivered {
            return verdict.excuse(Exception::HoldNotDelivered);
        }
        if deployment.is_manual && deployment.requested_at < delivered {
            return verdict.excuse(Exception::SyncAlreadyOnCluster);
        }
    }
    verdict.report(Breach::PassedPause, target, at, format!("got {to} during a pause"));
}

fn check_rollout(timeline: &Timeline<'_>, deployment: &Deployment, verdict: &mut Verdict) {
    let Deployment { target, at, to, .. } = *deployment;
    let features = &timeline.history.features;
    let is_gated = !features.is_canary(target.cluster) && !features.is_add_on(target.app);
    if !is_gated || timeline.intent(at).rollout != RolloutState::Exists {
        return;
    }
    // A version that a person has taken back needs new evidence, as soon as the rollback has reached the cluster.
    let delivery = |rollback: &Action| timeline.outages_and_pauses(target.cluster).deadline(rollback.ended);
    let rollback = timeline.attempts(Step::Rollout(RolloutCommand::Rollback), ..).rfind(|it| {
        it.outcome == Outcome::Done
            && delivery(it) < deployment.requested_at
            && *timeline.kept_commits(it, target.cluster).end() < to.commit
    });
    if is_repeated(timeline, deployment, rollback.map_or(Duration::ZERO, delivery)) {
        return;
    }
    let since = rollback.map_or(Duration::ZERO, |rollback| rollback.began);
    let Some(missing) = missing_for_acceptance(timeline, to, since..=at) else { return };
    // A new Application begins with what any other cluster ran when it was pinned.
    let mut clusters = vec![target.cluster];
    if deployment.from.is_none() {
        clusters.extend(&timeline.intent(at).clusters);
    }
    if clusters.into_iter().any(|cluster| timeline.made_at(to) <= timeline.pinned_since(cluster)) {
        return verdict.excuse(Exception::HoldNotDelivered);
    }
    let has_accepted_commit =
        missing_for_acceptance(timeline, Version { edit: 0, ..to }, since..=at).is_none();
    let is_requested = deployment.is_manual || !features.has(Feature::Automated);
    if deployment.from.is_none() && is_requested && has_accepted_commit {
        return verdict.excuse(Exception::NewApplicationSynced);
    }
    verdict.report(Breach::PassedRollout, target, at, format!("got {to}, although {missing}"));
}

/// Says why a version may not have passed the canaries in this time, or returns `None` if it may have.
pub(super) fn missing_for_acceptance(
    timeline: &Timeline<'_>,
    version: Version,
    time: RangeInclusive<Duration>,
) -> Option<&'static str> {
    let made_at = timeline.made_at(version);
    let since = made_at.max(*time.start());
    let at = *time.end();
    let is_older_than_rollout =
        made_at.is_zero() || timeline.intent(made_at).rollout == RolloutState::NotCreated;
    if is_older_than_rollout || is_hotfix(timeline, version, at) {
        return None;
    }
    let features = &timeline.history.features;
    let has_proved_it = |cluster: Cluster| {
        let was_healthy = |app, edit| {
            let is_proof = |it: Workload| {
                it.is_healthy && it.version.commit == version.commit && it.version.edit >= edit
            };
            timeline.ran(Target { cluster, app }, since..=at, is_proof)
        };
        let needs_db = features.has(Feature::Db) && !features.is_add_on(App::Db);
        let has_frontend = was_healthy(App::Web, version.edit) || was_healthy(App::Site, version.edit);
        features.is_canary(cluster) && has_frontend && (!needs_db || was_healthy(App::Db, 0))
    };
    if !timeline.intent(at).clusters.iter().copied().any(has_proved_it) {
        return Some("no canary had been healthy with it");
    }
    let mut approvals = timeline.attempts(Step::Rollout(RolloutCommand::Approve), since..=at);
    if features.has(Feature::Approval) && !approvals.any(|it| it.commit == Some(version.commit)) {
        return Some("nobody had approved it");
    }
    None
}

/// A hotfix takes the edits along that exist when it is accepted. If its command has timed out, that can be at any later time.
fn is_hotfix(timeline: &Timeline<'_>, version: Version, at: Duration) -> bool {
    timeline.attempts(Step::Rollout(RolloutCommand::Hotfix), ..=at).any(|hotfix| {
        let has_edit = hotfix.outcome != Outcome::Done || timeline.made_at(version) <= hotfix.ended;
        hotfix.commit == Some(version.commit) && has_edit
    })
}

fn check_dependency(timeline: &Timeline<'_>, deployment: &Deployment, verdict: &mut Verdict) {
    let Deployment { target, at, from, to, .. } = *deployment;
    let features = &timeline.history.features;
    if !features.is_dependent(target.app)
        || is_hotfix(timeline, to, at)
        || is_repeated(timeline, deployment, Duration::ZERO)
    {
        return;
    }
    // Commits are ordered only on a branch that both follow, or have followed while the dependent existed.
    let first_run = timeline.states(target).next().map_or(at, |(first, _)| first);
    let first_sync = timeline.last_sync(target, first_run).map_or(first_run, |(arrived, _)| arrived);
    // The agent has let it in a moment before its first sync was seen.
    let created = first_sync.saturating_sub(WATCH_LAG);
    let was_followed = |time| timeline.intent(time).db_revision.is_none();
    let settled = timeline.outages_and_pauses(target.cluster).settled_before(at);
    let has_same_branch = was_followed(created) || was_followed(settled.max(created));
    // A person may have restored an image from before an edit that has passed already.
    let is_only_commit =
        timeline.ran(target, Duration::ZERO..=deployment.just_before(), |it| it.version.edit == to.edit);
    if is_only_commit && !has_same_branch {
        return;
    }
    let has_new_commit = from.is_none_or(|from| from.commit < to.commit);
    let needed_commit = if has_same_branch && has_new_commit { to.commit } else { 1 };
    let before_change = timeline.outages(target.cluster).settled_before(timeline.made_at(to));
    let before_sync = timeline.outages_and_pauses(target.cluster).settled_before(deployment.requested_at);
    let since = before_change.max(before_sync);
    let is_ready = |db: Workload| db.is_healthy && db.version.commit >= needed_commit;
    let dependency = Target { app: App::Db, ..target };
    if timeline.ran(dependency, since..=at, is_ready) {
        return;
    }
    if deployment.is_manual || !features.has(Feature::Automated) {
        return verdict.excuse(Exception::OrderNeedsAutomatedSync);
    }
    let killed = timeline.unwatched_since(dependency, at);
    if killed.is_some_and(|killed| timeline.ran(dependency, killed..=at, is_ready)) {
        return verdict.excuse(Exception::ChangedWithoutController);
    }
    if is_brought_by_rollback(timeline, deployment) {
        return verdict.excuse(Exception::RollbackSkipsDependency);
    }
    let detail = format!("got {to} before db was healthy with v{needed_commit} or later");
    verdict.report(Breach::PassedDependency, target, at, detail);
}

/// Returns true if the version has passed the canaries, and the rollout may have rolled a later commit back to it. For a canary
/// that has missed the version, that rollback is a step forward. Production may never have been given the later commit.
fn is_brought_by_rollback(timeline: &Timeline<'_>, deployment: &Deployment) -> bool {
    let Deployment { target, to, requested_at, .. } = *deployment;
    let time = timeline.made_at(to)..=requested_at;
    if !timeline.history.features.is_canary(target.cluster)
        || !timeline.may_be_pinned(target, requested_at)
        || missing_for_acceptance(timeline, to, time.clone()).is_some()
    {
        return false;
    }
    let mut rollbacks = timeline.attempts(Step::Rollout(RolloutCommand::Rollback), time.clone());
    let has_failed_later =
        |other: Target| timeline.ran(other, time.clone(), |it| !it.is_healthy && !to.includes(it.version));
    rollbacks.any(|rollback| rollback.commit == Some(to.commit))
        || (timeline.has(Feature::AutoRollback) && timeline.targets().into_iter().any(has_failed_later))
}
