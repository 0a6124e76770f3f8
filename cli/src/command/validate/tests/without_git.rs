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

/// Returns the findings of the check with this ID, each as its severity and its text.
async fn findings_of(world: &World, id: &str) -> Vec<String> {
    let found = world.findings(false).await;
    let of_check = found.iter().filter(|finding| finding.check.id() == id);
    of_check.map(|finding| format!("{:?}: {}", finding.severity, finding.what)).collect()
}

fn render_for(agents: &str) -> Act {
    let option = format!("--repo-server-agents={agents}");
    Change(Control, "deployment", "argocd-agent-principal", with_options(&[&option], &PRINCIPAL))
}

#[tokio::test]
async fn app_of_apps_is_found_before_the_agent_is_switched() {
    let world = sound().await;
    let mut root = application(json!({}));
    root["spec"]["destination"] = json!({"name": "edge-1"});
    root["status"] = json!({"resources": [{"group": "argoproj.io", "kind": "Application", "name": "web"}]});
    let plain = json!({"status": {"resources": [{"kind": "ConfigMap", "name": "web"}]}});
    world.act(Create(Control, "application", root)).await;
    for (agents, expected) in [("edge-2", 0), ("edge-*", 1)] {
        world.act(render_for(agents)).await;
        let found = findings_of(&world, "children-not-rendered").await;
        assert_eq!(found.len(), expected, "{found:?}");
        assert!(found.iter().all(|found| found.contains("edge-1/guestbook")), "{found:?}");
    }

    let originals = api(&world.control, "application", Some("edge-1"));
    originals.patch("guestbook", &PatchParams::default(), &Patch::Merge(plain)).await.unwrap();
    assert_eq!(findings_of(&world, "children-not-rendered").await, [""; 0]);
}

#[tokio::test]
async fn versions_of_controller_and_repo_server_are_compared() {
    let world = sound().await;
    world.act(render_for("edge-1")).await;
    let agent = with_options(&["--repo-server-port=8081"], &AGENT);
    world.act(Change(Edge, "deployment", "argocd-agent-agent", agent)).await;
    let image = |version: &str| {
        let container = json!({"name": "main", "image": format!("quay.io/argoproj/argocd:{version}")});
        json!({"spec": {"template": {"spec": {"containers": [container]}}}})
    };
    let controller =
        |version: &str| Change(Edge, "statefulset", "argocd-application-controller", image(version));
    let repo_server = |version: &str| Change(Control, "deployment", "argocd-repo-server", image(version));
    let mut verifying = project();
    verifying["spec"]["sourceIntegrity"] = json!({"git": {"policies": []}});
    for (act, expected) in [
        (repo_server("v3.4.3"), None),
        (controller("v3.4.1"), None),
        (controller("v3.5.1"), Some("Warning: the cluster's controller has Argo CD 3.5")),
        (Create(Edge, "project", verifying), Some("Error")),
        (repo_server("v3.5.0"), None),
        (controller("v3.4.3"), Some("Error")),
        (controller("latest"), None),
    ] {
        world.act(act).await;
        let found = findings_of(&world, "argocd-versions").await;
        assert_eq!(found.len(), usize::from(expected.is_some()), "{expected:?}: {found:?}");
        assert!(found.iter().zip(expected).all(|(found, start)| found.starts_with(start)), "{found:?}");
    }
}

#[tokio::test]
async fn label_of_the_cluster_secret_is_checked() {
    let world = sound().await;
    let label = |value: Value| {
        Change(
            Control,
            "secret",
            "cluster-edge-1",
            json!({"metadata": {"labels": {"tiphys.io/rendering": value}}}),
        )
    };
    let agent = with_options(&["--repo-server-port=8081"], &AGENT);
    for (act, expected) in [
        (label(json!("cluster")), None),
        (label(json!("controlplane")), Some("neither cluster nor control-plane")),
        (label(json!("control-plane")), Some("has the label tiphys.io/rendering, so")),
        (Change(Edge, "deployment", "argocd-agent-agent", agent), None),
        (label(Value::Null), Some("renders no manifests for edge-1")),
    ] {
        world.act(act).await;
        let found = findings_of(&world, "repo-server-mismatch").await;
        assert_eq!(found.len(), usize::from(expected.is_some()), "{expected:?}: {found:?}");
        assert!(found.iter().zip(expected).all(|(found, text)| found.contains(text)), "{found:?}");
    }
}

#[tokio::test]
async fn repository_of_an_autonomous_application_is_named() {
    let world = sound().await;
    let copy = application(json!({tiphys_model::argocd::annotation::SOURCE_UID: "1"}));
    world.act(Create(Control, "application", copy)).await;
    world.act(Create(Control, "secret", secret("argocd-secret", "Opaque", &json!({})))).await;
    let found = findings_of(&world, "autonomous-repository").await;
    assert!(found.len() == 1 && found[0].contains("https://example.com/r"), "{found:?}");

    let mut template = secret("git", "Opaque", &json!({"url": b64(b"https://example.com")}));
    template["metadata"]["labels"] = json!({"argocd.argoproj.io/secret-type": "repo-creds"});
    world.act(Create(Control, "secret", template)).await;
    assert_eq!(findings_of(&world, "autonomous-repository").await, [""; 0]);
}

#[tokio::test]
async fn sync_impersonation_without_permission_is_named() {
    let world = sound().await;
    let mut project = project();
    project["spec"]["destinationServiceAccounts"] =
        json!([{"server": "*", "namespace": "*", "defaultServiceAccount": "ci:deployer"}]);
    world.act(Create(Edge, "project", project)).await;
    let mut copy = application(json!({}));
    copy["metadata"]["namespace"] = json!("argocd");
    world.act(Create(Edge, "application", copy)).await;
    assert_eq!(findings_of(&world, "sync-impersonation").await, [""; 0]);

    let mut settings = named("ConfigMap", "argocd-cm");
    settings["data"] = json!({"application.sync.impersonation.enabled": "true"});
    world.act(Create(Control, "ConfigMap", settings)).await;
    let own = OwnOptions::default();
    let control = gather::control_plane(&world.control, &own).await.unwrap();
    let mut edge = gather::edge(&world.edge, &own, None).await.unwrap();
    for (may_impersonate, expected) in [(Some(true), 0), (Some(false), 1), (None, 1)] {
        edge.facts.may_impersonate = may_impersonate;
        let mut found = judge(&control, Some(&edge), clock::now());
        found.retain(|finding| finding.check.id() == "sync-impersonation");
        assert_eq!(found.len(), expected, "{found:?}");
        assert!(found.iter().all(|it| it.remedy.contains("--resource-name deployer ")), "{found:?}");
    }
}
