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
    let server = |address: &str| {
        Change(Edge, "ConfigMap", "argocd-cmd-params-cm", json!({"data": {"repo.server": address}}))
    };
    let mut settings = named("ConfigMap", "argocd-cm");
    settings["data"] = json!({"kustomize.buildOptions": "--enable-helm"});
    for (act, expected) in [
        (principal(&["--repo-server-agents=edge-*"]), Some("the agent serves no manifests")),
        (agent(&["--repo-server-port=8081"]), Some("asks argocd-repo-server:8081 for manifests")),
        (Create(Edge, "ConfigMap", params), Some("plaintext is true")),
        (Change(Edge, "ConfigMap", "argocd-cmd-params-cm", with_tls), None),
        (server("argocd-agent-agent-repo-server:8080"), Some("not the name and port")),
        (server("argocd-agent-repo-sever:8081"), Some("not the name and port")),
        (server("argocd-agent-agent-repo-server.argocd.svc:8081"), None),
        (Create(Edge, "ConfigMap", settings), Some("differs from the cluster's in kustomize.buildOptions")),
        (Delete(Edge, "ConfigMap", "argocd-cm"), None),
        // It needs no project, because no cluster gets it.
        (Create(Control, "secret", credentials.clone()), None),
        (Create(Edge, "secret", credentials), Some("needs no repository Secrets, but has git")),
        (Delete(Control, "secret", "git"), Some("but has git")),
        (principal(&["--repo-server-agents=egde-*"]), Some("renders no manifests for edge-1")),
        (agent(&[]), Some("but the agent has no --repo-server-port")),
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
