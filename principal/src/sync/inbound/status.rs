//! Applies an agent's status to an Application at the control plane. Pure.
//!
//! The control plane owns spec and metadata, the cluster owns the status and the finalizers of hooks. An event for another
//! UID than the Application's changes nothing.

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_core::model::Object;
use tiphys_core::model::argocd::{self, AGENT_ERROR, annotation};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_sync::protocol::operations::{self, Requested};
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::protocol::{annotations, finalizers};

pub(crate) const UNREACHABLE: &str = "ClusterUnreachableError";
/// A refresh that the principal has answered. The cluster's next status may still be about an older commit.
pub(crate) const REFRESH_PENDING: &str = "RefreshPending";

/// True for the conditions that mark an outage of the cluster.
pub(crate) fn is_mark(condition: &Value) -> bool {
    condition["type"] == UNREACHABLE || condition["type"] == REFRESH_PENDING
}

/// Replaces the Application's status with the cluster's.
///
/// `pending`: the status may be older than an operation or a refresh, so the request stays even if the cluster does not show it.
pub(crate) fn take_status(existing: Option<&Object>, incoming: &Object, pending: bool) -> Decision {
    let Some(existing) = existing.filter(|existing| is_copy_of(incoming, existing)) else {
        return Decision::Nothing;
    };
    let mut next = existing.clone();
    next.status =
        if pending { operations::merge_status(existing, incoming) } else { incoming.status.clone() };
    // Argo CD's server adds empty fields when it requests an operation. They are removed with the next real change: a
    // write only for that would trigger Argo CD's controllers.
    if incoming.field("operation").is_some() && is_same_but_for_empty_fields(existing, &next) {
        next.status.clone_from(&existing.status);
    }
    end_requested(&mut next, incoming, pending);
    finalizers::show_hooks(&mut next, incoming);
    // Earlier releases wrote this annotation. Where the ApplicationSet controller owns the Application, it removes the
    // annotation and reconciles the whole set.
    if let Some(annotations) = &mut next.metadata.annotations {
        annotations.remove(annotation::LAST_UPDATED);
    }
    replace_if_changed(existing, next)
}

fn is_same_but_for_empty_fields(one: &Object, other: &Object) -> bool {
    let tree = |application: &Object| application.parse_status(&[]);
    one.status == other.status
        || operations::equal_ignoring_empty_fields(tree(one).as_ref(), tree(other).as_ref())
}

/// Ends requests on a copy that the agent's original does not have any more. The other fields follow the original
/// anyway.
///
/// `pending` is the same as for [`take_status`].
pub(crate) fn end_requests(
    existing: Option<&Object>,
    incoming: &Object,
    original_uid: &str,
    pending: bool,
) -> Decision {
    let Some(existing) = existing.filter(|it| it.source_uid().is_some_and(|uid| uid.0 == original_uid))
    else {
        return Decision::Nothing;
    };
    let mut next = existing.clone();
    end_requested(&mut next, incoming, pending);
    if !pending && has_newer_approval(existing, incoming) {
        match incoming.annotation(annotation::DELETION_APPROVED) {
            Some(approval) => next.annotate(annotation::DELETION_APPROVED, approval),
            None => {
                _ = next.metadata.annotations.as_mut().map(|all| all.remove(annotation::DELETION_APPROVED))
            }
        }
    }
    replace_if_changed(existing, next)
}

/// True if a copy has an approval that its original on an autonomous cluster lacks: a user has just approved a
/// deletion, or the cluster was restored from an older backup.
fn has_newer_approval(copy: &Object, original: &Object) -> bool {
    original.source_uid().is_none() && annotations::later_approval(Some(original), copy).is_some()
}

fn end_requested(shown: &mut Object, incoming: &Object, pending: bool) {
    operations::copy_running_operation(shown, incoming, pending);
    if !pending {
        annotations::remove_completed_requests(shown, incoming);
    }
}

/// True if users requested something that the cluster does not show: an operation, its termination, a refresh, or a
/// deletion's approval.
pub(crate) fn has_open_request(existing: Option<&Object>, incoming: &Object) -> bool {
    existing.is_some_and(|existing| {
        has_newer_approval(existing, incoming)
            || (operations::is_requested(existing) && incoming.field("operation").is_none())
            || (operations::phase(existing) == Some("Terminating")
                && operations::phase(incoming) == Some("Running"))
            || annotations::requests(existing).keys().any(|key| incoming.annotation(key).is_none())
    })
}

/// True if the Application has a request that the watch has not reported yet, which happens if it was read after a
/// conflict. Operations without an ID always count, because they are never sent.
pub(crate) fn has_unreported_request(existing: Option<&Object>, reported: Option<&Object>) -> bool {
    let Some(existing) = existing else { return false };
    let operation = match operations::requested(existing) {
        Requested::Nothing | Requested::Running => false,
        Requested::WithoutId => true,
        named @ Requested::WithId(_) => {
            reported.is_none_or(|reported| operations::requested(reported) != named)
        }
    };
    operation
        || reported.is_some_and(|reported| operations::is_termination(reported, existing))
        || annotations::has_new_request(reported, existing)
        || annotations::later_approval(reported, existing).is_some()
}

/// Called when the cluster has finished deleting. Removes Argo CD's finalizers if the deletion began here. Other
/// operators remove their own finalizers.
pub(crate) fn finish_deletion(existing: Option<&Object>, incoming: &Object) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    if !existing.is_deleting() || !is_copy_of(incoming, existing) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    if next == *existing { Decision::Nothing } else { Decision::Replace(Box::new(next)) }
}

pub(crate) fn set_failure(existing: Option<&Object>, message: &str, now: Timestamp) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    let mut conditions: Vec<Value> =
        existing.at(&["status", "conditions"]).and_then(Value::as_array).cloned().unwrap_or_default();
    let is_shown = |condition: &Value| condition["type"] == AGENT_ERROR && condition["message"] == message;
    if conditions.iter().any(is_shown) && !conditions.iter().any(is_mark) {
        return Decision::Nothing;
    }
    // The agent is back, and without a copy it sends no status that would end the mark of an outage.
    conditions.retain(|condition| condition["type"] != AGENT_ERROR && !is_mark(condition));
    conditions.push(argocd::condition(AGENT_ERROR, message, now));
    let mut next = existing.clone();
    next.edit_status(|status| {
        status["conditions"] = Value::Array(conditions);
        status["health"] = json!({"status": "Degraded"});
    });
    replace_if_changed(existing, next)
}

/// A copy carries the UID of its original.
fn is_copy_of(copy: &Object, original: &Object) -> bool {
    copy.source_uid().is_some_and(|uid| uid.0 == original.uid())
}

fn replace_if_changed(existing: &Object, next: Object) -> Decision {
    if next == *existing { Decision::Nothing } else { Decision::Replace(Box::new(next)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn application(value: Value) -> Object {
        serde_json::from_value(value).unwrap()
    }

    fn original() -> Object {
        application(
            json!({"metadata": {"name": "a", "namespace": "agent", "uid": "u1", "resourceVersion": "7",
            "annotations": {"argocd.argoproj.io/refresh": "hard"}},
            "spec": {"project": "p"}, "operation": {"sync": {}}}),
        )
    }

    fn copy(uid: &str, status: Value) -> Object {
        application(json!({"metadata": {"name": "a", "namespace": "argocd", "uid": "other",
            "annotations": {"argocd.argoproj.io/source-uid": uid}}, "spec": {"project": "edited"}, "status": status}))
    }

    fn replaced(decision: Decision) -> Object {
        match decision {
            Decision::Replace(object) => *object,
            other => panic!("expected a replacement, got {other:?}"),
        }
    }

    #[test]
    fn only_status_is_taken() {
        let next = replaced(take_status(Some(&original()), &copy("u1", json!({"health": 1})), false));
        assert_eq!(next.field("status"), Some(&json!({"health": 1})));
        assert_eq!(next.at(&["spec", "project"]), Some(&json!("p")));
        assert_eq!(next.metadata.resource_version.as_deref(), Some("7"));
        assert_eq!(next.annotation(annotation::REFRESH), None, "the cluster has looked again");
        assert_eq!(next.field("operation"), None, "the cluster has taken the operation");
    }

    #[test]
    fn hook_finalizers_follow_copy() {
        let mut incoming = copy("u1", json!({"health": 1}));
        incoming.metadata.finalizers = Some(vec!["post-delete-finalizer.argocd.argoproj.io".to_owned()]);
        let next = replaced(take_status(Some(&original()), &incoming, false));
        assert_eq!(next.metadata.finalizers, incoming.metadata.finalizers);
    }

    #[test]
    fn second_decision_after_write_is_nothing() {
        let incoming = copy("u1", json!({"health": 1}));
        let next = replaced(take_status(Some(&original()), &incoming, false));
        assert_eq!(take_status(Some(&next), &incoming, false), Decision::Nothing);
    }

    #[test]
    fn empty_status_fields_stay_during_operation() {
        let operating = |status: &Value| {
            application(
                json!({"metadata": {"name": "a", "uid": "u1"}, "status": status, "operation": {"sync": {}}}),
            )
        };
        let existing = operating(&json!({"health": {"status": "Healthy"}, "summary": {}, "history": null}));
        let take = |status: &Value, operation: Value| {
            let mut incoming = copy("u1", status.clone());
            incoming.set_field("operation", Some(operation));
            take_status(Some(&existing), &incoming, true)
        };
        let same = json!({"health": {"status": "Healthy"}});
        assert_eq!(take(&same, json!({"sync": {}})), Decision::Nothing);
        assert_eq!(replaced(take(&same, Value::Null)).field("status"), Some(&same));
        for other in [json!({"health": {}}), json!({"health": {"status": "Healthy"}, "revisions": ["", "a"]})]
        {
            assert_eq!(replaced(take(&other, json!({"sync": {}}))).field("status"), Some(&other));
        }
    }

    #[test]
    fn unreported_operation_is_kept() {
        let next = replaced(take_status(Some(&original()), &copy("u1", json!({"health": 1})), true));
        assert!(next.field("operation").is_some());
        assert!(next.annotation(annotation::REFRESH).is_some());
    }

    #[test]
    fn deletion_approval_lost_by_cluster_is_removed() {
        let with = |approval: Value, source: Value| {
            application(json!({"metadata": {"name": "a", "uid": "u1", "annotations": {
                "argocd.argoproj.io/deletion-approved": approval, "argocd.argoproj.io/source-uid": source}}}))
        };
        let copy = with(json!("2026-01-02T00:00:00Z"), json!("u1"));
        let restored = application(json!({"metadata": {"name": "a", "uid": "u1"}}));
        assert_eq!(end_requests(Some(&copy), &restored, "u1", true), Decision::Nothing);
        assert!(has_open_request(Some(&copy), &restored));
        let next = replaced(end_requests(Some(&copy), &restored, "u1", false));
        assert_eq!(next.annotation(annotation::DELETION_APPROVED), None);
        assert!(
            has_unreported_request(Some(&copy), Some(&next))
                && !has_unreported_request(Some(&copy), Some(&copy))
        );
    }

    #[test]
    fn request_is_unreported_until_watch_shows_it() {
        let before = application(json!({"metadata": {"name": "a", "uid": "u1"}}));
        let named = |content: &str| {
            let asked =
                application(json!({"metadata": {"name": "a", "uid": "u1"}, "operation": {"sync": content}}));
            replaced(operations::assign_id(&asked, None, content))
        };
        assert!(
            has_unreported_request(Some(&original()), Some(&original())),
            "it has no ID, so it was not sent"
        );
        assert!(has_unreported_request(Some(&named("1")), Some(&before)));
        assert!(has_unreported_request(Some(&named("2")), Some(&named("1"))));
        assert!(!has_unreported_request(Some(&named("1")), Some(&named("1"))));
        assert!(!has_unreported_request(Some(&before), Some(&named("1"))));
        let mut refreshed = before.clone();
        refreshed.annotate(annotation::REFRESH, "hard");
        assert!(has_unreported_request(Some(&refreshed), Some(&before)));
        assert!(!has_unreported_request(Some(&refreshed), Some(&refreshed)));
    }

    #[test]
    fn status_of_earlier_uid_is_ignored() {
        for uid in ["u0", ""] {
            assert_eq!(
                take_status(Some(&original()), &copy(uid, json!({"health": 1})), false),
                Decision::Nothing
            );
        }
    }

    #[test]
    fn only_begun_deletion_of_same_uid_is_finished() {
        let mut deleting = original();
        deleting.metadata.finalizers = Some(vec!["resources-finalizer.argocd.argoproj.io".into()]);
        assert_eq!(finish_deletion(Some(&deleting), &copy("u1", Value::Null)), Decision::Nothing);
        deleting = application({
            let mut value = serde_json::to_value(&deleting).unwrap();
            value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            value
        });
        assert_eq!(finish_deletion(Some(&deleting), &copy("u0", Value::Null)), Decision::Nothing);
        let next = replaced(finish_deletion(Some(&deleting), &copy("u1", Value::Null)));
        assert_eq!(next.metadata.finalizers, None);
    }

    #[test]
    fn repeated_failure_is_one_condition() {
        let next = replaced(set_failure(Some(&original()), "no", Timestamp::UNIX_EPOCH));
        assert_eq!(next.at(&["status", "conditions"]).unwrap()[0]["message"], "no");
        assert_eq!(set_failure(Some(&next), "no", Timestamp::MAX), Decision::Nothing);
        let again = replaced(set_failure(Some(&next), "still no", Timestamp::MAX));
        assert_eq!(again.at(&["status", "conditions"]).unwrap().as_array().unwrap().len(), 1);
    }
}
