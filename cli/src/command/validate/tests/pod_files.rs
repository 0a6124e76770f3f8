//! Options that name files which exist only in the pod of the principal or agent.

use super::*;

#[tokio::test]
async fn file_only_in_agents_pod_is_reported_as_not_checked() {
    let world = sound().await;
    let with_password = with_options(&["--creds=userpass:/only/in/pod"], &AGENT[..3]);
    world.act(Change(Edge, "deployment", "argocd-agent-agent", with_password)).await;

    let found = world.findings(false).await;
    let [finding] = found.as_slice() else { panic!("{found:#?}") };
    assert_eq!((finding.side, finding.check.id()), ("agent", "not-checked"));
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.what.contains("/only/in/pod"), "{finding:?}");
    assert!(finding.remedy.contains("validate agent -- "), "{finding:?}");
}
