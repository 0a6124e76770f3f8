//! The status of a `ProgressiveRollout`. It is only shown: a standby does not copy it.

use jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_core::model::argocd::condition;
use tiphys_core::process::clock;
use tiphys_kube::event_recorder::Event;
use tiphys_rollouts::report::{Report, Stage};

use super::objects::ProgressiveRollout;
use super::writer::Writer;

impl Writer<'_> {
    pub(super) async fn write_conditions(&mut self, report: &Report) {
        let Some(object) = self.rollouts.objects.lock().get(&report.name).cloned() else { return };
        let status = status(&object, report, clock::now());
        if status == object.status || !self.may_try(&report.name) {
            return;
        }
        let mut patch =
            json!({"metadata": {"resourceVersion": object.metadata.resource_version}, "status": status});
        for field in ["change", "wave"] {
            // A merge patch removes a field by `null`.
            patch["status"][field] = status[field].clone();
        }
        let params = PatchParams::default();
        let written = self.rollouts.rollouts.patch_status(&report.name, &params, &Patch::Merge(patch)).await;
        let is_news = status["conditions"][0]["message"] != object.status["conditions"][0]["message"];
        if let (Some(_), Some(problem), true) = (self.note(&report.name, written), &report.problem, is_news) {
            tracing::warn!(rollout = report.name, problem = problem.message, "a rollout is not ready");
            self.rollouts.record_event(&report.name, Event::warning("NotReady", "Roll", &problem.message));
        }
    }
}

fn status(object: &ProgressiveRollout, report: &Report, now: Timestamp) -> Value {
    let change = report.change.as_ref();
    let subject = change.map(|it| format!("change {}: {}", it.number, it.summary)).unwrap_or_default();
    let rejection =
        || format!("{subject}: {}", change.and_then(|it| it.reason.as_deref()).unwrap_or_default());
    let ready = match &report.problem {
        None => ("Ready", "True", "Ready", String::new()),
        Some(problem) => ("Ready", "False", problem.reason.as_str(), problem.message.clone()),
    };
    let accepted = match report.state {
        Stage::Pending => ("Accepted", "Unknown", "Pending", String::new()),
        Stage::Released => ("Accepted", "Unknown", "Released", String::new()),
        Stage::Idle => ("Accepted", "True", "NoChange", String::new()),
        Stage::Progressing => ("Accepted", "Unknown", "Progressing", subject.clone()),
        Stage::Accepted => ("Accepted", "True", "Accepted", subject.clone()),
        Stage::Rejected => ("Accepted", "False", "Rejected", rejection()),
        Stage::RolledBack => ("Accepted", "False", "RolledBack", rejection()),
    };
    let generation = object.metadata.generation.unwrap_or_default();
    let conditions = [ready, accepted].map(|(kind, status, reason, message)| {
        let mut next = condition(kind, &message, now);
        (next["status"], next["reason"], next["observedGeneration"]) =
            (json!(status), json!(reason), json!(generation));
        let mut known = object.status["conditions"].as_array().into_iter().flatten();
        if let Some(known) = known.find(|it| it["type"] == kind && it["status"] == status) {
            next["lastTransitionTime"] = known["lastTransitionTime"].clone();
        }
        next
    });
    let mut status =
        json!({"observedGeneration": generation, "state": report.state, "conditions": conditions});
    if let Some(change) = change {
        status["change"] = json!(change.number);
        change.wave.iter().for_each(|wave| status["wave"] = json!(wave));
    }
    status
}
