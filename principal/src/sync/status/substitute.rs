//! The reports that the principal makes in the place of a cluster that sends none: for an Application without an agent, and for
//! one that its agent cannot apply. Pure.
//!
//! They are no overlay, because they have no report beneath them that could become true again. The next report replaces them.

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{Reported, compose, split};
use tiphys_model::argocd::{
    self, AGENT_ERROR, Application, Condition, HealthStatus, INVALID_SPEC, SyncStatus, diagnosis, field,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::finalizers;
use tiphys_rules::sync::ownership::Decision;

use super::apply::replace_if_changed;

/// Returns true if an agent has reported a status, so that the Application may have a workload.
fn has_status(application: &Object) -> bool {
    // This parses only one small part, and the view would parse all of `sync`.
    application.parse_status(&[field::SYNC, field::COMPARED_TO]).is_some()
}

/// Returns true if the Application's status says that its destination is invalid, and no agent has reported one since.
pub(crate) fn is_marked(application: &Object) -> bool {
    !has_status(application) && invalid_spec(application).is_some()
}

fn invalid_spec(application: &Object) -> Option<Condition<'_>> {
    Application::of(application).condition(INVALID_SPEC)
}

/// Returns the write that shows an Application's health and sync status as unknown. History and last operation stay.
///
/// `why` is the reason if the destination is invalid, and becomes the only condition.
pub(crate) fn without_agent(existing: &Object, why: Option<&str>, now: Timestamp) -> Decision {
    let mut next = existing.clone();
    // An unchanged condition keeps its time.
    let condition = why.map(|why| match invalid_spec(existing) {
        Some(known) if known.message() == why => known.json().clone(),
        _ => argocd::condition(INVALID_SPEC, why, now),
    });
    next.edit_status(|status| {
        argocd::replace_conditions(status, |_| true, condition);
        status[field::SYNC] = json!({"status": SyncStatus::Unknown});
        set_health(status, &HealthStatus::Unknown, now);
    });
    replace_if_changed(existing, next)
}

/// Replaces the health, and notes the time of that change as Argo CD does.
fn set_health(status: &mut Value, health: &HealthStatus, now: Timestamp) {
    let former = &status[field::HEALTH];
    let known = former["lastTransitionTime"].as_str();
    let since = match known {
        Some(since) if former["status"] == health.as_str() => since.to_owned(),
        Some(_) | None => argocd::time_text(now),
    };
    status[field::HEALTH] = json!({"status": health, "lastTransitionTime": since});
}

/// Returns the write that ends an Application's deletion by removing Argo CD's finalizers. Returns `None` if it is not being
/// deleted, or still has a status from an agent.
pub(crate) fn end_deletion(existing: &Object) -> Option<Decision> {
    if !existing.is_deleting() || has_status(existing) {
        return None;
    }
    let mut next = existing.clone();
    finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    Some(replace_if_changed(existing, next))
}

/// Returns the write that shows an Application as degraded, with a condition that has the agent's error `message`.
pub(crate) fn with_failure(existing: Option<&Object>, message: &str, now: Timestamp) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    let (reported, mut overlay) = split(existing);
    // The agent is back, but without a copy it sends no report that would end these.
    let was_unknown = overlay.unknown.take().is_some();
    let owed_refresh = overlay.owed_refresh.take();
    let is_shown =
        Application::of(existing).condition(AGENT_ERROR).is_some_and(|shown| shown.message() == message);
    if is_shown && !was_unknown && owed_refresh.is_none() {
        return Decision::Nothing;
    }
    let mut next = reported.on(existing);
    next.edit_status(|status| {
        let failure = argocd::condition(AGENT_ERROR, message, now);
        argocd::replace_conditions(status, |condition| condition.kind() == AGENT_ERROR, Some(failure));
        set_health(status, &HealthStatus::Degraded, now);
        if was_unknown && status[field::SYNC].is_object() {
            status[field::SYNC]["status"] = json!(SyncStatus::Unknown);
        }
    });
    let reported = Reported(next.status);
    overlay.summary = diagnosis::summary(&reported, &overlay);
    next.status = compose(&reported, &overlay);
    replace_if_changed(existing, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn application(deleting: bool) -> Object {
        let mut value = json!({
            "metadata": {"name": "a", "namespace": "team", "uid": "u", "finalizers": ["resources-finalizer.argocd.argoproj.io", "x/y"]},
            "spec": {"destination": {"name": "egde"}},
            "status": {"sync": {"status": "Synced", "comparedTo": {}}, "health": {"status": "Healthy"}, "history": [{"id": 3}]},
        });
        if deleting {
            value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(value).unwrap()
    }

    fn replaced(decision: Decision) -> Object {
        match decision {
            Decision::Replace(object) => *object,
            other => panic!("expected a replacement, got {other:?}"),
        }
    }

    #[test]
    fn invalid_destination_gets_one_condition() {
        let shown = replaced(without_agent(&application(false), Some("no cluster"), Timestamp::UNIX_EPOCH));
        let status = json!({
            "sync": {"status": "Unknown"}, "health": {"status": "Unknown", "lastTransitionTime": "1970-01-01T00:00:00Z"}, "history": [{"id": 3}],
            "conditions": [{"type": "InvalidSpecError", "message": "no cluster", "lastTransitionTime": "1970-01-01T00:00:00Z"}],
        });
        assert_eq!(shown.field("status"), Some(&status));
        assert_eq!(without_agent(&shown, Some("no cluster"), Timestamp::MAX), Decision::Nothing);
    }

    #[test]
    fn deletion_without_destination_ends() {
        let shown = replaced(without_agent(&application(true), Some("no cluster"), Timestamp::UNIX_EPOCH));
        assert_eq!(shown.metadata.finalizers.as_ref().map(Vec::len), Some(2));
        assert_eq!(end_deletion(&application(true)), None);
        let ended = replaced(end_deletion(&shown).unwrap());
        assert_eq!(ended.metadata.finalizers, Some(vec!["x/y".to_owned()]));
    }

    #[test]
    fn moved_application_keeps_only_its_history() {
        let moved = replaced(without_agent(&application(false), None, Timestamp::UNIX_EPOCH));
        let status = json!({"sync": {"status": "Unknown"}, "health": {"status": "Unknown", "lastTransitionTime": "1970-01-01T00:00:00Z"}, "history": [{"id": 3}]});
        assert_eq!(moved.field("status"), Some(&status));
    }

    #[test]
    fn repeated_failure_is_one_condition() {
        let next = replaced(with_failure(Some(&application(false)), "no", Timestamp::UNIX_EPOCH));
        assert_eq!(Application::of(&next).health_status(), Some(HealthStatus::Degraded));
        assert_eq!(with_failure(Some(&next), "no", Timestamp::MAX), Decision::Nothing);
        let again = replaced(with_failure(Some(&next), "still no", Timestamp::MAX));
        let errors = Application::of(&again).conditions().filter(|it| it.kind() == AGENT_ERROR);
        assert!(errors.map(Condition::message).eq(["still no"]));
    }
}
