//! Writes the status of a `ProgressiveRollout`. The status only informs users: no decision reads it, and a standby does
//! not copy it.

use jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use serde::Serialize;
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_kube::event_recorder::Event;
use tiphys_model::argocd::condition;
use tiphys_model::causes::outline;
use tiphys_model::text::{counted, joined};
use tiphys_rules::rollouts::report::{Report, Stage};

use super::objects::ProgressiveRollout;
use super::writer::Writer;

/// The most clusters that the condition `Degraded` names.
const MAX_NAMED: usize = 10;

/// The status of a `ProgressiveRollout`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RolloutStatus<'a> {
    observed_generation: i64,
    state: Stage,
    /// The conditions `Ready`, `Accepted` and `Degraded`, in this order.
    conditions: [Value; 3],
    #[serde(skip_serializing_if = "Option::is_none")]
    change: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    wave: Option<&'a str>,
}

/// The parts of a condition that follow from a rollout's report.
struct RolloutCondition<'a> {
    kind: &'static str,
    status: &'static str,
    reason: &'a str,
    message: String,
}

impl Writer<'_> {
    /// Patches the rollout's status if it differs from the report. If the rollout has a new problem, this also logs a
    /// warning and records an Event.
    pub(super) async fn write_conditions(&mut self, report: &Report) {
        let Some(object) = self.rollouts.objects.lock().get(&report.name).cloned() else { return };
        let status = status(&object, report, clock::now());
        if status == object.status || !self.may_try(&report.name) {
            return;
        }

        let mut patch =
            json!({"metadata": {"resourceVersion": object.metadata.resource_version}, "status": status});
        for field in ["change", "wave"] {
            // A field that the new status lacks reads as `null`, which makes the merge patch remove it.
            patch["status"][field] = status[field].clone();
        }
        let params = PatchParams::default();
        let outcome = self.rollouts.rollouts.patch_status(&report.name, &params, &Patch::Merge(patch)).await;
        let is_written = self.record_outcome(&report.name, outcome).is_some();

        if is_written
            && let Some(problem) = &report.problem
            && ready_message(&status) != ready_message(&object.status)
        {
            tracing::warn!(rollout = report.name, problem = problem.message, "a rollout is not ready");
            let note = format!("{}; see the condition Ready", outline(&problem.message));
            self.rollouts.record_event(&report.name, Event::warning("NotReady", "Roll", &note));
        }
    }
}

/// Returns the message of the condition `Ready`, which is the first one in a rollout's status.
fn ready_message(status: &Value) -> &Value {
    &status["conditions"][0]["message"]
}

/// Returns the status that the rollout should have according to its report.
fn status(object: &ProgressiveRollout, report: &Report, now: Timestamp) -> Value {
    let change = report.change.as_ref();
    json!(RolloutStatus {
        observed_generation: object.metadata.generation.unwrap_or_default(),
        state: report.state,
        conditions: [
            ready_condition(report).to_json(object, now),
            accepted_condition(report).to_json(object, now),
            degraded_condition(report).to_json(object, now),
        ],
        change: change.map(|change| change.number),
        wave: change.and_then(|change| change.wave.as_deref()),
    })
}

/// Returns the condition `Ready`, which is false while a problem keeps the rollout from taking steps.
fn ready_condition(report: &Report) -> RolloutCondition<'_> {
    let kind = "Ready";
    match &report.problem {
        None => {
            RolloutCondition { kind, status: "True", reason: "Ready", message: report.warnings.join("; ") }
        }
        Some(problem) => RolloutCondition {
            kind,
            status: "False",
            reason: &problem.reason,
            message: problem.message.clone(),
        },
    }
}

/// Returns the condition `Accepted`, which tells the verdict on the rollout's last change.
fn accepted_condition(report: &Report) -> RolloutCondition<'static> {
    let change = report.change.as_ref();
    let subject =
        change.map(|change| format!("change {}: {}", change.number, change.summary)).unwrap_or_default();
    let why_rejected = change.and_then(|change| change.reason.as_deref()).unwrap_or_default();
    let (status, reason, message) = match report.state {
        Stage::Pending => ("Unknown", "Pending", String::new()),
        Stage::Released => ("Unknown", "Released", String::new()),
        Stage::Idle => ("True", "NoChange", String::new()),
        Stage::Progressing => ("Unknown", "Progressing", subject),
        // The number of latecomers is left out, because each of them would cause a write.
        Stage::Accepted if report.accepted.late > 0 => {
            ("True", "Accepted", format!("{subject}: some clusters have yet to get it"))
        }
        Stage::Accepted => ("True", "Accepted", subject),
        Stage::Rejected => ("False", "Rejected", format!("{subject}: {why_rejected}")),
        Stage::RolledBack => ("False", "RolledBack", format!("{subject}: {why_rejected}")),
    };
    RolloutCondition { kind: "Accepted", status, reason, message }
}

/// Returns the condition `Degraded`, which names the clusters on which the accepted change is broken. Their reasons are left out,
/// because those can change every second.
fn degraded_condition(report: &Report) -> RolloutCondition<'static> {
    let kind = "Degraded";
    let broken = &report.accepted.broken;
    if broken.is_empty() {
        return RolloutCondition { kind, status: "False", reason: "NoBrokenCluster", message: String::new() };
    }
    let names = joined(broken.iter().take(MAX_NAMED).map(|cluster| cluster.agent.to_string()), "");
    let others = if broken.len() > MAX_NAMED { " and others" } else { "" };
    let clusters = counted(broken.len(), "cluster");
    let message =
        format!("change {} is accepted, but broken on {clusters}: {names}{others}", report.accepted.change);
    RolloutCondition { kind, status: "True", reason: "BrokenClusters", message }
}

impl RolloutCondition<'_> {
    /// Returns the condition as it is stored. It keeps the transition time that `object` has for it, unless its status
    /// changes.
    fn to_json(&self, object: &ProgressiveRollout, now: Timestamp) -> Value {
        let mut next = condition(self.kind, &self.message, now);
        next["status"] = json!(self.status);
        next["reason"] = json!(self.reason);
        next["observedGeneration"] = json!(object.metadata.generation.unwrap_or_default());

        let mut stored = object.status["conditions"].as_array().into_iter().flatten();
        if let Some(same) = stored.find(|old| old["type"] == self.kind && old["status"] == self.status) {
            next["lastTransitionTime"] = same["lastTransitionTime"].clone();
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(late: usize, broken: &Value) -> Report {
        serde_json::from_value(json!({
            "name": "shop", "state": "accepted", "applications": 6, "unselected": 0, "waves": [],
            "change": {"number": 2, "summary": "1.1 → 1.2", "since": "1970-01-01T00:00:00Z", "strength": 0},
            "accepted": {
                "change": 2, "revisions": [], "healthy": 2, "pending": 0, "late": late, "earlier": [], "broken": broken,
            },
        }))
        .unwrap()
    }

    #[test]
    fn accepted_change_with_a_broken_cluster_is_degraded() {
        assert_eq!(degraded_condition(&accepted(0, &json!([]))).status, "False");
        let report = accepted(0, &json!([{"agent": "edge-2", "reason": "Degraded; counts in 12s"}]));
        let degraded = degraded_condition(&report);
        assert_eq!(degraded.status, "True");
        assert_eq!(degraded.message, "change 2 is accepted, but broken on 1 cluster: edge-2");
        assert_eq!(accepted_condition(&report).status, "True");
    }

    #[test]
    fn accepted_change_with_latecomers_says_so() {
        let message = |late| accepted_condition(&accepted(late, &json!([]))).message;
        assert_eq!(message(0), "change 2: 1.1 → 1.2");
        assert_eq!(message(3), "change 2: 1.1 → 1.2: some clusters have yet to get it");
    }
}
