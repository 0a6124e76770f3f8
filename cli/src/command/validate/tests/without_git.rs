//! A cluster without Git access.

use super::*;

#[tokio::test]
async fn each_step_to_a_cluster_without_git_is_named() {
    let world = sound().await;
    let principal =
        |more| Change(Control, "deployment", "argocd-agent-principal", with_options(more, &PRINCIPAL));
    let agent = |more| Change(Edge, "deployment", "argocd-agent-agent", with_options(more, &AGENT));
    let mut params = named("ConfigMap", "argocd-cmd-params-cm");
    params["data"] = json!({"repo.server": "argocd-agent-agent-repo-server:8081", "controller.repo.server.plaintext": "true"});
    let mut credentials = secret("git", "Opaque", &json!({}));
    credentials["metadata"]["labels"] = json!({"argocd.argoproj.io/secret-type": "repo-creds"});
    let with_tls = json!({"data": {"controller.repo.server.plaintext": null}});
    for (act, expected) in [
        (principal(&["--repo-server-agents=edge-*"]), Some("the agent serves no manifests")),
        (agent(&["--repo-server-port=8081"]), Some("asks argocd-repo-server:8081 for manifests")),
        (Create(Edge, "config map", params), Some("plaintext is true")),
        (Change(Edge, "config map", "argocd-cmd-params-cm", with_tls), None),
        // It needs no project, because no cluster gets it.
        (Create(Control, "secret", credentials.clone()), None),
        (Create(Edge, "secret", credentials), Some("needs no repository Secrets, but has git")),
        (Delete(Control, "secret", "git"), Some("but has git")),
        (principal(&["--repo-server-agents=egde-*"]), Some("renders no manifests for edge-1")),
    ] {
        world.act(act).await;
        let found = world.findings(false).await;
        assert_eq!(found.len(), usize::from(expected.is_some()), "{expected:?}: {found:?}");
        assert!(
            found.iter().zip(expected).all(|(found, text)| found.what.contains(text)),
            "{expected:?}: {found:?}"
        );
    }
}
