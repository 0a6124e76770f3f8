//! Applications that do not reach the cluster that they are meant for.

use super::*;

#[tokio::test]
async fn unserved_namespace_and_held_deletion_are_found() {
    let world = sound().await;
    let by_destination = with_options(&["--destination-based-mapping"], &PRINCIPAL);
    world.act(Change(Control, "deployment", "argocd-agent-principal", by_destination)).await;
    world
        .act(Change(
            Edge,
            "deployment",
            "argocd-agent-agent",
            with_options(&["--destination-based-mapping"], &AGENT),
        ))
        .await;
    world.act(Create(Control, "namespace", named("Namespace", "team"))).await;
    let mut left_out = application(json!({}));
    left_out["metadata"]["namespace"] = json!("team");
    left_out["spec"]["destination"] = json!({"name": "edge-1"});
    world.act(Create(Control, "application", left_out)).await;
    let held = json!({"total": 1, "held": [{
        "agent": "edge-1", "kind": "Application", "namespace": "team", "name": "guestbook", "uid": "u",
        "reason": "not-served", "since": "2026-12-18T03:00:00Z",
    }]});
    let mut map = named("ConfigMap", "tiphys-held-deletions");
    map["data"] = json!({"listing": held.to_string()});
    world.act(Create(Control, "ConfigMap", map)).await;
    let found = world.findings(false).await;
    let checks: Vec<_> = found.iter().map(|finding| finding.check.id()).collect();
    assert_eq!(checks, ["namespace-not-served", "deletions-held"], "{found:#?}");
    assert!(found[0].remedy.contains("add team to --allowed-namespaces"), "{found:#?}");
    assert!(
        found[1].what.contains("team/guestbook") && found[1].remedy.contains("correct the option"),
        "{found:#?}"
    );
}

#[tokio::test]
async fn denial_beside_wildcard_is_found() {
    let world = sound().await;
    for (denial, is_found) in [
        (json!({"name": "!edge-2", "server": "*", "namespace": "*"}), true),
        (json!({"name": "!edge-2", "server": "*", "namespace": "shop"}), true),
        (json!({"name": "*", "server": "!https://office", "namespace": "*"}), true),
        (json!({"name": "!edge-2", "server": "*"}), false),
        (json!({"name": "!edge-2", "namespace": "*"}), false),
        (json!({"server": "*", "namespace": "!kube-system"}), false),
    ] {
        let patch = json!({"spec": {"destinations": [{"name": "edge-*", "namespace": "*"}, denial]}});
        world.act(Change(Control, "project", "default", patch)).await;
        let found = world.findings(false).await;
        let checks: Vec<_> = found.iter().map(|finding| finding.check.id()).collect();
        assert_eq!(checks.contains(&"project-denial"), is_found, "{denial}: {found:#?}");
    }
}

#[tokio::test]
async fn destination_on_other_cluster_is_found() {
    let world = sound().await;
    let mut office = secret(
        "cluster-office",
        "Opaque",
        &json!({"name": b64(b"office"), "server": b64(b"https://office")}),
    );
    office["metadata"]["labels"] = json!({"argocd.argoproj.io/secret-type": "cluster"});
    world.act(Create(Control, "secret", office)).await;
    for (name, destination) in [("a", "edge-1"), ("b", "in-cluster"), ("c", "office")] {
        let mut application = application(json!({}));
        application["metadata"]["name"] = json!(name);
        application["spec"]["destination"] = json!({ "name": destination });
        world.act(Create(Control, "application", application)).await;
    }
    let found = world.findings(false).await;
    let found = found.iter().filter(|finding| finding.check.id().starts_with("destination"));
    let found: Vec<_> = found.map(|finding| (finding.check.id(), finding.what.as_str())).collect();
    let [("destination-invalid", invalid), ("destination-ignored", ignored)] = found.as_slice() else {
        panic!("{found:#?}")
    };
    assert!(invalid.contains("edge-1/c: application destination office is not"), "{invalid}");
    assert!(ignored.starts_with("1 Applications") && ignored.contains("edge-1/b"), "{ignored}");
}
