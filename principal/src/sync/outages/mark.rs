//! The status of an Application whose cluster cannot be reached. Pure.
//!
//! It has no revision, because that alone makes a progressive sync wait. Resources, history and the last operation stay as the
//! cluster reported them.

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_core::model::Object;
use tiphys_core::model::argocd::{self, annotation};

use crate::sync::inbound::status::{REFRESH_PENDING, UNREACHABLE, is_mark};

/// The conditions that a principal has written into an Application.
#[derive(Debug)]
pub(super) struct Mark(Vec<Value>);

impl Mark {
    pub(super) fn of(application: &Object) -> Option<Self> {
        let Value::Array(mut conditions) = application.parse_status(&["conditions"])? else { return None };
        conditions.retain(is_mark);
        (!conditions.is_empty()).then_some(Self(conditions))
    }

    /// Value of the annotation for the refresh that the cluster has yet to do.
    pub(super) fn refresh(&self) -> Option<&'static str> {
        let pending = self.0.iter().find(|it| it["type"] == REFRESH_PENDING)?;
        Some(if pending["message"] == refresh_message("hard") { "hard" } else { "normal" })
    }

    /// Puts the mark of `shown` on a status from the cluster.
    pub(super) fn put_on(self, incoming: &mut Object, shown: &Object) {
        set_unknown(incoming, shown.parse_status(&["health"]).unwrap_or_default());
        self.0.into_iter().for_each(|condition| argocd::add_condition(incoming, condition));
    }
}

/// Marks an Application, and answers its refresh. A marked one keeps its cause and its last known state.
pub(super) fn mark(existing: &Object, cause: &str, now: Timestamp) -> Object {
    let (mut next, known) = (existing.clone(), Mark::of(existing));
    if known.is_none() {
        let condition = argocd::condition(UNREACHABLE, &format!("{cause}{}", last_known(existing)), now);
        set_unknown(
            &mut next,
            json!({"status": "Unknown", "lastTransitionTime": condition["lastTransitionTime"]}),
        );
        argocd::add_condition(&mut next, condition);
    }
    let requested = next.metadata.annotations.as_mut().and_then(|all| all.remove(annotation::REFRESH));
    let pending = known.as_ref().and_then(Mark::refresh);
    let refresh = match (requested.as_deref(), pending) {
        (Some("hard"), None | Some("normal")) => "hard",
        (Some(_), None) => "normal",
        (None, None) if known.is_none() && may_gate_a_rollout(existing) => "normal",
        (None, _) | (_, Some(_)) => return next,
    };
    next.edit_status(|status| {
        if let Some(conditions) = status["conditions"].as_array_mut() {
            conditions.retain(|it| it["type"] != REFRESH_PENDING);
            conditions.push(argocd::condition(REFRESH_PENDING, &refresh_message(refresh), now));
        }
    });
    next
}

/// A progressive sync would take the status from before the outage for the newest commit's. It turns automated sync off.
fn may_gate_a_rollout(application: &Object) -> bool {
    application.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "ApplicationSet")
        && argocd::automated_sync(application).is_none()
}

fn refresh_message(refresh: &str) -> String {
    format!("the state stays unknown until the cluster is back and has done a {refresh} refresh")
}

fn set_unknown(application: &mut Object, health: Value) {
    application.edit_status(|status| {
        let compared_to = status["sync"].get("comparedTo").cloned();
        status["sync"] = json!({"status": "Unknown"});
        if let Some(compared_to) = compared_to {
            status["sync"]["comparedTo"] = compared_to;
        }
        status["health"] = health;
    });
}

fn last_known(application: &Object) -> String {
    let [sync, health] = ["sync", "health"].map(|part| application.parse_status(&[part]).unwrap_or_default());
    let revisions = sync["revisions"].as_array().into_iter().flatten().chain([&sync["revision"]]);
    let revisions: Vec<&str> = revisions.filter_map(Value::as_str).filter(|it| !it.is_empty()).collect();
    let states: Vec<&str> = [&sync, &health].iter().filter_map(|it| it["status"].as_str()).collect();
    match (states.join(", "), revisions.join(", ")) {
        (states, _) if states.is_empty() => states,
        (states, revisions) if revisions.is_empty() => format!("; last known state: {states}"),
        (states, revisions) => format!("; last known state: {states} at revision {revisions}"),
    }
}

#[cfg(test)]
mod tests {
    use tiphys_core::model::object::ObjectExt as _;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn application(status: &Value) -> Object {
        serde_json::from_value(json!({"metadata": {"name": "a"}, "status": status})).unwrap()
    }

    fn message(application: &Object) -> Value {
        application.parse_status(&["conditions"]).unwrap()[0]["message"].clone()
    }

    #[test]
    fn marked_application_has_no_revision() {
        let sync = json!({"status": "Synced", "revisions": ["a1", "b2"], "comparedTo": {"destination": {}}});
        let before = application(&json!({"sync": sync, "health": {"status": "Healthy"}, "resources": [1]}));
        let marked = mark(&before, "off", NOW);
        let status = marked.parse_status(&[]).unwrap();
        assert_eq!(status["sync"], json!({"status": "Unknown", "comparedTo": {"destination": {}}}));
        assert_eq!((&status["health"]["status"], &status["resources"]), (&json!("Unknown"), &json!([1])));
        assert_eq!(message(&marked), "off; last known state: Synced, Healthy at revision a1, b2");
        assert_eq!(mark(&marked, "another cause", Timestamp::MAX), marked);
        assert_eq!(message(&mark(&application(&Value::Null), "off", NOW)), "off");
    }

    #[test]
    fn step_of_a_progressive_sync_waits_for_a_refresh() {
        let owner =
            json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "a", "uid": "u"});
        for (automated, pending) in
            [(json!({"enabled": false}), Some("normal")), (Value::Null, Some("normal")), (json!({}), None)]
        {
            let owned = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"syncPolicy": {"automated": automated}}});
            let marked = mark(&serde_json::from_value(owned).unwrap(), "off", NOW);
            assert_eq!(Mark::of(&marked).unwrap().refresh(), pending, "{automated}");
        }
    }

    #[test]
    fn answered_refreshes_keep_the_hardest() {
        let mut marked = mark(&application(&json!({})), "off", NOW);
        assert_eq!(Mark::of(&marked).unwrap().refresh(), None);
        for (requested, pending) in [("normal", "normal"), ("hard", "hard"), ("normal", "hard")] {
            marked.annotate(annotation::REFRESH, requested);
            marked = mark(&marked, "off", NOW);
            assert_eq!(marked.annotation(annotation::REFRESH), None);
            let known = Mark::of(&marked).unwrap();
            assert_eq!((known.refresh(), known.0.len()), (Some(pending), 2));
        }
    }
}
