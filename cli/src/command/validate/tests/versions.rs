//! Versions of Argo CD and Kubernetes.

use tiphys_admin::agent_registry;
use tiphys_model::versions::{MinorVersion, Versions};

use super::*;

fn image(version: &str) -> Value {
    let container = json!({"name": "main", "image": format!("quay.io/argoproj/argocd:{version}")});
    json!({"spec": {"template": {"spec": {"containers": [container]}}}})
}

/// Stores the versions of an agent's cluster, as a principal does.
async fn report(world: &World, agent: &str, argocd: &str, kubernetes: &str) {
    let versions =
        Versions { agent: "0.1.0".to_owned(), argocd: argocd.to_owned(), kubernetes: kubernetes.to_owned() };
    let store = |entry: &mut agent_registry::Entry| entry.versions.clone_from(&versions);
    agent_registry::update(&world.control.api(), &agent.parse().unwrap(), store).await.unwrap();
}

/// Asserts that the findings are warnings, and begin with these texts when written as `SIDE: PROBLEM`.
async fn assert_warnings(world: &World, expected: &[&str]) {
    let found = world.findings(false).await;
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (finding, start) in found.iter().zip(expected) {
        assert!(format!("{}: {}", finding.side, finding.what).starts_with(start), "{finding:?}");
        assert_eq!(finding.severity, Severity::Warning);
    }
}

#[tokio::test]
async fn unsupported_versions_of_both_sides_are_named() {
    let world = sound().await;
    world.act(Change(Control, "deployment", "argocd-repo-server", image("v9.0.1"))).await;
    world.act(Change(Edge, "statefulset", "argocd-application-controller", image("v2.14.3"))).await;
    assert_warnings(&world, &["control plane: Argo CD 9.0 runs", "agent: Argo CD 2.14 runs"]).await;

    let control = gather::control_plane(&world.control, &OwnOptions::default()).await.unwrap();
    assert!(control.facts.kubernetes > MinorVersion::parse("1.0"));
}

#[tokio::test]
async fn reported_versions_of_registered_clusters_are_checked() {
    let world = sound().await;
    report(&world, "removed", "v2.14.3", "v1.20.0").await;
    report(&world, "edge-1", "v3.1.8", "v1.26.2").await;
    let expected = [
        "control plane: Argo CD 3.1 runs on cluster edge-1",
        "control plane: Kubernetes 1.26 runs on cluster edge-1",
    ];
    assert_warnings(&world, &expected).await;
}

#[tokio::test]
async fn reported_skew_matters_only_without_git_access() {
    let world = sound().await;
    world.act(Change(Control, "deployment", "argocd-repo-server", image("v3.4.3"))).await;
    for (rendered, argocd, expected) in
        [("edge-2", "v3.5.1", 0), ("edge-*", "v3.4.1", 0), ("edge-*", "v3.5.1", 1)]
    {
        let option = format!("--repo-server-agents={rendered}");
        let principal = with_options(&[&option], &PRINCIPAL);
        world.act(Change(Control, "deployment", "argocd-agent-principal", principal)).await;
        report(&world, "edge-1", argocd, "v1.34.3").await;
        let found = world.findings(false).await;
        let of_check = found.iter().filter(|finding| finding.check.id() == "argocd-versions");
        assert_eq!(of_check.count(), expected, "{rendered} {argocd}: {found:?}");
    }
}
