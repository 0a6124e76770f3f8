//! Reads from the status of an Application whether it is ready at a spec.
//!
//! [`Status::assess`] judges one status, and `evidence` a series of them. Rollouts and dependencies both use the two.

pub(crate) mod deployments;
pub(crate) mod evidence;

use jiff::{SignedDuration, Timestamp};
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{is_mere_refusal, split};
use tiphys_model::argocd::{
    self, HealthStatus, OperationPhase, OperationState, ResourceStatus, SyncStatus, annotation,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::{is_treacherous, with_cause, without_credentials};

use crate::pinning::{Digest, Revisions, SourcesFingerprint, Spec};
use crate::sync::operations::waiting;

/// How long the status of an Application that stays out of sync after a successful sync must be the same before it counts. Argo
/// CD may not have seen the synced resources yet.
const AMBIGUOUS_FOR: SignedDuration = SignedDuration::from_secs(5);

/// A sync that is retried without a limit has failed after as many retries as Argo CD makes by default.
const DEFAULT_RETRIES: u64 = 5;
/// The number of characters to which `line` cuts a text from a cluster or a user.
const MAX_MESSAGE: usize = 300;

/// The parts of an Application's status that its readiness depends on.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The spec that Argo CD has last compared the cluster with, or `None` if the status names none.
    compared: Option<ComparedSpec>,
    sync: Comparison,
    /// The exact revision of each source in that comparison.
    revisions: Vec<String>,
    health: Option<HealthStatus>,
    last_operation: LastOperation,
    /// True if an operation is running, or is requested and not withheld.
    has_open_operation: bool,
    /// When Argo CD has last compared the Application with the newest revisions.
    reconciled: Option<Timestamp>,
    /// True if the Application has a requested refresh, so that Argo CD is about to replace this status.
    pub(crate) is_refreshing: bool,
    /// True if the Application deploys other Applications.
    pub(crate) has_children: bool,
    /// The message of the Application's first condition that is an error, or the cause of its cluster's outage.
    error: Option<String>,
    /// Why the cluster has not compared the last edit, as the control plane shows it.
    hold: Option<String>,
}

#[derive(Clone, Debug)]
struct ComparedSpec {
    sources: SourcesFingerprint,
    /// The namespace of the destination.
    namespace: String,
}

/// Argo CD's sync status, with a special case for resources that wait for pruning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Comparison {
    Synced,
    /// The Application is out of sync only by resources that wait for pruning.
    Unpruned,
    OutOfSync,
    #[default]
    Unknown,
}

#[derive(Clone, Debug, Default)]
enum LastOperation {
    #[default]
    None,
    Reported(Operation),
    /// The control plane shows a sync that has failed or waits there in the place of the cluster's last one, which may have failed.
    Covered,
}

impl LastOperation {
    fn as_ref(&self) -> Option<&Operation> {
        match self {
            Self::Reported(operation) => Some(operation),
            Self::None | Self::Covered => None,
        }
    }
}

/// The running operation of an Application, or else its last one.
#[derive(Clone, Debug)]
struct Operation {
    phase: Option<OperationPhase>,
    /// The start time as Argo CD has written it, which identifies the operation.
    started: String,
    finished: Option<Timestamp>,
    sources: Option<Digest>,
    revisions: Vec<String>,
    /// True unless the operation is a dry run, or a user's sync of selected resources.
    is_whole: bool,
    is_retried: bool,
    /// True if the operation has failed several times, and Argo CD will retry it without a limit.
    fails_for_ever: bool,
    message: String,
}

/// The condition of an Application at one spec and one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The spec is deployed and Healthy.
    Ready,
    /// The spec is not deployed yet, its health is not known yet, or its workload is suspended on purpose.
    Pending,
    /// The spec has been Synced, and is OutOfSync again. Its health may be that of a repair by hand. Only a series of statuses
    /// shows this.
    Drifted,
    /// The spec has automated sync, but an earlier sync has failed, and Argo CD will not start another by itself.
    NeedsSync,
    /// The spec is deployed, and its workload is not Healthy. Argo CD says `Progressing` for pods that start, for pods that an
    /// autoscaler adds, and for pods that crash for ever, so only time can tell these apart.
    Unhealthy,
    Degraded,
    /// The sync of the spec has failed after its retries.
    SyncFailed,
    /// Argo CD cannot compare the cluster with the spec, for example because its manifests cannot be rendered.
    Unrendered,
}

/// The readiness of an Application, with the words that explain it to users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assessment {
    pub readiness: Readiness,
    /// The reason is empty for an Application that is ready.
    pub reason: String,
    /// True if the Application is Synced at the spec. It can be ready without that, because some Applications stay OutOfSync
    /// after each successful sync. One that has been Synced before has drifted instead, which only its observer can know.
    pub is_synced: bool,
    /// True if only another comparison can tell the readiness, and Argo CD may make none before its next poll.
    pub needs_comparison: bool,
}

impl Assessment {
    pub(crate) fn new(readiness: Readiness, reason: impl Into<String>) -> Self {
        Self { readiness, reason: reason.into(), is_synced: false, needs_comparison: false }
    }
}

impl Comparison {
    fn of(status: &argocd::Status<'_>) -> Self {
        match status.sync().status() {
            Some(SyncStatus::Synced) => Self::Synced,
            Some(SyncStatus::OutOfSync) => {
                let mut differing = status
                    .resources()
                    .filter(|resource| resource.sync_status() == Some(SyncStatus::OutOfSync))
                    .peekable();
                let is_unpruned =
                    differing.peek().is_some() && differing.all(ResourceStatus::requires_pruning);
                if is_unpruned { Self::Unpruned } else { Self::OutOfSync }
            }
            Some(SyncStatus::Unknown | SyncStatus::Other(_)) | None => Self::Unknown,
        }
    }
}

impl ComparedSpec {
    fn of(status: &argocd::Status<'_>) -> Option<Self> {
        let compared_to = status.sync().compared_to()?;
        Some(Self {
            sources: SourcesFingerprint::of(compared_to.sources())?,
            namespace: compared_to.destination().namespace().to_owned(),
        })
    }

    fn as_pin_of(&self, original: &Spec) -> Option<Spec> {
        let pinned = original.with_targets(self.sources.targets.clone());
        let has_other_branch =
            pinned.branches().zip(original.branches()).any(|(theirs, own)| theirs.is_some() && theirs != own);
        let is_pin = pinned != *original && original.is_pinned_as(&pinned) && !has_other_branch;
        (is_pin && self.matches(&pinned)).then_some(pinned)
    }

    fn matches(&self, spec: &Spec) -> bool {
        spec.has_sources(&self.sources.digest)
            && self.sources.targets == spec.targets()
            && self.namespace == spec.namespace()
    }
}

/// Returns true if Argo CD's last comparison used other sources, target revisions or another destination namespace than `spec`. If
/// a rollout or a dependency `may_pin` that spec, a commit in the place of a branch is no difference.
///
/// The result is false without a comparison, and for a spec with the source hydrator, which names no such sources.
pub fn is_about_other_spec(status: &argocd::Status<'_>, spec: &Spec, may_pin: bool) -> bool {
    let Some(compared) = ComparedSpec::of(status) else { return false };
    let is_pin = may_pin && compared.as_pin_of(spec).is_some();
    !spec.is_hydrated() && !compared.matches(spec) && !is_pin
}

impl Status {
    /// Extracts the parts of the cluster's report that rollouts need. Its texts are cleaned and shortened. During an outage, the
    /// last known sync status is no evidence.
    pub fn of(application: &Object) -> Self {
        let (reported, overlay) = split(application);
        let status = reported.status();
        let first_error = status.conditions().find(|condition| condition.is_error());
        let outage = overlay.outage().map(|outage| line(&outage.cause));
        let last_operation = match (status.operation_state(), &overlay.sync) {
            (Some(state), _) if is_mere_refusal(state) => LastOperation::None,
            (Some(state), _) => LastOperation::Reported(Operation::of(state)),
            (None, Some(local)) if local.covers_last_operation() => LastOperation::Covered,
            (None, Some(_) | None) => LastOperation::None,
        };
        Self {
            compared: ComparedSpec::of(&status),
            sync: if outage.is_some() { Comparison::Unknown } else { Comparison::of(&status) },
            revisions: if outage.is_some() { Vec::new() } else { cleaned(status.sync().revisions()) },
            health: status.health().status().map(|health| HealthStatus::from(line(health.as_str()))),
            last_operation,
            hold: overlay.hold.as_ref().map(|hold| line(hold.reason())),
            has_open_operation: waiting::open_operation(application).is_some(),
            reconciled: status.reconciled_at(),
            is_refreshing: application.annotation(annotation::REFRESH).is_some()
                || overlay.owed_refresh.is_some(),
            has_children: status.resources().any(ResourceStatus::is_application),
            error: first_error.map(|condition| line(cause(condition.message()))).or(outage),
        }
    }

    /// Returns true if Argo CD's last comparison used the sources, target revisions and destination namespace of this spec. Other
    /// fields, such as the sync policy, are not checked.
    pub(crate) fn is_about(&self, spec: &Spec) -> bool {
        self.compared.as_ref().is_some_and(|compared| compared.matches(spec))
    }

    /// Returns the exact revision of each source of `spec`, or `None` unless Argo CD's last comparison has found them.
    pub(crate) fn revisions_of(&self, spec: &Spec) -> Option<&[String]> {
        (self.is_about(spec) && self.sync != Comparison::Unknown).then_some(self.revisions.as_slice())
    }

    /// Returns `spec` at the exact revisions that Argo CD's last comparison has found for it.
    pub(crate) fn exact_spec(&self, spec: &Spec) -> Option<Spec> {
        spec.pinned(&spec.resolve(self.revisions_of(spec)?)?)
    }

    /// Returns the spec of Argo CD's last comparison, if that is `original` with commits in the place of some of its branches.
    pub(crate) fn compared_pin(&self, original: &Spec) -> Option<Spec> {
        self.compared.as_ref()?.as_pin_of(original)
    }

    pub(crate) fn is_synced(&self, spec: &Spec) -> bool {
        // Argo CD starts no sync for resources that it may not prune.
        self.sync == Comparison::Synced || (self.sync == Comparison::Unpruned && !spec.prunes())
    }

    /// Returns the last operation if it deploys the sources of `spec` at the revisions of this status. The `targetRevision` is
    /// not compared, because a scout has run its operation with the name of the branch.
    fn operation_for(&self, spec: &Spec) -> Option<&Operation> {
        self.last_operation.as_ref().filter(|operation| {
            operation.revisions == self.revisions
                && operation.sources.as_ref().is_none_or(|sources| spec.has_sources(sources))
        })
    }

    /// Returns true if the last operation has ended, or is being retried.
    pub(crate) fn has_attempted_sync(&self) -> bool {
        self.last_operation.as_ref().is_some_and(|operation| operation.has_ended() || operation.is_retried)
    }

    pub(crate) fn is_progressing(&self) -> bool {
        self.health == Some(HealthStatus::Progressing)
    }

    fn failed_operation(&self) -> Option<&Operation> {
        self.last_operation.as_ref().filter(|operation| operation.has_failed())
    }

    /// Returns the start time of the last operation, or `None` unless that has failed.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failed_operation().map(|operation| operation.started.as_str())
    }

    /// Returns the Application's readiness at `spec`. A status that is about another spec is pending.
    ///
    /// `overruled` is the start time of a failed operation that does not count, because a user has asked for another try.
    pub fn assess(&self, spec: &Spec, overruled: Option<&str>) -> Assessment {
        let pending = |reason: &str| Assessment::new(Readiness::Pending, reason);
        if !self.is_about(spec) {
            let reason = self.error.as_deref().or(self.hold.as_deref());
            return pending(reason.unwrap_or("Argo CD has not seen the change yet"));
        }
        if self.has_open_operation {
            return self.assess_running_sync(spec);
        }
        if self.sync == Comparison::Unknown {
            let reason = self.error.as_deref().unwrap_or("the sync status is Unknown");
            return Assessment::new(Readiness::Unrendered, reason);
        }

        if matches!(self.last_operation, LastOperation::Covered) {
            return pending("a refused or queued sync hides the result of its last one");
        }

        let is_synced = self.is_synced(spec);
        let sync_of_spec = self.operation_for(spec);
        if let Some(failed) = self.failed_operation() {
            if sync_of_spec.is_some() && overruled != Some(&failed.started) {
                return Assessment::new(Readiness::SyncFailed, &failed.message);
            }
            // Hooks make nothing out of sync. Without a new sync, any later commit would get past a failed test.
            if sync_of_spec.is_some() || is_synced {
                let readiness = if spec.is_automated() { Readiness::NeedsSync } else { Readiness::Pending };
                return Assessment::new(readiness, "its last sync failed; it needs another");
            }
        }
        // The health is from before the end of the last sync.
        if self.last_operation.as_ref().is_some_and(|operation| self.reconciled < operation.finished) {
            return Assessment { is_synced, ..pending("syncing") };
        }
        // Some Applications stay out of sync after a successful sync. They count as deployed.
        if !is_synced && !sync_of_spec.is_some_and(Operation::has_deployed_everything) {
            let reason = if spec.is_automated() {
                SyncStatus::OutOfSync.as_str()
            } else {
                "OutOfSync, and without automated sync"
            };
            return pending(reason);
        }
        // Times have whole seconds, so this may be the comparison that has started the sync, with the health of the version before.
        if !is_synced && sync_of_spec.is_some_and(|operation| self.reconciled == operation.finished) {
            return Assessment {
                needs_comparison: true,
                ..pending("Argo CD has yet to compare it after its sync")
            };
        }

        let assessment = match &self.health {
            Some(HealthStatus::Healthy) => Assessment::new(Readiness::Ready, ""),
            Some(health @ HealthStatus::Degraded) => Assessment::new(Readiness::Degraded, health.as_str()),
            Some(health @ HealthStatus::Suspended) => pending(health.as_str()),
            Some(other) => Assessment::new(Readiness::Unhealthy, other.as_str()),
            None => pending(""),
        };
        Assessment { is_synced, ..assessment }
    }

    /// Returns the readiness while an operation is requested or running. Two kinds of sync might never end: one that is
    /// retried without a limit, and one that waits for the health of pods that crash.
    fn assess_running_sync(&self, spec: &Spec) -> Assessment {
        let Some(running) = self.last_operation.as_ref().filter(|operation| !operation.has_ended()) else {
            return Assessment::new(Readiness::Pending, "syncing");
        };
        let deploys_spec = self.operation_for(spec).is_some();
        if deploys_spec && running.fails_for_ever {
            return Assessment::new(Readiness::SyncFailed, &running.message);
        }
        let is_unhealthy = deploys_spec && self.is_progressing();
        let readiness = if is_unhealthy { Readiness::Unhealthy } else { Readiness::Pending };
        Assessment::new(readiness, with_cause("syncing", &running.message))
    }

    /// Returns the revisions that Argo CD has found for the branches of `original`, and the time at which it looked.
    ///
    /// # Errors
    /// The reason for which the revisions are not known.
    pub fn resolved(&self, original: &Spec) -> Result<(Revisions, Option<Timestamp>), &str> {
        let is_current = self.is_about(original) && self.sync != Comparison::Unknown && !self.is_refreshing;
        if is_current && let Some(revisions) = original.resolve(&self.revisions) {
            return Ok((revisions, self.reconciled));
        }
        Err(self.error.as_deref().unwrap_or("Argo CD has not looked yet"))
    }

    /// Returns true if the status has an error that no refresh is about to replace.
    pub(crate) fn has_current_error(&self) -> bool {
        self.error.is_some() && !self.is_refreshing
    }

    /// Returns true if Argo CD has tried to render the manifests, and has failed.
    pub(crate) fn is_unrendered(&self) -> bool {
        self.sync == Comparison::Unknown && self.has_current_error()
    }

    /// Returns true if Argo CD has compared the cluster with this spec, and no sync is running or will start by itself: the
    /// spec is deployed, has been tried, cannot be compared, or has no automated sync.
    pub fn is_done_with(&self, spec: &Spec) -> bool {
        let is_due = spec.is_automated() && self.sync != Comparison::Unknown && !self.is_synced(spec);
        self.is_about(spec) && !self.has_open_operation && (!is_due || self.operation_for(spec).is_some())
    }

    /// Finds a running sync that deploys something else than `spec`, which Argo CD does not stop when the spec changes. Returns
    /// its start time, and whether it has failed before and is being retried. Returns `None` until Argo CD has compared the
    /// cluster with `spec`.
    pub(crate) fn outdated_sync(&self, spec: &Spec) -> Option<(&str, bool)> {
        let operation = self.last_operation.as_ref()?;
        let is_running = operation.phase == Some(OperationPhase::Running) && self.has_open_operation;
        let is_spec_compared = self.is_about(spec) && self.sync != Comparison::Unknown;
        let deploys_another = self.operation_for(spec).is_none() && !operation.revisions.is_empty();
        (is_running && is_spec_compared && deploys_another)
            .then_some((&operation.started, operation.is_retried))
    }

    /// Returns true if pinning the Application would start a sync. Argo CD takes a pinned revision for a new source, so it syncs
    /// an automated Application that is out of sync once more.
    pub(crate) fn syncs_when_pinned(&self, spec: &Spec) -> bool {
        spec.is_automated() && self.sync == Comparison::OutOfSync
    }

    /// Returns true if Argo CD wrote this status after the Application was `created`. An older status was copied with the
    /// manifest of another Application.
    pub(crate) fn is_later_than(&self, created: Timestamp) -> bool {
        self.reconciled.is_some_and(|reconciled| reconciled >= created)
    }
}

impl Operation {
    /// Reads the state of an operation. Sources and revisions come from its result, or from its request while it has none.
    fn of(state: OperationState<'_>) -> Self {
        let request = state.operation();
        let result = state.sync_result();
        let sources = result
            .and_then(|result| SourcesFingerprint::of(result.sources()))
            .or_else(|| SourcesFingerprint::of(request.sync().sources()));
        let mut revisions = result.map(|result| cleaned(result.revisions())).unwrap_or_default();
        if revisions.is_empty() {
            revisions = cleaned(request.sync().revisions());
        }
        // Self-healing syncs only the resources that have drifted, and still counts as whole.
        let is_selective = request.sync().is_selective() && !request.is_automated();
        let has_no_retry_limit = request.retry_limit().is_some_and(i64::is_negative);
        Self {
            phase: state.phase(),
            started: state.started_at().to_owned(),
            finished: state.finished_at(),
            sources: sources.map(|sources| sources.digest),
            revisions,
            is_whole: !is_selective && !request.sync().is_dry_run(),
            is_retried: state.retry_count() > 0,
            fails_for_ever: state.retry_count() >= DEFAULT_RETRIES && has_no_retry_limit,
            message: line(state.message()),
        }
    }

    fn has_failed(&self) -> bool {
        self.phase.as_ref().is_some_and(OperationPhase::has_failed)
    }

    fn has_ended(&self) -> bool {
        self.phase.as_ref().is_some_and(OperationPhase::has_ended)
    }

    fn has_deployed_everything(&self) -> bool {
        self.phase == Some(OperationPhase::Succeeded) && self.is_whole
    }
}

fn cleaned(revisions: argocd::Revisions<'_>) -> Vec<String> {
    revisions.iter().map(line).collect()
}

/// Returns the innermost cause in an error message of Argo CD, without the descriptions of the gRPC calls before it.
fn cause(message: &str) -> &str {
    message.rsplit_once(" desc = ").map_or(message, |(_, cause)| cause)
}

/// Makes text from a cluster or a user fit for one line of a terminal: hides the credentials of URLs, replaces control
/// characters by spaces, and shortens it.
pub(crate) fn line(text: &str) -> String {
    without_credentials(text)
        .chars()
        .map(|c| if is_treacherous(c) { ' ' } else { c })
        .take(MAX_MESSAGE)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::Readiness::{Degraded, NeedsSync, Pending, Ready, SyncFailed, Unhealthy, Unrendered};
    use super::*;
    use crate::sync::operations::fail_operation;
    use crate::sync::ownership::Decision;

    const OLD: &str = "1111111111111111111111111111111111111111";
    const NEW: &str = "2222222222222222222222222222222222222222";

    fn source(target: &str) -> Value {
        json!({"repoURL": "https://git.example.com/shop", "path": "web", "targetRevision": target})
    }

    fn spec(target: &str) -> Spec {
        Spec::of(&json!({"source": source(target), "syncPolicy": {"automated": {}}}))
    }

    /// Compared to `NEW`. The last operation ran with the name of the branch.
    fn application(sync: &str, health: &str, phase: &str, synced: &str) -> Object {
        let status = json!({
            "sync": {"status": sync, "revision": NEW, "comparedTo": {"source": source(NEW)}},
            "health": {"status": health}, "reconciledAt": "2026-01-01T00:00:10Z",
            "operationState": {
                "phase": phase, "message": "hook\nfailed", "startedAt": "t0", "finishedAt": "2026-01-01T00:00:09Z",
                "syncResult": {"revision": synced, "source": source("main")},
            },
            "history": [{"revision": OLD, "source": source("main")}],
        });
        serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap()
    }

    fn readiness(application: &Object) -> Readiness {
        Status::of(application).assess(&spec(NEW), None).readiness
    }

    #[test]
    fn status_counts_only_for_the_spec_it_deployed() {
        for (sync, health, phase, synced, expected) in [
            ("Synced", "Healthy", "Succeeded", NEW, Ready),
            ("Synced", "Healthy", "Succeeded", OLD, Ready),
            ("OutOfSync", "Healthy", "Succeeded", NEW, Ready),
            ("Synced", "Degraded", "Succeeded", NEW, Degraded),
            ("Synced", "Healthy", "Failed", NEW, SyncFailed),
            ("OutOfSync", "Healthy", "Error", NEW, SyncFailed),
            ("Unknown", "Healthy", "Succeeded", OLD, Unrendered),
            ("Synced", "Progressing", "Succeeded", NEW, Unhealthy),
            ("Synced", "Suspended", "Succeeded", NEW, Pending),
            ("OutOfSync", "Healthy", "Succeeded", OLD, Pending),
            ("OutOfSync", "Degraded", "Failed", OLD, Pending),
            ("Synced", "Healthy", "Failed", OLD, NeedsSync),
        ] {
            let application = application(sync, health, phase, synced);
            assert_eq!(readiness(&application), expected, "{sync}, {health}, {phase} at {synced}");
            assert_eq!(Status::of(&application).assess(&spec(OLD), None).readiness, Pending);
        }
    }

    #[test]
    fn agents_refusal_is_no_failure_and_hides_none() {
        for (sync, phase, requested, expected) in [
            ("Synced", "Succeeded", OLD, Ready),
            ("Synced", "Succeeded", NEW, Ready),
            ("OutOfSync", "Succeeded", NEW, Pending),
            ("Synced", "Failed", OLD, NeedsSync),
            ("Synced", "Failed", NEW, SyncFailed),
        ] {
            let mut application = application(sync, "Healthy", phase, NEW);
            let request = json!({"sync": {"revision": requested}});
            for id in ["first", "second"] {
                let decision =
                    fail_operation(&application, &request, Some(id), "late", Timestamp::UNIX_EPOCH);
                let Decision::Replace(refused) = decision else { panic!("the {id} refusal is not written") };
                application = *refused;
                assert_eq!(readiness(&application), expected, "{sync}, {phase}, {id} refusal of {requested}");
            }
        }
    }

    #[test]
    fn health_from_before_the_end_of_the_sync_waits() {
        // The sync has ended in second 9.
        for (sync, compared_in, expected) in [
            ("OutOfSync", "08", (Pending, false)),
            ("OutOfSync", "09", (Pending, true)),
            ("OutOfSync", "10", (Ready, false)),
            ("Synced", "09", (Ready, false)),
        ] {
            let mut application = application(sync, "Healthy", "Succeeded", NEW);
            let compared_at = format!("2026-01-01T00:00:{compared_in}Z");
            application.edit_status(|status| status["reconciledAt"] = json!(compared_at));
            let assessment = Status::of(&application).assess(&spec(NEW), None);
            assert_eq!(
                (assessment.readiness, assessment.needs_comparison),
                expected,
                "{sync} in {compared_in}"
            );
        }
        let mut open = application("Synced", "Healthy", "Succeeded", NEW);
        open.set_field("operation", Some(json!({"sync": {}})));
        assert_eq!(readiness(&open), Pending);
    }

    #[test]
    fn sync_that_waits_for_its_pods_is_unhealthy() {
        for (health, synced, expected) in
            [("Progressing", NEW, Unhealthy), ("Progressing", OLD, Pending), ("Missing", NEW, Pending)]
        {
            let mut application = application("Synced", health, "Running", synced);
            application.set_field("operation", Some(json!({"sync": {}})));
            assert_eq!(readiness(&application), expected, "{health} at {synced}");
        }
    }

    #[test]
    fn dry_run_and_selective_sync_deploy_nothing() {
        let some = json!({"resources": [{"kind": "ConfigMap", "name": "web"}]});
        for (asked, expected) in [
            (json!({"sync": {"dryRun": true}}), Pending),
            (json!({"sync": some}), Pending),
            (json!({"sync": some, "initiatedBy": {"automated": true}}), Ready),
        ] {
            let mut application = application("OutOfSync", "Healthy", "Succeeded", NEW);
            application.edit_status(|status| status["operationState"]["operation"] = asked.clone());
            assert_eq!(readiness(&application), expected, "{asked}");
        }
    }

    #[test]
    fn sync_that_is_retried_without_a_limit_fails() {
        for (limit, retries, synced, expected) in
            [(-1, 4, NEW, Pending), (-1, 5, NEW, SyncFailed), (-1, 5, OLD, Pending), (10, 5, NEW, Pending)]
        {
            let mut application = application("OutOfSync", "Healthy", "Running", synced);
            application.set_field("operation", Some(json!({"sync": {}})));
            application.edit_status(|status| {
                status["operationState"]["operation"] = json!({"retry": {"limit": limit}});
                status["operationState"]["retryCount"] = json!(retries);
            });
            assert_eq!(readiness(&application), expected, "{retries} of {limit} at {synced}");
        }
    }

    #[test]
    fn resource_that_may_not_be_pruned_is_no_obstacle() {
        let mut application = application("OutOfSync", "Healthy", "Succeeded", OLD);
        let resources = json!([{"status": "Synced"}, {"status": "OutOfSync", "requiresPruning": true}]);
        application.edit_status(|status| status["resources"] = resources);
        let assessment = Status::of(&application).assess(&spec(NEW), None);
        assert_eq!((assessment.readiness, assessment.is_synced), (Ready, true));
    }

    #[test]
    fn overruled_failure_asks_for_another_sync() {
        let status = Status::of(&application("OutOfSync", "Healthy", "Failed", NEW));
        assert_eq!(status.assess(&spec(NEW), Some("earlier")).reason, "hook failed");
        assert_eq!(status.assess(&spec(NEW), status.failure()).readiness, NeedsSync);
    }

    #[test]
    fn deployed_revision_is_the_synced_one_or_the_last() {
        let deployed =
            |sync| deployments::deployed(&application(sync, "Healthy", "Succeeded", NEW), &spec("main"));
        assert_eq!(
            ["Synced", "OutOfSync", "Unknown"].map(deployed),
            [NEW, OLD, OLD].map(|it| Some(spec(it)))
        );
        assert_eq!(deployments::deployed(&Object::default(), &spec("main")), None);
    }

    #[test]
    fn messages_lose_passwords_and_control_characters() {
        let message = "a@b: https://bob:s3cret@git.example.com/x\n\u{202e}ssh://git@host failed";
        assert_eq!(line(message), "a@b: https://***@git.example.com/x  ssh://git@host failed");
    }
}
