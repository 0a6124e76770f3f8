use serde_json::json;
use tiphys_model::argocd::annotation;

use super::*;

fn object(value: Value) -> Object {
    serde_json::from_value(value).unwrap()
}

fn comparison(status: &Value) -> Option<Comparison> {
    Comparison::of(&Application::of(&object(json!({"metadata": {}, "status": status}))).status())
}

/// A comparison of one ConfigMap in this state. `OutOfSync` can be followed by the digest of its manifest.
fn with_resource(state: &str) -> Comparison {
    let (state, digest) =
        state.split_once(' ').map_or((state, None), |(state, digest)| (state, Some(digest)));
    let mut resource = json!({"kind": "ConfigMap", "namespace": "shop", "name": "a", "status": state});
    match state {
        "extra" => resource["requiresPruning"] = json!(true),
        "hook" => resource["hook"] = json!(true),
        _ => {}
    }
    let resources = if state == "absent" { json!([]) } else { json!([resource]) };
    let mut comparison = comparison(&json!({"sync": {"status": "Synced"}, "resources": resources})).unwrap();
    comparison.manifests.extend(digest.map(|digest| ("ConfigMap shop/a".to_owned(), digest.to_owned())));
    comparison
}

#[test]
fn each_pair_of_states_has_its_difference() {
    for (today, cluster, expected) in [
        ("Synced", "Synced", None),
        ("extra", "extra", None),
        ("hook", "absent", None),
        ("OutOfSync 1", "OutOfSync 1", None),
        ("OutOfSync 1", "OutOfSync 2", Some("would apply another manifest to")),
        (
            "OutOfSync",
            "OutOfSync",
            Some("is OutOfSync on both sides, and Redis does not have both manifests of"),
        ),
        ("Synced", "extra", Some("would prune")),
        ("absent", "extra", Some("would prune")),
        ("Synced", "OutOfSync", Some("would change")),
        ("absent", "OutOfSync", Some("would create")),
        ("absent", "Synced", Some("would begin to manage")),
        ("OutOfSync", "Synced", Some("would leave alone")),
        ("Synced", "Unknown", Some("cannot compare")),
        ("Synced", "absent", Some("would no longer manage")),
    ] {
        let expected = Vec::from_iter(expected.map(|verb| format!("{verb} ConfigMap shop/a")));
        assert_eq!(
            with_resource(cluster).differences_from(&with_resource(today)),
            expected,
            "{today}, {cluster}"
        );
    }
}

#[test]
fn error_on_both_sides_is_no_agreement() {
    let condition = json!({"type": COMPARISON_ERROR, "message": "no Git"});
    let failed = comparison(&json!({"sync": {"status": "Unknown"}, "conditions": [condition]})).unwrap();
    assert_eq!(failed.differences_from(&failed), ["fails at the control plane: no Git"]);
    assert_eq!(failed.differences_from(&with_resource("absent")), ["fails on the cluster: no Git"]);
}

#[test]
fn status_without_result_is_no_comparison() {
    assert!(comparison(&json!({"sync": {"status": ""}, "health": {}})).is_none());
}

#[test]
fn preview_can_neither_sync_nor_delete() {
    let preview = of_copy(object(json!({
        "metadata": {
            "name": "shop", "annotations": {annotation::SOURCE_UID: "u1"},
            "finalizers": ["resources-finalizer.argocd.argoproj.io"],
        },
        "spec": {"syncPolicy": {"automated": {"prune": true}, "syncOptions": ["ServerSideApply=true"]}},
        "operation": {"sync": {}},
    })));
    assert!(is_preview(&preview));
    assert_eq!(preview.metadata.finalizers, None);
    assert_eq!(preview.data, json!({"spec": {"syncPolicy": {"syncOptions": ["ServerSideApply=true"]}}}));
}

#[test]
fn removal_waits_for_sync_and_runs_no_hook() {
    let finalizers = ["resources-finalizer.argocd.argoproj.io", "post-delete-finalizer.argocd.argoproj.io"];
    let mut copy =
        object(json!({"metadata": {"name": "shop", "finalizers": finalizers}, "operation": {"sync": {}}}));
    assert_eq!(remove(&copy), Decision::Nothing);

    copy.set_field(field::OPERATION, None);
    let Decision::ReplaceThenDelete(last) = remove(&copy) else { panic!("{:?}", remove(&copy)) };
    assert!(last.metadata.finalizers.iter().flatten().next().is_none());
    assert_eq!(remove(&last), Decision::Delete);
}

#[test]
fn only_unreachable_repo_server_is_worth_waiting_for() {
    for (message, expected) in [
        (
            "rpc error: code = Unavailable desc = connection error: desc = \"transport: Error while dialing\"",
            true,
        ),
        ("rpc error: code = Unknown desc = authentication required", false),
    ] {
        let conditions = json!([{"type": COMPARISON_ERROR, "message": message}]);
        let failed = comparison(&json!({"sync": {"status": "Unknown"}, "conditions": conditions})).unwrap();
        assert_eq!(failed.lacks_repo_server(), expected, "{message}");
    }
}
