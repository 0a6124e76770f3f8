//! Autonomous agents.

use super::*;

#[tokio::test]
async fn autonomous_agent_ignores_principals_mapping() {
    let world = sound().await;
    let by_destination = with_options(&["--destination-based-mapping"], &PRINCIPAL);
    world.act(Change(Control, "deployment", "argocd-agent-principal", by_destination)).await;
    let autonomous = with_options(
        &["--agent-mode=autonomous", "--server-address=principal.example"],
        &["agent", "--creds=mtls:any"],
    );
    world.act(Change(Edge, "deployment", "argocd-agent-agent", autonomous)).await;
    world
        .act(Create(Control, "application", application(json!({"argocd.argoproj.io/source-uid": "u"}))))
        .await;
    assert_eq!(world.findings(false).await, []);
}

#[tokio::test]
async fn autonomous_agent_with_copies_is_mode_mismatch() {
    let world = sound().await;
    world.act(Create(Control, "application", application(json!({})))).await;
    let original = api(&world.control, "application", Some("edge-1")).get("guestbook").await.unwrap();
    let mut copy = application(json!({"argocd.argoproj.io/source-uid": original.metadata.uid}));
    copy["metadata"]["namespace"] = json!("argocd");
    world.act(Create(Edge, "application", copy)).await;
    let autonomous = with_options(
        &["--agent-mode=autonomous", "--server-address=principal.example"],
        &["agent", "--creds=mtls:any"],
    );
    world.act(Change(Edge, "deployment", "argocd-agent-agent", autonomous)).await;
    let found = world.findings(false).await;
    assert_eq!(found.len(), 1, "{found:#?}");
    assert!(
        found[0].check.id() == "mode-mismatch"
            && found[0].what.contains("the control plane owns 1 Application of its cluster")
    );
}
