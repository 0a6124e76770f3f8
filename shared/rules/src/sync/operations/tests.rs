use serde_json::json;
use tiphys_model::Kind;

use super::*;
use crate::sync::resync::digest::{Scope, digest as resync_digest};

fn application(value: Value) -> Object {
    serde_json::from_value(value).unwrap()
}

fn phase(application: &Object) -> Option<&str> {
    application.at(&["status", OPERATION_STATE, "phase"])?.as_str()
}

/// As Argo CD's server writes it for a click on Sync.
fn asked() -> Object {
    application(json!({
        "metadata": {"name": "a", "uid": "u1"},
        "operation": {"initiatedBy": {"username": "ada"}, "sync": {"revision": "v1", "prune": true}, "retry": {}},
        "status": {"sync": {"status": "OutOfSync"}},
    }))
}

fn replaced(decision: Decision) -> Object {
    match decision {
        Decision::Replace(object) => *object,
        other => panic!("expected a replacement, got {other:?}"),
    }
}

/// Simulates Argo CD's application controller for an Application with an operation.
fn with_phase(application: &Object, phase: &str) -> Object {
    let mut next = application.clone();
    let operation = application.field("operation").and_then(without_empty);
    let state = json!({"phase": phase, "operation": operation, "startedAt": "2026-01-01T00:00:00Z"});
    next.set_field("status", Some(json!({"sync": {"status": "Synced"}, "operationState": state})));
    if !matches!(phase, "Running" | "Terminating") {
        next.set_field("operation", None);
    }
    next
}

#[test]
fn operation_keeps_its_id_without_annotations() {
    let mut named = replaced(assign_id(&asked(), None, "one"));
    assert_eq!(named.metadata, asked().metadata, "the ApplicationSet controller would see a difference");
    let first = name(&named).unwrap().to_owned();
    assert_eq!(assign_id(&named, None, "two"), Decision::Nothing);
    named.data["operation"]["sync"]["revision"] = json!("v2");
    assert_eq!(requested(&named), Requested::WithoutId, "another operation has the first one's name");
    assert_ne!(name(&replaced(assign_id(&named, None, "two"))).unwrap(), first);

    let mut with_info = asked();
    with_info.data["operation"]["info"] = json!([{"name": "Reason", "value": "hotfix"}]);
    let info = replaced(assign_id(&with_info, None, "one")).data["operation"]["info"].clone();
    assert_eq!(info[0]["value"], "hotfix");
}

#[test]
fn remnant_of_ended_operation_is_removed() {
    let mut patched = asked();
    patched
        .set_field("operation", Some(json!({"info": [{"name": "Reason", "value": "a progressive sync"}]})));
    assert_eq!(requested(&replaced(assign_id(&patched, None, "one"))), Requested::Nothing);
}

#[test]
fn operation_id_of_earlier_release_is_known() {
    let mut application = asked();
    let request = format!("old.{}", content_digest(&application.data["operation"]));
    application.annotate(annotation::OPERATION_REQUESTED, &request);
    assert_eq!(requested(&application), Requested::WithId(&request));
    let cluster = with_phase(&application, "Succeeded");
    copy_running_operation(&mut application, &cluster, false);
    assert_eq!(
        (application.field("operation"), application.annotation(annotation::OPERATION_REQUESTED)),
        (None, None)
    );
}

#[test]
fn operation_is_taken_once() {
    let named = replaced(assign_id(&asked(), None, "one"));
    let (request, operation) = (name(&named).unwrap(), &named.data["operation"]);
    let copy = application(
        json!({"metadata": {"name": "a", "annotations": {"argocd.argoproj.io/source-uid": "u1"}}}),
    );
    let taken = replaced(set_operation(&copy, operation, Some(request)));
    assert_eq!(taken.field("operation"), Some(operation));
    assert_eq!(set_operation(&with_phase(&taken, "Succeeded"), operation, Some(request)), Decision::Nothing);
    assert!(matches!(set_operation(&taken, operation, Some("another")), Decision::Replace(_)));

    // The ApplicationSet controller of an autonomous cluster would remove an annotation.
    let owner =
        json!([{"kind": "ApplicationSet", "name": "s", "apiVersion": "argoproj.io/v1alpha1", "uid": "s"}]);
    let generated = application(json!({"metadata": {"name": "a", "uid": "u1", "ownerReferences": owner}}));
    let taken = replaced(set_operation(&generated, operation, Some(request)));
    assert_eq!(taken.metadata, generated.metadata);
    for phase in ["Running", "Succeeded"] {
        assert_eq!(
            set_operation(&with_phase(&taken, phase), operation, Some(request)),
            Decision::Nothing,
            "{phase}"
        );
    }
}

#[test]
fn operation_waits_for_termination() {
    let running = with_phase(&asked(), "Running");
    let stopping = replaced(terminate_operation(&running, None));
    assert_eq!(phase(&stopping), Some("Terminating"));
    let sync = json!({"sync": {}});
    assert_eq!(set_operation(&stopping, &sync, Some("next")), Decision::Nothing);
    assert_eq!(set_operation(&stopping, &sync, None), Decision::Nothing);
    assert_eq!(terminate_operation(&stopping, None), Decision::Nothing);
}

#[test]
fn running_operation_is_shown_but_not_requested() {
    // An automated sync.
    let mut automated = asked();
    automated.data["operation"]["initiatedBy"] = json!({"automated": true});
    let mut here = application(json!({"metadata": {"name": "a", "uid": "u1"}}));
    let before = here.clone();
    let mut after_last = with_phase(&automated, "Succeeded");
    after_last.set_field("operation", automated.field("operation").cloned());
    copy_running_operation(&mut here, &after_last, false);
    assert_eq!(here, before, "the controller has not begun it");
    let running = with_phase(&automated, "Running");
    copy_running_operation(&mut here, &running, false);
    assert_eq!(requested(&here), Requested::Running);
    assert_eq!(here.data["operation"]["initiatedBy"]["automated"], true);
    // Also while another request is on its way to the agent.
    copy_running_operation(&mut here, &with_phase(&running, "Succeeded"), true);
    assert_eq!(here, before);
}

#[test]
fn operation_without_state_is_shown_at_once() {
    let mut here = application(json!({"metadata": {"name": "a", "uid": "u1"}}));
    copy_running_operation(&mut here, &asked(), false);
    assert_eq!(requested(&here), Requested::Running);
    let digest_of = |application: &Object| resync_digest(Kind::Application, Scope::Status, application);
    here.status = asked().status;
    assert_eq!(digest_of(&here), digest_of(&asked()), "each resync would find a difference");

    here.data["operation"]["sync"] = json!({"revision": "v1"});
    assert_eq!(requested(&here), Requested::Running, "a pruned field would make it run twice");
}

#[test]
fn requested_operation_stays_until_cluster_ran_it() {
    let named = replaced(assign_id(&asked(), None, "one"));
    let idle = application(json!({"metadata": {"name": "a"}}));
    let running = with_phase(&named, "Running");
    for (cluster, pending, stays) in [
        (&idle, true, true),
        (&running, false, true),
        (&running, true, true),
        (&idle, false, false),
        (&with_phase(&running, "Failed"), true, false),
    ] {
        let mut here = named.clone();
        copy_running_operation(&mut here, cluster, pending);
        assert_eq!(here.field("operation").is_some(), stays, "{cluster:?}, pending: {pending}");
    }
}

#[test]
fn operation_from_argocd_agent_is_not_repeated() {
    let running = with_phase(&asked(), "Running");
    assert_eq!(requested(&running), Requested::Running);
    let mut again = running.clone();
    again.data["operation"]["sync"]["revision"] = json!("v2");
    assert_eq!(requested(&again), Requested::WithoutId);
    // The same sync as last time.
    let mut repeated = with_phase(&running, "Succeeded");
    repeated.set_field("operation", asked().field("operation").cloned());
    assert_eq!(requested(&repeated), Requested::WithoutId);
}

#[test]
fn state_change_by_argocd_server_is_kept() {
    let last = with_phase(&replaced(assign_id(&asked(), None, "one")), "Succeeded");
    // A click on Sync removes the state of the last operation.
    let clicked = replaced(assign_id(&asked(), None, "two"));
    let shown = merge_status(&clicked, &last);
    assert_eq!(shown, Some(PackedJson::new(&json!({"sync": {"status": "Synced"}}))));
    let running = with_phase(&clicked, "Running");
    assert_eq!(merge_status(&clicked, &running), running.status);
    let other = automated("2026-01-01T01:00:00Z");
    assert_eq!(merge_status(&clicked, &other), other.status, "it shows why the request waits");
    // A click on Terminate.
    let stopped = replaced(terminate_operation(&running, None));
    assert_eq!(merge_status(&stopped, &running), stopped.status);
    let ended = with_phase(&running, "Failed");
    assert_eq!(merge_status(&stopped, &ended), ended.status);
}

#[test]
fn new_operation_removes_old_result() {
    let operation = json!({"sync": {"prune": true}});
    let after = with_phase(&asked(), "Succeeded");
    let started = replaced(set_operation(&after, &operation, Some("two")));
    assert_eq!(started.at(&["status", "operationState"]), None);
    assert_eq!(started.at(&["status", "sync", "status"]), Some(&json!("Synced")));
    let during = with_phase(&asked(), "Running");
    let started = replaced(set_operation(&during, &operation, Some("two")));
    assert_eq!(phase(&started), Some("Running"));
}

#[test]
fn older_status_is_no_termination() {
    let at = |phase: &str, started: &str| {
        let state = json!({"phase": phase, "startedAt": started});
        application(json!({"metadata": {"name": "a"}, "status": {"operationState": state}}))
    };
    let (first, second) = ("2026-01-01T00:00:00Z", "2026-01-01T00:05:00Z");
    assert!(is_termination(&at("Running", first), &at("Terminating", first)));
    assert!(is_termination(&at("Succeeded", first), &at("Terminating", second)), "the watch missed a state");
    assert!(!is_termination(&at("Running", second), &at("Terminating", first)));
    assert!(!is_termination(&at("Terminating", first), &at("Terminating", first)));
}

/// An operation that the cluster began itself at this time.
fn automated(started: &str) -> Object {
    let operation = json!({"initiatedBy": {"automated": true}, "sync": {"revision": started}});
    application(json!({
        "metadata": {"name": "a", "uid": "u1"}, "operation": operation,
        "status": {"operationState": {"phase": "Running", "operation": operation, "startedAt": started}},
    }))
}

/// The Application as an Argo CD of another version writes it after a click on Terminate.
fn retyped(shown: &Object) -> Object {
    let mut next = shown.clone();
    let retype = |operation: &mut Value| {
        operation["retry"] = json!({});
        operation["sync"]["source"] = json!({"directory": {"jsonnet": {}}});
    };
    retype(&mut next.data["operation"]);
    next.edit_status(|status| retype(&mut status["operationState"]["operation"]));
    next.edit_status(|status| status["operationState"]["phase"] = json!("Terminating"));
    next
}

#[test]
fn termination_hits_only_operation_seen_by_user() {
    let (first, second) = (automated("2026-01-01T01:00:00Z"), automated("2026-01-01T02:00:00Z"));
    let seen = name(&first).unwrap();
    assert_eq!(phase(&replaced(terminate_operation(&first, Some(seen)))), Some("Terminating"));
    assert_eq!(terminate_operation(&second, Some(seen)), Decision::Nothing);
    assert_eq!(
        phase(&replaced(terminate_operation(&second, None))),
        Some("Terminating"),
        "an older principal"
    );

    let requested = replaced(assign_id(&asked(), None, "one"));
    let running = with_phase(&requested, "Running");
    assert_eq!(terminated_name(&running), name(&requested));
    assert_eq!(phase(&replaced(terminate_operation(&running, name(&requested)))), Some("Terminating"));
    let unstarted = replaced(terminate_operation(&requested, name(&requested)));
    assert_eq!(unstarted.field("operation"), None);
}

#[test]
fn withdrawn_waiting_operation_spares_running_one() {
    let cluster = automated("2026-01-01T01:00:00Z");
    let mut shown = cluster.clone();
    shown.set_field("operation", asked().field("operation").cloned());
    let shown = replaced(assign_id(&shown, None, "one"));
    assert_eq!(
        withdraw_operation(&cluster, name(&shown).unwrap(), WithdrawnState::Removed),
        Decision::Nothing
    );
    let terminated = terminate_operation(&cluster, terminated_name(&shown));
    assert_eq!(phase(&replaced(terminated)), Some("Terminating"));
}

#[test]
fn termination_is_not_shown_on_next_operation() {
    let (first, second) = (automated("2026-01-01T01:00:00Z"), automated("2026-01-01T02:00:00Z"));
    let stopped = replaced(terminate_operation(&first, None));
    assert_eq!(merge_status(&stopped, &first), stopped.status);
    assert_eq!(merge_status(&stopped, &second), second.status);
}

#[test]
fn withdrawal_removes_only_named_operation() {
    let (first, second) = (automated("2026-01-01T01:00:00Z"), automated("2026-01-01T02:00:00Z"));
    let seen = name(&first).unwrap();
    let failed = WithdrawnState::FailedAt(Timestamp::UNIX_EPOCH);
    assert_eq!(withdraw_operation(&second, seen, failed), Decision::Nothing);
    assert!(!has_state(&replaced(withdraw_operation(&first, seen, WithdrawnState::Removed))));
    let withdrawn = replaced(withdraw_operation(&first, seen, failed));
    assert_eq!((withdrawn.field("operation"), phase(&withdrawn)), (None, Some("Failed")));
    assert!(Application::of(&withdrawn).status().operation_state().unwrap().sync_result().is_some());
    assert_eq!(withdraw_operation(&withdrawn, seen, failed), Decision::Nothing);
    // The next sync neither waits for the withdrawn one nor goes on with its state.
    let sync = json!({"sync": {"revision": "mended"}});
    assert!(!must_wait(&withdrawn, &sync, Some("next")));
    let next = replaced(set_operation(&withdrawn, &sync, Some("next")));
    assert_eq!((next.field("operation"), phase(&next)), (Some(&sync), None));
}

#[test]
fn withdrawal_removes_operation_and_nothing_else() {
    let running = automated("2026-01-01T01:00:00Z");
    let mut removed = running.clone();
    removed.set_field("operation", None);
    assert!(is_withdrawal(&running, &removed));
    assert!(!is_withdrawal(&removed, &removed));
    let mut failed = removed.clone();
    failed.edit_status(|status| status["operationState"]["phase"] = json!("Failed"));
    assert!(is_withdrawal(&running, &failed), "a user has set the phase, too");
    failed.edit_status(|status| status["operationState"]["finishedAt"] = json!("2026-01-01T01:00:05Z"));
    assert!(!is_withdrawal(&running, &failed), "Argo CD has finished it");
    removed.edit_status(|status| status["operationState"] = Value::Null);
    assert!(is_withdrawal(&running, &removed), "a user has removed the state, too");
    removed.edit_status(|status| status["reconciledAt"] = json!("2026-01-01T00:59:00Z"));
    assert!(!is_withdrawal(&running, &removed), "another principal has written an older status");
}

#[test]
fn withdrawn_operation_is_not_shown_again() {
    let running = automated("2026-01-01T01:00:00Z");
    let withdrawn = without_operation(&running);
    let mut shown = withdrawn.clone();
    copy_running_operation(&mut shown, &running, true);
    assert!(shown.field("operation").is_some());
    let decision = Decision::Replace(Box::new(shown));
    assert_eq!(keep_withdrawn(Some(&withdrawn), decision.clone()), Decision::Nothing);
    assert_eq!(keep_withdrawn(Some(&running), decision.clone()), decision);
}

#[test]
fn repeated_operation_after_withdrawal_is_new() {
    let running = automated("2026-01-01T01:00:00Z");
    let withdrawn = without_operation(&running);
    assert!(needs_id(Some(&withdrawn), &running));
    assert!(matches!(requested(&replaced(assign_id(&running, None, "two"))), Requested::WithId(_)));
    assert!(!needs_id(Some(&running), &running) && !needs_id(None, &running));
}

#[test]
fn copied_operation_gets_its_own_id() {
    let first = replaced(assign_id(&asked(), None, "one"));
    for phase in ["Running", "Succeeded"] {
        let mut over = with_phase(&first, phase);
        over.set_field("operation", None);
        let mut copied = over.clone();
        copied.set_field("operation", over.at(&["status", "operationState", "operation"]).cloned());
        assert!(needs_id(Some(&over), &copied), "after {phase}");
        assert!(!needs_id(Some(&first), &copied), "the same request, seen again");
        let used = name(&copied);
        let next = replaced(assign_id(&copied, used, "two"));
        assert_ne!(name(&next), used);
        assert_eq!(assign_id(&next, used, "three"), Decision::Nothing, "it would run twice");
    }
}

#[test]
fn reformatted_operation_is_no_new_request() {
    let requested_one = replaced(assign_id(&asked(), None, "one"));
    let mut cluster = automated("2026-01-01T01:00:00Z");
    cluster.data["operation"]["sync"]["source"] = json!({"directory": {"recurse": false}});
    cluster = with_phase(&cluster, "Running");
    let mut shown = cluster.clone();
    shown.set_field("operation", None);
    copy_running_operation(&mut shown, &cluster, false);
    for running in [with_phase(&requested_one, "Running"), shown] {
        let before = requested(&running);
        assert_eq!(requested(&retyped(&running)), before);
        // The ApplicationSet controller writes it without the ID.
        let mut again = running.clone();
        again.set_field("operation", running.field("operation").map(without_id));
        assert_eq!(requested(&again), Requested::Running);
    }
}

#[test]
fn sync_strategy_is_not_ignored_as_empty() {
    let sync = |strategy: &str| json!({"sync": {"syncStrategy": {strategy: {}}}});
    assert!(!is_same(&sync("apply"), &sync("hook")));
    assert!(is_same(&json!({"sync": {"syncStrategy": {"hook": null}}}), &json!({"sync": {}})));
}

#[test]
fn repeated_request_starts_running_operation_once() {
    let named = |unique: &str| replaced(assign_id(&asked(), None, unique));
    let (first, again) = (named("one"), named("two"));
    let operation = again.field("operation").unwrap();
    for cluster in [first.clone(), with_phase(&first, "Running")] {
        assert!(!must_wait(&cluster, operation, name(&again)));
        let told = replaced(set_operation(&cluster, operation, name(&again)));
        assert_eq!(phase(&told), phase(&cluster), "it would start anew");
        let ended = with_phase(&told, "Succeeded");
        assert_eq!(set_operation(&ended, operation, name(&again)), Decision::Nothing);
    }
    assert!(must_wait(&with_phase(&first, "Terminating"), operation, name(&again)));
    assert!(must_wait(&automated("2026-01-01T01:00:00Z"), operation, name(&again)));
}

#[test]
fn ids_of_earlier_releases_count() {
    let operation = asked().field("operation").unwrap().clone();
    assert_ne!(content_digest(&operation), exact_digest(&operation));
    let mut application = asked();
    let earlier = format!("one.{}", exact_digest(&operation));
    application.data["operation"]["info"] = json!([{"name": ID_ENTRY, "value": earlier}]);
    assert_eq!(requested(&application), Requested::WithId(&earlier));
    // An earlier release beside this one finds the exact digest at the end.
    let named = replaced(assign_id(&asked(), None, "two"));
    assert!(name(&named).unwrap().ends_with(&exact_digest(&operation)));

    let derived = derive_id(&asked()).unwrap();
    let mut cluster = with_phase(&asked(), "Succeeded");
    cluster.annotate(annotation::OPERATION_TAKEN, format!("u1..{}", exact_digest(&operation)));
    assert_eq!(set_operation(&cluster, &operation, Some(&derived)), Decision::Nothing);
}

#[test]
fn deleted_application_starts_no_operation() {
    let deleting = application(json!({
        "metadata": {"name": "a", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["f"]}
    }));
    assert_eq!(set_operation(&deleting, &json!({"sync": {}}), Some("one")), Decision::Nothing);
}

#[test]
fn failed_operation_ends_on_both_sides() {
    let mut named = replaced(assign_id(&asked(), None, "one"));
    let (request, operation) = (name(&named).unwrap().to_owned(), named.data["operation"].clone());
    let copy = application(json!({"metadata": {"name": "a"}}));
    let now = Timestamp::UNIX_EPOCH;
    let failed = replaced(fail_operation(&copy, &operation, Some(&request), "closed", now));
    assert_eq!((failed.field("operation"), phase(&failed)), (None, Some("Error")));
    assert_eq!(started_at(&failed), Some("1970-01-01T00:00:00Z"));
    assert_eq!(fail_operation(&failed, &operation, Some(&request), "closed", now), Decision::Nothing);
    copy_running_operation(&mut named, &failed, true);
    assert_eq!(named.field("operation"), None);
}
