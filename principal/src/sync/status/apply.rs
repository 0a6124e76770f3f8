//! Applies an agent's status to an Application at the control plane. Pure.
//!
//! The control plane owns spec and metadata, the cluster owns the status and the finalizers of hooks. An event for another
//! UID than the Application's changes nothing.

use serde_json::json;
use tiphys_model::Object;
use tiphys_model::argocd::{Application, Operation, OperationPhase, annotation, field};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::operations::{self, Requested, waiting};
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::{annotations, finalizers};

use crate::earlier_releases;

/// Returns the write that replaces an Application's status with that of its copy on the cluster. Nothing is written if the
/// Application is gone, or `incoming` is the copy of another UID.
///
/// `may_be_older` tells that the copy may not have seen a requested operation or refresh yet. Such a request then stays,
/// even if the copy does not show it.
pub(crate) fn take_status(existing: Option<&Object>, incoming: &Object, may_be_older: bool) -> Decision {
    let Some(existing) = existing.filter(|existing| is_copy_of(incoming, existing)) else {
        return Decision::Nothing;
    };
    let mut next = existing.clone();
    next.status =
        if may_be_older { operations::merge_status(existing, incoming) } else { incoming.status.clone() };
    // Argo CD's server adds empty fields when it requests an operation. They are removed with the next real change: a
    // write only for that would trigger Argo CD's controllers.
    if Application::of(incoming).has_operation() && is_same_but_for_empty_fields(existing, &next) {
        next.status.clone_from(&existing.status);
    }
    end_requested(&mut next, incoming, may_be_older);
    finalizers::show_hooks(&mut next, incoming);
    earlier_releases::remove_last_updated(&mut next);
    replace_if_changed(existing, next)
}

/// Returns the write that must come before `decision` if that ends a progressive sync which `existing` does not show as running.
/// It shows the sync as running, and changes nothing else.
///
/// The ApplicationSet controller requests syncs until one has started in a later second than the step, and relies on the change
/// of the phase to look again after each. It ignores a state that appears, and a request that goes. So the step would stay
/// `Pending` if the agent has merged the running status into a later one, or if the request has outlasted the sync
/// (`shouldRequeueForApplication` and `UpdateApplicationSetApplicationStatus`, Argo CD 3.4 to 3.6).
pub(crate) fn show_running_first(existing: Option<&Object>, decision: &Decision) -> Option<Decision> {
    let (Some(existing), Decision::Replace(next)) = (existing, decision) else { return None };
    let ended = Application::of(next);
    let ends_step = Application::of(existing).operation().is_some_and(Operation::is_progressive_sync)
        && !ended.has_operation()
        && ended.last_operation().is_some_and(Operation::is_progressive_sync);
    // The agent refuses a sync with the phase `Error`. The controller would repeat such a one without a pause.
    let has_run = matches!(ended.operation_phase(), Some(OperationPhase::Succeeded | OperationPhase::Failed));
    // A request without an ID has not been sent.
    let is_unsent = operations::requested(existing) == Requested::WithoutId;
    if !ends_step || !has_run || is_unsent || operations::is_running(existing) {
        return None;
    }

    let state = json!({
        "operation": ended.last_operation()?.json(),
        "phase": OperationPhase::Running,
        "startedAt": ended.operation_started_at()?,
    });
    let mut running = existing.clone();
    running.edit_status(|status| status[field::OPERATION_STATE] = state);
    Some(Decision::Replace(Box::new(running)))
}

fn is_same_but_for_empty_fields(one: &Object, other: &Object) -> bool {
    let tree = |application: &Object| application.parse_status(&[]);
    one.status == other.status
        || operations::equal_ignoring_empty_fields(tree(one).as_ref(), tree(other).as_ref())
}

/// Returns the write that removes those requests from a copy which its original on an autonomous cluster no longer has.
///
/// `may_be_older` tells that `incoming` may not have seen the requests yet, so that they stay. The reconciler updates the
/// copy's other fields.
pub(crate) fn end_requests(
    existing: Option<&Object>,
    incoming: &Object,
    original_uid: &str,
    may_be_older: bool,
) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    if existing.source_uid().is_none_or(|uid| uid.0 != original_uid) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    end_requested(&mut next, incoming, may_be_older);

    // The cluster has seen the approval of a deletion and has not kept it, so the copy shows the cluster's own again.
    if !may_be_older && has_newer_approval(existing, incoming) {
        if let Some(approval) = incoming.annotation(annotation::DELETION_APPROVED) {
            next.annotate(annotation::DELETION_APPROVED, approval);
        } else if let Some(annotations) = &mut next.metadata.annotations {
            annotations.remove(annotation::DELETION_APPROVED);
        }
    }
    replace_if_changed(existing, next)
}

/// Returns true if a copy has an approval that its original on an autonomous cluster lacks: a user has just approved a
/// deletion, or the cluster was restored from an older backup.
fn has_newer_approval(copy: &Object, original: &Object) -> bool {
    original.source_uid().is_none() && annotations::later_approval(Some(original), copy).is_some()
}

/// Gives an Application the operation that runs on the cluster, and removes the requests that the cluster has completed. With
/// `may_be_older`, `incoming` may not have seen the requests yet, so they stay.
fn end_requested(shown: &mut Object, incoming: &Object, may_be_older: bool) {
    operations::copy_running_operation(shown, incoming, may_be_older);
    if !may_be_older {
        annotations::remove_completed_requests(shown, incoming);
    }
}

/// Returns true if users have requested something that the cluster does not show: an operation, its termination, a
/// refresh, or a deletion's approval.
pub(crate) fn has_open_request(existing: Option<&Object>, incoming: &Object) -> bool {
    let Some(existing) = existing else { return false };
    let here = Application::of(existing);
    let on_cluster = Application::of(incoming);
    has_newer_approval(existing, incoming)
        || (operations::is_requested(existing) && !on_cluster.has_operation())
        || (here.operation_phase() == Some(OperationPhase::Terminating)
            && on_cluster.operation_phase() == Some(OperationPhase::Running))
        || annotations::requests(existing).keys().any(|key| incoming.annotation(key).is_none())
}

/// Returns true if `existing` has a request that is missing in `reported`, the state that the watch has last reported.
///
/// That happens if `existing` was read after a conflict. An operation without an ID counts, because it is not sent before it
/// has one, unless it is never going to be sent.
pub(crate) fn has_unreported_request(existing: Option<&Object>, reported: Option<&Object>) -> bool {
    let Some(existing) = existing else { return false };
    let has_new_operation = match operations::requested(existing) {
        Requested::Nothing | Requested::Running => false,
        Requested::WithoutId => !waiting::is_provoked(existing),
        named @ Requested::WithId(_) => {
            reported.is_none_or(|reported| operations::requested(reported) != named)
        }
    };
    has_new_operation
        || reported.is_some_and(|reported| operations::is_termination(reported, existing))
        || annotations::has_new_request(reported, existing)
        || annotations::later_approval(reported, existing).is_some()
}

/// Returns the write that removes Argo CD's finalizers from an original that is being deleted, after the cluster has
/// deleted its copy. Other operators remove their own finalizers.
pub(crate) fn finish_deletion(existing: Option<&Object>, incoming: &Object) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    if !existing.is_deleting() || !is_copy_of(incoming, existing) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    replace_if_changed(existing, next)
}

/// Adds the cluster's operation to the update of an autonomous agent's copy that has none. In a write of its own, it would come
/// too late for `argocd app sync`; see [`operations::copy_running_operation`].
pub(crate) fn add_running_operation(decision: &mut Decision, incoming: &Object) {
    if let Decision::Replace(next) = decision
        && Application::of(incoming).has_operation()
        && !Application::of(next).has_operation()
    {
        operations::copy_running_operation(next, incoming, true);
    }
}

/// Returns true if `copy` names the UID of `original` as its source.
pub(crate) fn is_copy_of(copy: &Object, original: &Object) -> bool {
    copy.source_uid().is_some_and(|uid| uid.0 == original.uid())
}

/// Returns the write that replaces `existing` with `next`, or no write if they are equal.
pub(crate) fn replace_if_changed(existing: &Object, next: Object) -> Decision {
    if next == *existing { Decision::Nothing } else { Decision::Replace(Box::new(next)) }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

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

    const BY_SET: &str = "applicationset-controller";

    /// Returns an original on which `user` has requested a sync that has no ID yet.
    fn requested_by(user: &str) -> Object {
        application(json!({
            "metadata": {"name": "a", "uid": "u1"}, "status": {"sync": {"status": "OutOfSync"}},
            "operation": {"sync": {}, "initiatedBy": {"username": user}},
        }))
    }

    /// Returns a status in which the operation of `original` has this phase.
    fn status_in_phase(original: &Object, phase: &str) -> Value {
        let state = json!({
            "operation": original.field("operation"), "phase": phase, "startedAt": "2026-01-01T00:00:00Z",
        });
        json!({"sync": {"status": "Synced"}, "operationState": state})
    }

    #[test]
    fn end_of_progressive_sync_follows_running_phase() {
        let existing = replaced(operations::assign_id(&requested_by(BY_SET), None, "one"));
        let incoming = copy("u1", status_in_phase(&existing, "Succeeded"));
        let end = take_status(Some(&existing), &incoming, false);
        let running = replaced(show_running_first(Some(&existing), &end).unwrap());
        assert!(operations::is_running(&running));
        assert_eq!(operations::started_at(&running), operations::started_at(&incoming));
        assert_eq!(operations::requested(&running), operations::requested(&existing));
        assert_eq!(running.at(&["status", "sync", "status"]), Some(&json!("OutOfSync")));

        let second = take_status(Some(&running), &incoming, false);
        assert_eq!(show_running_first(Some(&running), &second), None);
        assert_eq!(second, end);
    }

    #[test]
    fn running_phase_is_added_only_to_unseen_progressive_sync() {
        for (user, has_id, shown, reported, is_added) in [
            (BY_SET, true, None, "Succeeded", true),
            (BY_SET, true, None, "Failed", true),
            (BY_SET, true, Some("Succeeded"), "Succeeded", true),
            (BY_SET, true, Some("Running"), "Succeeded", false),
            (BY_SET, true, Some("Terminating"), "Failed", false),
            (BY_SET, true, None, "Error", false),
            (BY_SET, false, None, "Succeeded", false),
            ("ann", true, None, "Succeeded", false),
        ] {
            let mut existing = requested_by(user);
            if has_id {
                existing = replaced(operations::assign_id(&existing, None, "one"));
            }
            if let Some(phase) = shown {
                let status = status_in_phase(&existing, phase);
                existing.set_field("status", Some(status));
            }
            let incoming = copy("u1", status_in_phase(&existing, reported));
            let end = take_status(Some(&existing), &incoming, false);
            let first = show_running_first(Some(&existing), &end);
            assert_eq!(first.is_some(), is_added, "{user}, ID: {has_id}, {shown:?} to {reported}");
        }
    }

    #[test]
    fn kept_progressive_request_is_not_shown_as_running() {
        let earlier = replaced(operations::assign_id(&requested_by(BY_SET), None, "one"));
        let existing = replaced(operations::assign_id(&requested_by(BY_SET), None, "two"));
        let incoming = copy("u1", status_in_phase(&earlier, "Succeeded"));
        let kept = take_status(Some(&existing), &incoming, true);
        assert_eq!(show_running_first(Some(&existing), &kept), None);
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
    fn sync_caused_by_mark_does_not_keep_the_mark() {
        let requested = |user: &str, condition: &str| {
            application(json!({
                "metadata": {"name": "a"}, "operation": {"sync": {}, "initiatedBy": {"username": user}},
                "status": {"conditions": [{"type": condition}]},
            }))
        };
        for (user, condition, is_awaited) in [
            ("applicationset-controller", "RefreshPending", false),
            ("applicationset-controller", "SyncError", true),
            ("ann", "RefreshPending", true),
        ] {
            let existing = requested(user, condition);
            assert_eq!(
                has_unreported_request(Some(&existing), Some(&existing)),
                is_awaited,
                "{user} {condition}"
            );
        }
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
}
