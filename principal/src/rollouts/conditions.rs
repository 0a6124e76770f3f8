//! Writes the status of a `ProgressiveRollout`. The status only informs users: no decision reads it, and a standby does
//! not copy it.

use jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use serde::Serialize;
use serde_json::{Value, json};
use tiphys_core::model::argocd::condition;
use tiphys_core::process::clock;
use tiphys_kube::event_recorder::Event;
use tiphys_rollouts::report::{Report, Stage};

use super::objects::ProgressiveRollout;
use super::writer::Writer;

/// The status of a `ProgressiveRollout`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RolloutStatus<'a> {
    observed_generation: i64,
    state: Stage,
    /// The conditions `Ready` and `Accepted`, in this order.
    conditions: [Value; 2],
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
            self.rollouts.record_event(&report.name, Event::warning("NotReady", "Roll", &problem.message));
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
            accepted_condition(report).to_json(object, now)
        ],
        change: change.map(|change| change.number),
        wave: change.and_then(|change| change.wave.as_deref()),
    })
}

/// Returns the condition `Ready`, which is false while a problem keeps the rollout from taking steps.
fn ready_condition(report: &Report) -> RolloutCondition<'_> {
    let kind = "Ready";
    match &report.problem {
        None => RolloutCondition { kind, status: "True", reason: "Ready", message: String::new() },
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
        Stage::Accepted => ("True", "Accepted", subject),
        Stage::Rejected => ("False", "Rejected", format!("{subject}: {why_rejected}")),
        Stage::RolledBack => ("False", "RolledBack", format!("{subject}: {why_rejected}")),
    };
    RolloutCondition { kind: "Accepted", status, reason, message }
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
