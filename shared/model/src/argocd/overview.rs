//! The parts of an Application's status that lists of Applications show and search.

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::deployed::{Deployed, FailedSync, LastComparison, LastOperation, OperationTimes, SyncRecord};
use super::diagnosis::{Diagnosis, obstacles};
use super::overlay::{Outage, split_status};
use super::reason::reason_in_status;
use super::states::{HealthStatus, SyncStatus};
use super::status::Condition;
use super::view::{list, text, texts, time};
use super::{CHILD_WARNING, STALE_WARNING};
use crate::packed_json::PackedJson;

/// An Application that has not become `Healthy` within this time has a problem. Kubernetes gives a Deployment as long by default,
/// but a StatefulSet or DaemonSet in a crash loop stays `Progressing` for ever (`getAppsv1StatefulSetHealth`, Argo CD 3.4 to 3.6).
pub(super) const PROGRESS_DEADLINE: SignedDuration = SignedDuration::from_mins(10);

/// A summary of a status, which is read in one pass and stays in memory beside it. A search of 20,000 Applications would take
/// seconds if it decompressed each status for each field.
#[derive(Debug, Default)]
pub struct Overview {
    /// The sync status that users see. Like the health and the conditions, it includes the principal's overlay.
    pub sync: Option<SyncStatus>,
    /// The sync status that the cluster has last reported.
    pub reported_sync: Option<SyncStatus>,
    pub health: Option<HealthStatus>,
    /// When the health has last changed.
    pub health_since: Option<Timestamp>,
    /// The revision of each source in the last comparison. During an outage of the cluster, these are the last known ones.
    pub revisions: Vec<String>,
    /// Why the Application is not `Healthy`, if the status says that.
    pub reason: Option<String>,
    /// True if the Application is not `Healthy`, and only its resource tree has the health of its resources.
    pub has_reason_in_tree: bool,
    /// The images of the Application's pods.
    pub images: Vec<String>,
    pub deployed: Option<Deployed>,
    /// The `targetRevision` of each source in the last successful sync. A tag is missing from `deployed`, which has its hash.
    pub deployed_targets: Vec<String>,
    pub failed_sync: Option<FailedSync>,
    /// The resource or hook at which the last sync has failed, unless the message of `failed_sync` has its message.
    pub failed_step: Option<String>,
    /// The message of the source hydrator, if its last run has failed. Argo CD keeps it after the hydrator has left the spec.
    pub(super) failed_hydration: Option<String>,
    /// The message of a sync that is still running.
    pub progress: Option<String>,
    /// The last operation that users see, even if it says nothing about the present state.
    pub last_operation: OperationTimes,
    conditions: Value,
    outage: Option<Box<Outage>>,
    /// What keeps changes from the cluster, by the conditions of Tiphys.
    pub(super) obstacles: Vec<Diagnosis>,
}

/// The fields of a status from which an overview is made. Serde skips the others without building them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Fields<'a> {
    #[serde(borrow)]
    sync: Option<LastComparison<'a>>,
    health: Value,
    conditions: Value,
    summary: Value,
    resource_health_source: Value,
    #[serde(borrow)]
    resources: Option<&'a RawValue>,
    #[serde(borrow)]
    history: Option<Vec<SyncRecord<'a>>>,
    #[serde(borrow)]
    operation_state: Option<LastOperation<'a>>,
    source_hydrator: Value,
}

impl Overview {
    /// Returns true if the cluster has last reported `Synced`, so that it runs the `revisions`.
    pub fn runs_revisions(&self) -> bool {
        self.reported_sync == Some(SyncStatus::Synced)
    }

    /// Reads a stored status. The facts about the cluster come from its report alone.
    pub(super) fn read(status: &PackedJson) -> Self {
        let shown = Self::of_text(&status.text());
        let (reported, overlay) = split_status(Some(status));
        let obstacles = obstacles(&reported, &overlay);
        if overlay.unknown.is_none()
            && overlay.hold.is_none()
            && overlay.sync.is_none()
            && overlay.summary.is_none()
        {
            return Self { obstacles, ..shown };
        }
        let report = reported.0.map(|report| Self::of_text(&report.text())).unwrap_or_default();
        // A sync that has failed at the control plane has changed nothing, so it does not matter to a cluster that is in sync.
        let local_failure =
            if overlay.sync.is_some() && !report.runs_revisions() { shown.failed_sync } else { None };
        Self {
            reported_sync: report.reported_sync,
            revisions: report.revisions,
            deployed: report.deployed,
            failed_sync: local_failure.or(report.failed_sync),
            failed_step: report.failed_step,
            progress: report.progress,
            reason: if shown.health == report.health { report.reason } else { None },
            obstacles,
            outage: overlay.outage().cloned().map(Box::new),
            ..shown
        }
    }

    /// The overview is empty if the status has a form that the CRD of Applications refuses.
    fn of_text(status: &str) -> Self {
        let fields: Fields<'_> = serde_json::from_str(status).unwrap_or_default();
        let comparison = fields.sync.unwrap_or_default();
        let sync = SyncStatus::read(&comparison.status);
        let last_operation = fields.operation_state.as_ref().map(LastOperation::times).unwrap_or_default();
        let operation =
            fields.operation_state.filter(|operation| operation.is_relevant(&comparison)).unwrap_or_default();
        let failed_sync = operation.failure();
        let failed_step = operation.failed_step();
        let progress = operation.progress();
        let history = fields.history.unwrap_or_default();
        let deployed_targets = history.last().map(SyncRecord::targets).unwrap_or_default();
        let hydration = &fields.source_hydrator["currentOperation"];
        let mut overview = Self {
            failed_hydration: (hydration["phase"] == "Failed")
                .then(|| text(&hydration["message"]).to_owned()),
            reported_sync: sync.clone(),
            outage: None,
            obstacles: Vec::new(),
            sync,
            health: HealthStatus::read(&fields.health["status"]),
            health_since: time(&fields.health["lastTransitionTime"]),
            revisions: comparison.revisions(),
            reason: None,
            has_reason_in_tree: false,
            images: texts(&fields.summary["images"]).map(str::to_owned).collect(),
            deployed: Deployed::find(history, operation),
            deployed_targets,
            failed_sync,
            failed_step,
            progress,
            last_operation,
            conditions: fields.conditions,
        };

        if let Some(health) = overview.health.clone().filter(needs_reason) {
            overview.has_reason_in_tree = fields.resource_health_source == "appTree";
            let of_resources =
                fields.resources.and_then(|resources| reason_in_status(resources.get(), &health));
            // Argo CD 3.6 names the resources here, but without their messages.
            let own = Some(text(&fields.health["message"])).filter(|message| !message.is_empty());
            overview.reason = of_resources.or_else(|| own.map(str::to_owned));
        }
        overview
    }

    pub fn conditions(&self) -> impl Iterator<Item = Condition<'_>> {
        list(&self.conditions).iter().map(Condition::new)
    }

    /// Returns the first condition of this type.
    pub fn condition(&self, kind: &str) -> Option<Condition<'_>> {
        self.conditions().find(|condition| condition.kind() == kind)
    }

    /// Returns the outage for which the Application's state is unknown.
    pub fn outage(&self) -> Option<&Outage> {
        self.outage.as_deref()
    }

    /// Returns the time from which it is a problem that the Application is still not `Healthy`. Returns `None` for a health that
    /// is a problem at once, or never.
    pub fn progress_deadline(&self) -> Option<Timestamp> {
        match self.health.as_ref()? {
            HealthStatus::Healthy
            | HealthStatus::Suspended
            | HealthStatus::Degraded
            | HealthStatus::Missing => None,
            HealthStatus::Unknown if self.problem_condition().is_some() => None,
            HealthStatus::Progressing | HealthStatus::Unknown | HealthStatus::Other(_) => {
                self.health_since?.checked_add(PROGRESS_DEADLINE).ok()
            }
        }
    }

    /// Returns a word for each symptom of a problem that the status has at any time: it is out of sync, degraded or missing, has an error,
    /// stale manifests or a child with problems, or its last sync has failed.
    ///
    /// `Unknown` alone is no problem: every new Application has it, and Argo CD adds an error when it cannot find out the status.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(sync @ SyncStatus::OutOfSync) = &self.sync {
            problems.push(sync.to_string());
        }
        if let Some(health @ (HealthStatus::Degraded | HealthStatus::Missing)) = &self.health {
            problems.push(health.to_string());
        }
        if let Some(condition) = self.problem_condition() {
            problems.push(condition.kind().to_owned());
        }
        if self.failed_sync.is_some() {
            problems.push("failed sync".to_owned());
        }
        problems
    }

    /// Returns since when the Application has its health. If it is `Healthy` and has a problem, this is when that began, or `None`
    /// if Argo CD does not record it, as for `OutOfSync`.
    pub fn since(&self) -> Option<Timestamp> {
        let of_condition: Option<Timestamp> =
            self.problem_condition().and_then(|condition| condition.last_transition_time().parse().ok());
        let of_error = of_condition.or_else(|| self.failed_sync.as_ref()?.finished_at);
        if self.health == Some(HealthStatus::Healthy) && !self.problems().is_empty() {
            return of_error;
        }
        self.health_since.or(of_error)
    }

    pub(super) fn problem_condition(&self) -> Option<Condition<'_>> {
        self.conditions().find(|condition| {
            condition.is_error() || [CHILD_WARNING, STALE_WARNING].contains(&condition.kind())
        })
    }
}

/// Returns true if an Application gets this health from resources that are not healthy.
fn needs_reason(health: &HealthStatus) -> bool {
    match health {
        HealthStatus::Degraded
        | HealthStatus::Missing
        | HealthStatus::Progressing
        | HealthStatus::Suspended => true,
        HealthStatus::Healthy | HealthStatus::Unknown | HealthStatus::Other(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn overview(status: &Value) -> Overview {
        Overview::read(&PackedJson::new(status))
    }

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(60 * minute).unwrap()
    }

    #[test]
    fn since_is_the_time_of_the_health_or_of_the_error() {
        let health = |status: &str| json!({"status": status, "lastTransitionTime": at(1)});
        let error = json!([{"type": "ComparisonError", "lastTransitionTime": at(2)}]);
        let failed = json!({"phase": "Failed", "message": "no", "finishedAt": at(3)});
        for (status, expected) in [
            (json!({}), None),
            (json!({"health": health("Healthy")}), Some(1)),
            (json!({"health": health("Degraded"), "conditions": error}), Some(1)),
            (json!({"health": {"status": "Degraded"}, "conditions": error}), Some(2)),
            (json!({"health": health("Healthy"), "conditions": error}), Some(2)),
            (json!({"health": health("Healthy"), "operationState": failed}), Some(3)),
            (json!({"health": health("Healthy"), "sync": {"status": "OutOfSync"}}), None),
        ] {
            assert_eq!(overview(&status).since(), expected.map(at), "{status}");
        }
    }

    #[test]
    fn reason_is_in_the_status_or_in_the_tree() {
        let pod =
            json!([{"kind": "Pod", "name": "web", "health": {"status": "Degraded", "message": "no image"}}]);
        let named = json!({"status": "Degraded", "message": "Caused by Pod:shop/web"});
        for (status, reason, is_in_tree) in [
            (json!({"health": named, "resources": pod}), Some("Pod web: no image"), false),
            (
                json!({"health": named, "resourceHealthSource": "appTree"}),
                Some("Caused by Pod:shop/web"),
                true,
            ),
            (json!({"health": {"status": "Progressing"}, "resourceHealthSource": "appTree"}), None, true),
            (
                json!({"health": {"status": "Healthy"}, "resources": pod, "resourceHealthSource": "appTree"}),
                None,
                false,
            ),
        ] {
            let found = overview(&status);
            assert_eq!((found.reason.as_deref(), found.has_reason_in_tree), (reason, is_in_tree), "{status}");
        }
    }

    #[test]
    fn deployed_is_the_sync_that_brought_the_change() {
        let synced = |revision: &str, path: &str, user: &str| json!({"revision": revision, "source": {"path": path}, "initiatedBy": {"username": user}});
        let operation = |phase: &str, revision: &str, is_dry_run: bool| {
            let request = json!({"initiatedBy": {"username": "eve"}, "sync": {"dryRun": is_dry_run}});
            let result = json!({"revision": revision, "source": {"path": "x"}, "resources": [{}]});
            json!({"phase": phase, "operation": request, "syncResult": result})
        };
        let a = synced("a", "x", "ada");
        let b = synced("b", "x", "bob");
        // A result has the previous revision, the user, and the revisions that may run.
        for (history, operation, expected) in [
            (json!([]), Value::Null, None),
            (json!([a]), Value::Null, Some("- ada a")),
            (json!([a, b]), operation("Succeeded", "b", false), Some("a bob b")),
            (json!([a, b, synced("b", "x", "eve")]), Value::Null, Some("a bob b")),
            (json!([a, b, synced("b", "y", "eve")]), Value::Null, Some("b eve b")),
            (json!([a, b, a]), Value::Null, Some("b ada a")),
            (json!([a, b]), operation("Failed", "b", false), Some("a bob b")),
            (json!([a, b]), operation("Failed", "c", false), Some("b eve c+b")),
            (json!([a, b]), operation("Running", "c", true), Some("a bob b")),
            (json!([a, b]), operation("Error", "", false), Some("a bob b")),
            (Value::Null, operation("Succeeded", "c", false), Some("- eve c")),
        ] {
            let status = json!({"history": history, "operationState": operation});
            let found = overview(&status).deployed.map(|it| {
                let running = it.running().collect::<Vec<_>>().join("+");
                format!("{} {} {running}", it.previous.as_deref().unwrap_or("-"), it.user.as_deref().unwrap())
            });
            assert_eq!(found.as_deref(), expected, "{status}");
        }
    }

    #[test]
    fn failed_sync_is_no_problem_after_a_revert() {
        let failed = |hook_type: &str| {
            let step = json!({"kind": "Job", "name": "a", "hookType": hook_type, "hookPhase": "Failed"});
            let result = json!({"revision": "bad", "source": {"path": "x"}, "resources": [step]});
            json!({"phase": "Failed", "message": "no", "syncResult": result})
        };
        for (sync, revision, path, hook_type, is_problem) in [
            ("Synced", "revert", "x", "", false),
            ("Synced", "revert", "x", "PreSync", false),
            ("Synced", "bad", "y", "", false),
            ("Synced", "bad", "x", "PreSync", true),
            ("Synced", "unrelated", "x", "PostSync", true),
            ("OutOfSync", "unrelated", "x", "", true),
        ] {
            let comparison =
                json!({"status": sync, "revision": revision, "comparedTo": {"source": {"path": path}}});
            let status = json!({"sync": comparison, "history": [{"revision": "good"}], "operationState": failed(hook_type)});
            let found = overview(&status);
            assert_eq!(
                [found.failed_sync.is_some(), found.failed_step.is_some()],
                [is_problem; 2],
                "{status}"
            );
            assert_eq!(found.deployed.unwrap().revision, if is_problem { "bad" } else { "good" }, "{status}");
        }
    }

    #[test]
    fn failed_dry_run_is_no_problem() {
        let operation = json!({"phase": "Failed", "message": "no", "operation": {"sync": {"dryRun": true}}});
        assert!(overview(&json!({"operationState": operation})).problems().is_empty());
    }

    #[test]
    fn automated_sync_of_several_sources_has_no_user() {
        let entry =
            json!({"revisions": ["1.2.0", "a"], "deployedAt": at(1), "initiatedBy": {"automated": true}});
        let expected = json!({"revision": "1.2.0,a", "time": at(1), "automated": true, "succeeded": true});
        assert_eq!(json!(overview(&json!({"history": [entry]})).deployed), expected);
    }

    #[test]
    fn failed_step_is_named_unless_the_error_has_it() {
        let applied = json!({"kind": "Service", "name": "web", "hookPhase": "Running"});
        let refused = json!({"kind": "Pod", "name": "web", "hookPhase": "Failed", "message": "no room"});
        let hook = json!({"kind": "Job", "name": "migrate", "hookType": "PreSync", "hookPhase": "Failed", "message": "no table"});
        for (phase, step, expected) in [
            ("Failed", &hook, Some("sync failed at PreSync hook Job migrate: no table")),
            ("Running", &refused, Some("sync failed at Pod web: no room")),
            ("Failed", &refused, None),
            ("Running", &applied, None),
            ("Succeeded", &hook, None),
        ] {
            let operation = json!({"phase": phase, "message": "reason: no room", "syncResult": {"resources": [applied, step]}});
            let found = overview(&json!({"operationState": operation}));
            assert_eq!(found.failed_step.as_deref(), expected, "{phase} {step}");
        }
    }
}
