//! Promise 3: what a command or a status has called done is so.

use std::time::Duration;

use super::availability::{REACTION, WATCH_LAG};
use super::holds::missing_for_acceptance;
use super::timeline::Timeline;
use super::{Breach, Exception, Verdict};
use crate::history::{Action, Fact, Outcome, Row, SyncResult, Version, Workload, or_nothing};
use crate::script::Feature;
use crate::step::{App, Cluster, Operation, RolloutCommand, Step, Target};

/// Right after an edit, Argo CD alone shows the status of the old spec, too. It does not after this time.
const EDIT_NOTICED: Duration = Duration::from_secs(5);

pub(super) fn check(timeline: &Timeline<'_>, verdict: &mut Verdict) {
    for action in timeline.successes() {
        match action.step {
            Step::On(Operation::Sync | Operation::Rollback, target) => {
                check_sync(timeline, action, target, verdict);
            }
            Step::On(Operation::Wait, target) => check_wait(timeline, action, target, verdict),
            Step::On(Operation::Terminate, target) => check_termination(timeline, action, target, verdict),
            Step::On(Operation::Pass, target) => check_pass(timeline, action, target, verdict),
            Step::Rollout(RolloutCommand::Hotfix) => check_hotfix(timeline, action, verdict),
            Step::Rollout(RolloutCommand::Rollback) => check_rollout_rollback(timeline, action, verdict),
            Step::Rollout(RolloutCommand::Wait) => check_acceptance(timeline, action, verdict),
            Step::Rollout(RolloutCommand::Propose) => check_proposal(timeline, action, verdict),
            // The other steps call nothing done, or begin or end a hold, which promises 2 and 4 cover.
            Step::Commit(..)
            | Step::Refresh(_)
            | Step::Edit
            | Step::PinDb
            | Step::UnpinDb
            | Step::AddCluster(_)
            | Step::Delete(_)
            | Step::FreeNames
            | Step::On(Operation::RestoreImage | Operation::Crash | Operation::Recover, _)
            | Step::On(Operation::HangHook | Operation::FailHook | Operation::MendHook, _)
            | Step::Rollout(RolloutCommand::Create | RolloutCommand::Delete | RolloutCommand::Approve)
            | Step::Fleet(_) => {}
        }
    }
    for target in timeline.targets() {
        for (at, row) in timeline.rows(target) {
            check_row(timeline, target, at, row, verdict);
        }
        check_results(timeline, target, verdict);
    }
}

/// The result of a sync stays until a newer sync has one. The cluster's result may replace the principal's failure of the same
/// sync, which only says that the cluster has not confirmed it.
fn check_results(timeline: &Timeline<'_>, target: Target, verdict: &mut Verdict) {
    let mut newest: Option<&SyncResult> = None;
    for (at, fact) in timeline.facts(target) {
        let Fact::ResultShown(shown) = fact else { continue };
        let confirms =
            |other: &SyncResult| other.is_unconfirmed && !shown.is_unconfirmed && shown.id == other.id;
        match newest {
            Some(newer) if shown.finished_at < newer.finished_at && !confirms(newer) => {
                let detail = format!(
                    "showed the result {} of {} again, after {} of {}",
                    shown.phase, shown.finished_at, newer.phase, newer.finished_at
                );
                verdict.report(Breach::ResultWentBack, target, at, detail);
            }
            Some(_) | None => newest = Some(shown),
        }
    }
}

fn check_sync(timeline: &Timeline<'_>, action: &Action, target: Target, verdict: &mut Verdict) {
    let Some(commit) = action.commit else { return };
    if timeline.ran(target, action.began..=action.ended + WATCH_LAG, |it| it.version.commit == commit) {
        return;
    }
    let runs = or_nothing(timeline.workload(target, action.ended));
    let detail = format!("ran {runs} when `{}` to v{commit} succeeded", action.step.kind());
    verdict.report(Breach::FalseSuccess, target, action.ended, detail);
}

/// What the control plane says about a workload.
struct Statement {
    source: &'static str,
    /// The breach if the statement is false.
    breach: Breach,
    /// The workload has the present spec. Argo CD may not have seen the newest commit, so that is not implied.
    is_synced: bool,
    is_healthy: bool,
    /// The commit with which the workload was compared.
    commit: Option<u32>,
}

fn check_wait(timeline: &Timeline<'_>, action: &Action, target: Target, verdict: &mut Verdict) {
    let statement = Statement {
        source: "argocd app wait",
        breach: Breach::FalseSuccess,
        is_synced: true,
        is_healthy: true,
        commit: None,
    };
    check_statement(timeline, target, action.ended, &statement, verdict);

    // A younger edit counts, too, if it was held back and not just on its way. That shows in how long it has stayed out.
    let since = action.began.saturating_sub(EDIT_NOTICED);
    let edit = timeline.intent(since).version(target.app).edit;
    let deadline = timeline.outages(target.cluster).deadline(action.ended);
    let is_connected = timeline.outages(target.cluster).deadline(since) == since + REACTION;
    let is_due = timeline.has(Feature::Automated) && timeline.intent(deadline).wanted(target).is_some();
    if is_connected && is_due && !timeline.ran(target, since..=deadline, |it| it.version.edit >= edit) {
        let detail = format!("had edit {edit} held back when `argocd app wait` succeeded");
        verdict.report(Breach::FalseSuccess, target, action.ended, detail);
    }
}

fn check_row(timeline: &Timeline<'_>, target: Target, at: Duration, row: &Row, verdict: &mut Verdict) {
    let statement = Statement {
        source: "tiphys apps",
        breach: Breach::FalseStatus,
        is_synced: row.sync == "Synced",
        // Argo CD calls an Application Healthy if it knows of no resource, as when the manifests cannot be rendered.
        is_healthy: row.health == "Healthy" && timeline.workload(target, at).is_some(),
        commit: row.commit,
    };
    check_statement(timeline, target, at, &statement, verdict);
}

/// A statement must have been true a moment ago, because a status needs time to arrive.
fn check_statement(
    timeline: &Timeline<'_>,
    target: Target,
    at: Duration,
    statement: &Statement,
    verdict: &mut Verdict,
) {
    let falsehood_since = |since: Duration| {
        let time = since..=at + WATCH_LAG;
        let edit = timeline.intent(since).version(target.app).edit;
        if statement.is_synced && !timeline.ran(target, time.clone(), |it| it.version.edit >= edit) {
            return Some(format!("Synced, and its spec had edit {edit}"));
        }
        if statement.is_synced
            && let Some(commit) = statement.commit
            && !timeline.ran(target, time.clone(), |it| it.version.commit == commit)
        {
            return Some(format!("Synced at v{commit}"));
        }
        let existed = timeline.workload(target, since).is_some();
        let is_false = statement.is_healthy && existed && !timeline.ran(target, time, |it| it.is_healthy);
        is_false.then(|| "Healthy".to_owned())
    };
    if timeline.intent(at).wanted(target).is_none() || falsehood_since(at.saturating_sub(REACTION)).is_none()
    {
        return;
    }
    let Some(falsehood) = falsehood_since(timeline.outages(target.cluster).settled_before(at)) else {
        return verdict.excuse(Exception::LastKnownStatus);
    };
    // The status of a later change may still be on its way.
    let killed = timeline.unwatched_since(target, at.saturating_sub(REACTION));
    if killed.is_some_and(|since| falsehood_since(since).is_none()) {
        return verdict.excuse(Exception::ChangedWithoutController);
    }
    let runs = or_nothing(timeline.workload(target, at));
    let detail = format!("ran {runs} when `{}` called it {falsehood}", statement.source);
    verdict.report(statement.breach, target, at, detail);
}

fn check_termination(timeline: &Timeline<'_>, action: &Action, target: Target, verdict: &mut Verdict) {
    let requests = [Operation::Sync, Operation::Rollback, Operation::Pass].map(|it| Step::On(it, target));
    for deployment in timeline.deployments().iter().filter(|it| it.target == target && it.is_manual) {
        let stopped = action.ended + WATCH_LAG;
        if deployment.at <= stopped || timeline.has_attempt(&requests, action.ended..=deployment.at) {
            continue;
        }
        if deployment.requested_at <= stopped {
            verdict.excuse(Exception::SyncAlreadyOnCluster);
            continue;
        }
        let detail = format!("got {} from a sync that was terminated", deployment.to);
        verdict.report(Breach::CommandWithoutEffect, target, deployment.at, detail);
    }
}

fn check_pass(timeline: &Timeline<'_>, action: &Action, target: Target, verdict: &mut Verdict) {
    let Some(commit) = action.commit else { return };
    let deadline = timeline.outages(target.cluster).deadline(action.ended);
    let is_older = commit < timeline.intent(action.began).version(target.app).commit;
    let mut syncs = [Operation::Sync, Operation::Rollback]
        .into_iter()
        .flat_map(|operation| timeline.attempts(Step::On(operation, target), ..action.began));
    if is_older && syncs.any(|sync| sync.outcome != Outcome::Done && sync.commit == Some(commit)) {
        // The command has named that commit. The cluster refuses it if automated sync would deploy another one.
        return verdict.excuse(Exception::PassRunsQueuedSync);
    }
    // The command only requests a sync, and that fails visibly if the cluster is down.
    if deadline == action.ended + REACTION {
        check_effect(timeline, action, target, deadline, |it| it.version.commit >= commit, verdict);
    }
}

fn check_hotfix(timeline: &Timeline<'_>, action: &Action, verdict: &mut Verdict) {
    let Some(commit) = action.commit else { return };
    for target in moved_by_rollout(timeline, action.began) {
        let deadline = timeline.outages_and_pauses(target.cluster).deadline(action.ended);
        check_effect(timeline, action, target, deadline, |it| it.version.commit >= commit, verdict);
    }
}

fn check_rollout_rollback(timeline: &Timeline<'_>, action: &Action, verdict: &mut Verdict) {
    for target in moved_by_rollout(timeline, action.began) {
        let Some(before) = timeline.version(target, action.began) else { continue };
        let (oldest, commit) = timeline.kept_commits(action, target.cluster).into_inner();
        let intent = timeline.intent(action.began);
        let is_renamed =
            target.app == App::Site && intent.commit(oldest).is_some_and(|kept| kept.frontend == App::Web);
        let has_run_it =
            timeline.ran(target, Duration::ZERO..=action.began, |it| it.version.commit <= oldest);
        if is_renamed || (!has_run_it && was_added_during_edit(timeline, target, action.began)) {
            verdict.excuse(Exception::NewApplicationNotRolledBack);
            continue;
        }
        // On a canary, a commit or edit that was waiting can begin the next change at once. It has not if the canary goes back later.
        let is_only_change = intent.version(intent.head.frontend) == Version { commit: commit + 1, edit: 0 };
        let next = timeline.deployments().into_iter().find(|it| it.target == target && it.at > action.began);
        let goes_back = next.is_some_and(|it| {
            it.to.commit <= commit && !timeline.has_attempt(&[action.step], action.ended..=it.at)
        });
        if intent.features.is_canary(target.cluster) && !is_only_change && !goes_back {
            continue;
        }
        let deadline = timeline.outages_and_pauses(target.cluster).deadline(action.ended);
        let has_left = |it: Workload| it.version.commit <= commit || it.version != before;
        check_effect(timeline, action, target, deadline, has_left, verdict);
    }
}

/// Returns true if the Application was added while another cluster still lacked an edit. It then waits for the next change.
fn was_added_during_edit(timeline: &Timeline<'_>, target: Target, until: Duration) -> bool {
    timeline.attempts(Step::AddCluster(target.cluster), ..=until).any(|addition| {
        let intent = timeline.intent(addition.began);
        let lacks_edit = |other: Target| {
            timeline.version(other, addition.began).is_some_and(|it| it.edit < intent.version(other.app).edit)
        };
        intent.targets().into_iter().any(lacks_edit)
    })
}

/// Returns the Applications that deploy the rollout's pins without a further request.
fn moved_by_rollout(timeline: &Timeline<'_>, at: Duration) -> Vec<Target> {
    let mut targets = timeline.intent(at).targets();
    targets.retain(|target| timeline.has(Feature::Automated) && timeline.may_be_pinned(*target, at));
    targets
}

/// The workload must be as the command has said by the deadline, unless people have asked for something else meanwhile.
fn check_effect(
    timeline: &Timeline<'_>,
    action: &Action,
    target: Target,
    deadline: Duration,
    is_so: impl Fn(Workload) -> bool,
    verdict: &mut Verdict,
) {
    let other_requests = [
        Step::PinDb,
        Step::On(Operation::Terminate, target),
        Step::Rollout(RolloutCommand::Rollback),
        Step::Rollout(RolloutCommand::Propose),
        Step::Rollout(RolloutCommand::Hotfix),
        Step::Rollout(RolloutCommand::Delete),
    ];
    let is_superseded = timeline.has_attempt(&other_requests, action.ended..=deadline)
        || timeline.intent(deadline).wanted(target).is_none()
        || timeline.intent(action.began).overridden.contains(&target);
    if is_superseded
        || deadline > timeline.history.end
        || timeline.ran(target, action.began..=deadline, is_so)
    {
        return;
    }
    let runs = or_nothing(timeline.workload(target, deadline));
    let waited = deadline.saturating_sub(action.ended).as_secs();
    let detail = format!("still ran {runs}, {waited}s after `{}` had succeeded", action.step.kind());
    verdict.report(Breach::CommandWithoutEffect, target, deadline, detail);
}

/// A proposal begins a change with the newest commit. The next approval shows which commit that change has.
fn check_proposal(timeline: &Timeline<'_>, action: &Action, verdict: &mut Verdict) {
    let head = timeline.intent(action.began).head;
    if let Some(approval) = timeline.attempts(Step::Rollout(RolloutCommand::Approve), action.ended..).next()
        && let Some(commit) = approval.commit
        && commit < head.number
    {
        let canary = Target { cluster: Cluster::First, app: head.frontend };
        let detail =
            format!("was given a change with v{commit}, after `rollout propose` for v{}", head.number);
        verdict.report(Breach::CommandWithoutEffect, canary, approval.began, detail);
    }
}

fn check_acceptance(timeline: &Timeline<'_>, action: &Action, verdict: &mut Verdict) {
    let Some(commit) = action.commit else { return };
    let version = Version { commit, edit: 0 };
    let Some(missing) = missing_for_acceptance(timeline, version, Duration::ZERO..=action.ended) else {
        return;
    };
    let canary = Target { cluster: Cluster::First, app: timeline.intent(action.ended).head.frontend };
    if timeline.made_at(version) <= timeline.pinned_since(canary.cluster) {
        return verdict.excuse(Exception::HoldNotDelivered);
    }
    let detail = format!("had {version} accepted according to `rollout wait`, although {missing}");
    verdict.report(Breach::FalseSuccess, canary, action.ended, detail);
}
