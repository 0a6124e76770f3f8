//! Promise 1: no cluster goes back to an older version, and nothing is deleted, unless a person, a commit or the rollout's own
//! rollback has asked for it. A request that people have given up or taken back asks for nothing any more.

use std::time::Duration;

use super::availability::{REACTION, WATCH_LAG};
use super::timeline::{Deployment, Timeline};
use super::{Breach, Exception, Verdict};
use crate::history::{Action, Fact, Outcome, Version};
use crate::script::Feature;
use crate::step::{App, Operation, RolloutCommand, Step, Target};

pub(super) fn check(timeline: &Timeline<'_>, verdict: &mut Verdict) {
    for deployment in timeline.deployments() {
        if let Some((breach, detail)) = judge(timeline, &deployment) {
            if breach == Breach::RollbackUndone && is_repeated_pin(timeline, &deployment) {
                verdict.excuse(Exception::RollingSyncRepeatsPin);
            } else {
                verdict.report(breach, deployment.target, deployment.at, detail);
            }
        } else if is_abandoned(timeline, &deployment, deployment.at) {
            verdict.excuse(Exception::SyncAlreadyOnCluster);
        }
    }
    for observation in &timeline.history.observations {
        match observation.fact {
            Fact::ClaimDeleted => check_deleted_claim(timeline, observation.target, observation.at, verdict),
            Fact::Runs(None) => check_deleted_workload(timeline, observation.target, observation.at, verdict),
            Fact::Runs(Some(_))
            | Fact::ClaimCreated
            | Fact::SyncArrived(_)
            | Fact::RefreshArrived
            | Fact::RefreshDone
            | Fact::HookHangs
            | Fact::HookEnded
            | Fact::ResultShown(_)
            | Fact::Listed(_) => {}
        }
    }
}

/// Returns true if a RollingSync may have asked for this sync because a pinned scout has looked at a newer commit.
fn is_repeated_pin(timeline: &Timeline<'_>, deployment: &Deployment) -> bool {
    let Deployment { target, to, requested_at, .. } = *deployment;
    timeline.has(Feature::RollingSync)
        && timeline.history.features.is_canary(target.cluster)
        && timeline.may_be_pinned(target, requested_at)
        && timeline.intent(requested_at).version(target.app).commit > to.commit
}

fn judge(timeline: &Timeline<'_>, deployment: &Deployment) -> Option<(Breach, String)> {
    let to = deployment.to;
    if let Some(from) = deployment.from
        && !to.includes(from)
        && !may_go_back(timeline, deployment, from)
    {
        return Some((
            Breach::WentBack,
            format!("went back from {from} to {to}, and nobody had asked for that"),
        ));
    }
    if is_abandoned(timeline, deployment, deployment.requested_at) {
        let detail = format!("got {to} from a sync that was given up, after the branch had left that commit");
        return Some((Breach::AbandonedSyncDeployed, detail));
    }
    let rollback = timeline.history.actions.iter().find(|action| undoes(timeline, deployment, action))?;
    Some((Breach::RollbackUndone, format!("returned to {to} by itself, after `{}`", rollback.step)))
}

fn may_go_back(timeline: &Timeline<'_>, deployment: &Deployment, from: Version) -> bool {
    let Deployment { target, to, at, requested_at, .. } = *deployment;
    let disturbances = timeline.outages_and_pauses(target.cluster);
    let settled = disturbances.settled_before(requested_at);
    let names_commit =
        |step, since| timeline.attempts(step, since..=at).any(|it| it.commit == Some(to.commit));
    // The ApplicationSet controller patches its request into a rollback that has just been set, which then looks automated.
    let may_be_manual = deployment.is_manual || timeline.has(Feature::RollingSync);
    if may_be_manual && names_commit(Step::On(Operation::Rollback, target), settled) {
        return true;
    }
    let was_pinned = timeline.intent(settled).db_revision == Some(to.commit);
    if target.app == App::Db && (was_pinned || names_commit(Step::PinDb, settled)) {
        return true;
    }
    if !timeline.may_be_pinned(target, requested_at) {
        return false;
    }
    // A rollback also takes back what a cluster has deployed while the rollback was on its way there.
    let since = disturbances.settled_before(timeline.made_at(from));
    let mut rollbacks = timeline.attempts(Step::Rollout(RolloutCommand::Rollback), since..=at);
    if rollbacks.any(|rollback| rollback.commit.is_none_or(|restored| restored <= to.commit)) {
        return true;
    }

    // The rollout's own rollback follows its cause at once, unless the workload waits for a sync or for its dependency.
    let features = &timeline.history.features;
    let is_prompt = features.has(Feature::Automated) && !features.is_dependent(target.app);
    let gave_cause = |other: Target| {
        let since = if is_prompt { timeline.outages(other.cluster).settled_before(settled) } else { since };
        // Only a cluster with the change votes. The version of `db` does not show whether it has an edit.
        let has_change =
            |version: Version| !to.includes(version) || (other.app == App::Db && from.edit > to.edit);
        let was_unhealthy = timeline.ran(other, since..=at, |it| !it.is_healthy && has_change(it.version));
        let was_terminated = timeline.has_attempt(&[Step::On(Operation::Terminate, other)], since..=at);
        let may_have_failed =
            timeline.has_attempt(&[Step::On(Operation::FailHook, other)], Duration::ZERO..=at);
        !features.is_add_on(other.app) && (was_unhealthy || was_terminated || may_have_failed)
    };
    features.has(Feature::AutoRollback) && timeline.targets().into_iter().any(gave_cause)
}

/// Returns true if by this time the command of the sync had failed, and automated sync had a newer commit to deploy.
fn is_abandoned(timeline: &Timeline<'_>, deployment: &Deployment, time: Duration) -> bool {
    let Deployment { target, to, requested_at, .. } = *deployment;
    if !deployment.is_manual
        || !timeline.has(Feature::Automated)
        || timeline.may_be_pinned(target, requested_at)
    {
        return false;
    }
    let before = time.saturating_sub(WATCH_LAG);
    let mut syncs = timeline.attempts(Step::On(Operation::Sync, target), ..=requested_at);
    let last = syncs.rfind(|sync| sync.commit == Some(to.commit));
    let was_given_up = last.is_some_and(|sync| sync.outcome != Outcome::Done && sync.ended < before);
    let has_branch_left = timeline.intent(before).version(target.app).commit > to.commit;
    // The automated sync of a dependent deploys the commit of its dependency, and not that of the branch.
    let dependency = Target { app: App::Db, ..target };
    let is_due = follows_dependency(timeline, target)
        && timeline.ran(dependency, before..=time, |it| it.version.commit == to.commit);
    was_given_up && has_branch_left && !is_due
}

fn follows_dependency(timeline: &Timeline<'_>, target: Target) -> bool {
    timeline.history.features.is_dependent(target.app) && !timeline.has(Feature::FixedDb)
}

/// Returns true if `action` is a rollback, and the deployment brings back what it has removed, without a new request.
fn undoes(timeline: &Timeline<'_>, deployment: &Deployment, action: &Action) -> bool {
    let Deployment { target, to, at, .. } = *deployment;
    // A canary can run a newer commit than the change that is rolled back, and that commit then begins the next change.
    let is_gated = !timeline.history.features.is_canary(target.cluster);
    // Argo CD's command can time out, and the rollback arrives all the same. Without its sync, somebody has restored the image.
    let is_its_sync =
        |it: &Deployment| it.target == target && it.is_manual && (action.began..at).contains(&it.at);
    let has_arrived = deployment.from.is_some_and(|from| Some(from.commit) == action.commit)
        && (action.outcome == Outcome::Done || timeline.deployments().iter().any(is_its_sync));
    let is_rollback = (action.step == Step::On(Operation::Rollback, target) && has_arrived)
        || (action.step == Step::Rollout(RolloutCommand::Rollback)
            && action.outcome == Outcome::Done
            && is_gated);
    if !is_rollback || at < action.ended || deployment.is_manual {
        return false;
    }
    // Otherwise, an earlier commit or edit may still have been on its way.
    let intent = timeline.intent(action.began);
    let was_up_to_date = intent
        .apps()
        .into_iter()
        .all(|app| timeline.version(Target { app, ..target }, action.began) == Some(intent.version(app)));
    let requests = [
        Step::Edit,
        Step::PinDb,
        Step::UnpinDb,
        Step::Rollout(RolloutCommand::Create),
        Step::Rollout(RolloutCommand::Delete),
        Step::Rollout(RolloutCommand::Propose),
        Step::Rollout(RolloutCommand::Hotfix),
    ];
    was_up_to_date && to == intent.version(target.app) && !timeline.has_attempt(&requests, action.began..=at)
}

/// A claim may go with its Application, or with a rightful sync of a commit that lacks it.
fn check_deleted_claim(timeline: &Timeline<'_>, target: Target, at: Duration, verdict: &mut Verdict) {
    let intent = timeline.intent(at);
    if intent.wanted(target).is_none() {
        return;
    }
    let lacks_claims = |number| intent.commit(number).is_some_and(|commit| !commit.has_claims);
    let is_pruned = timeline.last_sync(target, at).is_some_and(|(requested_at, request)| {
        let mut deployments = timeline.deployments().into_iter();
        match deployments.find(|it| it.target == target && it.requested_at == requested_at) {
            Some(deployment) => lacks_claims(deployment.to.commit) && judge(timeline, &deployment).is_none(),
            None => request
                .commit
                .or_else(|| Some(timeline.version(target, at)?.commit))
                .is_some_and(lacks_claims),
        }
    });
    if !is_pruned {
        verdict.report(Breach::ClaimLost, target, at, "lost its volume claim".to_owned());
    }
}

/// A workload may go with its Application. A rename asks for no outage, so the other name has to take its place.
fn check_deleted_workload(timeline: &Timeline<'_>, target: Target, at: Duration, verdict: &mut Verdict) {
    let deadline = timeline.outages_and_pauses(target.cluster).deadline(at);
    // A rollback of the rename may bring the old name back.
    let predecessor = Target { app: App::Web, ..target };
    if target.app == App::Site && timeline.ran(predecessor, at..=deadline, |_| true) {
        return;
    }
    if timeline.intent(at).wanted(target).is_some() {
        let detail = "was deleted, and nobody had asked for that".to_owned();
        return verdict.report(Breach::WorkloadLost, target, at, detail);
    }
    let successor = Target { app: App::Site, ..target };
    let is_due = deadline <= timeline.history.end && timeline.intent(deadline).wanted(successor).is_some();
    if !is_due || timeline.ran(successor, at..=deadline, |_| true) {
        return;
    }
    let db = Target { app: App::Db, ..target };
    let is_db_in_trouble = timeline.ran(db, at..=deadline, |workload| !workload.is_healthy)
        || [at, deadline].into_iter().any(|time| timeline.intent(time).overridden.contains(&db))
        || timeline.intent(deadline).has_db_left_branch();
    if timeline.has(Feature::Dependency) && is_db_in_trouble {
        return verdict.excuse(Exception::RenamedDependentWaits);
    }
    let detail =
        format!("was deleted for its rename, and {successor} did not take its place in {REACTION:?}");
    verdict.report(Breach::WorkloadLost, target, deadline, detail);
}
