use serde_json::{Value, json};

use super::*;

fn object(json: Value) -> Object {
    serde_json::from_value(json).unwrap()
}

#[test]
fn revisions_prefer_a_list_with_entries() {
    let cases: [(Value, &[&str]); 6] = [
        (json!({"revision": "a"}), &["a"]),
        (json!({"revisions": ["b", "c"]}), &["b", "c"]),
        (json!({"revision": "a", "revisions": ["b"]}), &["b"]),
        (json!({"revision": "a", "revisions": []}), &["a"]),
        (json!({"revision": "", "revisions": []}), &[]),
        (json!(null), &[]),
    ];
    for (holder, expected) in cases {
        let revisions: Vec<&str> = Revisions::new(&holder).iter().collect();
        assert_eq!(revisions, expected, "{holder}");
    }
}

#[test]
fn sources_prefer_a_list_with_entries() {
    let cases: [(Value, &[&str]); 4] = [
        (json!({"source": {"repoURL": "a"}}), &["a"]),
        (json!({"source": {"repoURL": "a"}, "sources": [{"repoURL": "b"}]}), &["b"]),
        (json!({"source": {"repoURL": "a"}, "sources": []}), &["a"]),
        (json!({"sources": []}), &[]),
    ];
    for (holder, expected) in cases {
        let urls: Vec<&str> = Sources::new(&holder).iter().map(Source::repo_url).collect();
        assert_eq!(urls, expected, "{holder}");
    }
}

#[test]
fn problems_are_named_and_unknown_is_none() {
    let cases: [(Value, &[&str]); 7] = [
        (json!({"sync": {"status": "Unknown"}, "health": {"status": "Unknown"}}), &[]),
        (
            json!({"sync": {"status": "OutOfSync"}, "health": {"status": "Missing"}}),
            &["OutOfSync", "Missing"],
        ),
        (json!({"conditions": [{"type": "OrphanedResourceWarning"}]}), &[]),
        (json!({"conditions": [{"type": "ComparisonError"}]}), &["ComparisonError"]),
        (json!({"conditions": [{"type": CHILD_WARNING}]}), &[CHILD_WARNING]),
        (json!({"conditions": [{"type": STALE_WARNING}]}), &[STALE_WARNING]),
        (json!({"operationState": {"phase": "Failed", "message": "a hook failed"}}), &["failed sync"]),
    ];
    for (status, expected) in cases {
        let application = object(json!({"metadata": {"name": "a"}, "status": status}));
        assert_eq!(Application::of(&application).problems(), expected, "{status}");
    }
}

#[test]
fn unknown_word_is_kept_as_it_is() {
    for word in ["Healthy", "Hibernating", "healthy", ""] {
        let health: HealthStatus = serde_json::from_value(json!(word)).unwrap();
        assert_eq!(health == HealthStatus::Healthy, word == "Healthy");
        assert_eq!(health.to_string(), word);
        assert_eq!(json!(health), json!(word));
    }
}

#[test]
fn status_is_read_alike_through_both_views() {
    let object = object(json!({
        "metadata": {"name": "shop"},
        "status": {
            "sync": {"status": "OutOfSync", "revision": "new", "comparedTo": {"destination": {"namespace": "shop"}}},
            "health": {"status": "Degraded"},
            "conditions": [{"type": "OrphanedResourceWarning"}, {"type": "SyncError", "message": "hook failed"}],
            "operationState": {
                "phase": "Failed", "message": "hook failed", "startedAt": "2026-01-01T00:00:00Z", "retryCount": 2,
                "operation": {"initiatedBy": {"automated": true}, "sync": {"dryRun": true}},
                "syncResult": {"revision": "new"},
            },
            "history": [{"id": 1, "revision": "older"}, {"id": 2, "revision": "old"}],
            "reconciledAt": "2026-01-01T00:00:09Z",
        },
    }));
    let application = Application::of(&object);
    assert_eq!(application.sync_status(), Some(SyncStatus::OutOfSync));
    assert_eq!(application.health_status(), Some(HealthStatus::Degraded));
    assert_eq!(application.operation_phase(), Some(OperationPhase::Failed));
    assert_eq!(application.compared_revisions().single(), "new");
    assert_eq!(application.condition("SyncError").unwrap().message(), "hook failed");
    assert!(application.last_operation().unwrap().is_automated());
    assert!(!application.has_operation());

    let status = application.status();
    assert_eq!(status.sync().status(), application.sync_status());
    assert_eq!(status.sync().revisions(), application.compared_revisions());
    assert_eq!(status.sync().compared_to().unwrap().destination().namespace(), "shop");
    assert_eq!(status.health().status(), application.health_status());
    assert!(status.conditions().map(Condition::is_error).eq([false, true]));
    assert_eq!(status.history().next_back().unwrap().revisions().single(), "old");
    assert_eq!(status.reconciled_at(), "2026-01-01T00:00:09Z".parse().ok());

    let state = status.operation_state().unwrap();
    assert_eq!(state.phase(), application.operation_phase());
    assert_eq!(state.message(), application.operation_message());
    assert_eq!(Some(state.started_at()), application.operation_started_at());
    assert_eq!(state.retry_count(), 2);
    assert!(state.operation().sync().is_dry_run());
    assert_eq!(state.sync_result().unwrap().revisions().single(), "new");
}

#[test]
fn fields_of_another_type_read_as_empty() {
    for odd in [json!(null), json!(7), json!("text"), json!([1]), json!({"status": 7, "phase": []})] {
        let status = json!({"sync": odd, "health": odd, "conditions": odd, "operationState": odd});
        let object = object(json!({"metadata": {"name": "shop"}, "spec": odd, "status": status}));
        let application = Application::of(&object);
        assert_eq!(application.spec().project(), DEFAULT_PROJECT);
        assert_eq!(application.spec().sources().iter().len(), 0);
        assert_eq!(application.sync_status(), None);
        assert_eq!(application.status().health().status(), None);
        assert_eq!(application.operation_phase(), None);
        assert_eq!(application.condition("SyncError"), None);
        assert_eq!(ProjectSpec::of(&object).destinations().len(), 0);
    }
}

#[test]
fn automated_sync_is_on_unless_disabled() {
    let cases = [
        (json!({}), false),
        (json!({"automated": null}), false),
        (json!({"automated": {}}), true),
        (json!({"automated": {"enabled": true}}), true),
        (json!({"automated": {"enabled": false, "prune": true}}), false),
    ];
    for (policy, expected) in cases {
        assert_eq!(SyncPolicy::new(&policy).automated().is_some(), expected, "{policy}");
    }
}

#[test]
fn replace_conditions_keeps_others_and_appends() {
    let mut status = json!({"conditions": [{"type": "A"}, {"type": "B"}, {"type": "A"}, {"type": "C"}]});
    let new = json!({"type": "A", "message": "new"});
    let expected = json!({"conditions": [{"type": "B"}, {"type": "C"}, {"type": "A", "message": "new"}]});
    replace_conditions(&mut status, |condition| condition.kind() == "A", Some(new));
    assert_eq!(status, expected);
}

#[test]
fn replace_conditions_without_any_removes_the_field() {
    let mut object = object(json!({"metadata": {"name": "shop"}, "status": {"unknown": 1}}));
    object.edit_status(|status| replace_conditions(status, |_| true, Some(json!({"type": "SyncError"}))));
    assert!(Application::of(&object).condition("SyncError").is_some());
    object.edit_status(|status| replace_conditions(status, |_| true, None));
    assert_eq!(object.parse_status(&[]), Some(json!({"unknown": 1})));
}
