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

#[tokio::test]
async fn mapping_is_compared_only_with_the_principals_real_one() {
    let world = sound().await;
    let by_destination = "--destination-based-mapping";
    let key_file = "--jwt-key=/only/in/pod";
    let principal = |more: &[&str]| {
        Change(Control, "deployment", "argocd-agent-principal", with_options(more, &PRINCIPAL))
    };
    let agent = with_options(&[by_destination], &AGENT);
    world.act(Change(Edge, "deployment", "argocd-agent-agent", agent)).await;

    for (act, expected) in [
        (principal(&[key_file, by_destination]), vec!["not-checked"]),
        (principal(&[key_file]), vec!["mapping-mismatch", "not-checked"]),
        (Delete(Control, "deployment", "argocd-agent-principal"), vec!["workload-missing"]),
    ] {
        world.act(act).await;
        let found = world.findings(false).await;
        let checks: Vec<&str> = found.iter().map(|finding| finding.check.id()).collect();
        assert_eq!(checks, expected, "{found:#?}");
    }
}
