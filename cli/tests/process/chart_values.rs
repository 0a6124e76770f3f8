//! The values of the agent's chart, as `agent add`, `agent values` and `agent upgrade` take them from the control plane.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

use crate::operator::{Operator, operator};

const IMAGE: &str = "mirror.example.com/argocd:v3.4.3";

/// Returns a control plane whose Argo CD has a mirrored image, settings of each treatment, and server-side diff by a flag.
async fn with_argocd() -> Operator {
    let operator = operator().await;
    operator.does("pki init --dns localhost").await;
    let client = &operator.control.client;
    let data =
        json!({"installationID": "a", "resource.exclusions": "[{kinds: [Pod]}]", "oidc.config": "secret"});
    let map = serde_json::from_value(json!({"metadata": {"name": "argocd-cm"}, "data": data})).unwrap();
    Api::<ConfigMap>::namespaced(client.clone(), "argocd")
        .create(&PostParams::default(), &map)
        .await
        .unwrap();
    let container = json!({"name": "main", "image": IMAGE, "args": ["--server-side-diff-enabled"]});
    add_component(&operator, "application-controller", container).await;
    operator
}

async fn add_component(operator: &Operator, name: &str, container: Value) {
    let labels = json!({"app.kubernetes.io/part-of": "argocd", "app.kubernetes.io/component": name});
    let pod = json!({"containers": [container], "imagePullSecrets": [{"name": "mirror"}]});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let deployment =
        serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}, "spec": spec}));
    let deployments = Api::<Deployment>::namespaced(operator.control.client.clone(), "argocd");
    deployments.create(&PostParams::default(), &deployment.unwrap()).await.unwrap();
}

async fn values(operator: &Operator, flags: &str) -> Value {
    let printed = operator.does(&format!("agent values --server localhost:1 {flags}")).await.stdout;
    serde_saphyr::from_str(&printed).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_have_image_and_settings_that_are_not_sent() {
    let operator = with_argocd().await;
    let managed = values(&operator, "").await;
    let expected = json!({
        "install": true,
        "rendering": "cluster",
        "image": IMAGE,
        "repoServer": {"image": ""},
        "imagePullSecrets": ["mirror"],
        "cm": [{"name": "installationID", "value": "a"}],
        "params": [{"name": "controller.diff.server.side", "value": "true"}],
        "env": [],
    });
    assert_eq!(managed["argocd"], expected);
    assert_eq!(managed["params"]["agent.sync-settings"], true);

    let autonomous = values(&operator, "--mode autonomous").await;
    assert_eq!(autonomous["argocd"]["cm"][1]["name"], "resource.exclusions");
    let unreported = operator.run("agent values edge-1 --server localhost:1").await;
    assert!(
        unreported.code != Some(0) && unreported.stderr.contains("--install-argocd"),
        "{}",
        unreported.stderr
    );
    let own = values(&operator, "--install-argocd false").await;
    assert_eq!(own["argocd"], json!({"install": false, "rendering": "cluster"}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_installs_argocd_unless_manifests_are_given() {
    let operator = with_argocd().await;
    for (flags, installs, applies) in [
        ("", true, false),
        ("--argocd-manifests none", false, false),
        ("--argocd-manifests core.yaml", false, true),
    ] {
        let printed =
            operator.does(&format!("agent add edge-1 --server localhost:1 -o json {flags}")).await.stdout;
        let added: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(added["command"].as_str().unwrap().contains("argocd.install=auto"), installs, "{flags}");
        assert_eq!(added["prerequisites"].as_str().unwrap().contains("core.yaml"), applies, "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_changes_choices_of_cluster_only_on_request() {
    let operator = with_argocd().await;
    operator.does("agent create edge-1").await;
    let unknown = operator.run("agent upgrade edge-1").await;
    assert!(unknown.code != Some(0) && unknown.stderr.contains("--mode"), "{}", unknown.stderr);

    let upgrade = async |flags: &str| {
        operator.does(&format!("agent upgrade edge-1 --mode managed {flags}")).await.stdout
    };
    let plain = upgrade("").await;
    assert!(plain.starts_with("helm upgrade --reset-then-reuse-values") && plain.contains(IMAGE), "{plain}");
    for kept in ["argocd.rendering", "argocd.install", "sync-settings", "resourceProxy", "server"] {
        assert!(!plain.replace("server.side", "").contains(kept), "{kept} in {plain}");
    }

    assert!(upgrade("--overwrite-settings").await.contains("sync-settings=true"));
    let autonomous = operator.does("agent upgrade edge-1 --mode autonomous").await.stdout;
    assert!(autonomous.contains(IMAGE) && !autonomous.contains("argocd.cm"), "{autonomous}");

    let before = operator.kept().await;
    upgrade("--rendering control-plane --dry-run").await;
    assert_eq!(operator.kept().await, before);
    upgrade("--rendering control-plane").await;
    let secret = operator.secret(&operator.control, "cluster-edge-1").await;
    assert_eq!(secret.labels()["tiphys.io/rendering"], "control-plane");
    assert!(upgrade("").await.contains("argocd.rendering=control-plane"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_on_cluster_of_other_agent_is_refused() {
    let operator = with_argocd().await;
    operator.does("agent create edge-1").await;
    operator.does("agent create edge-2").await;
    operator.does_to_agent("pki issue agent edge-1").await;
    operator.does_to_agent("agent upgrade edge-1 --mode managed").await;

    let line = format!("agent upgrade edge-2 --mode managed --agent-kubeconfig {}", operator.edge.kubeconfig);
    let refused = operator.run(&line).await;
    assert!(refused.stderr.contains("runs the agent edge-1"), "{}", refused.stderr);
    assert_eq!((refused.code, refused.stdout.as_str()), (Some(1), ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_have_own_image_of_repo_server() {
    let operator = with_argocd().await;
    add_component(&operator, "repo-server", json!({"name": "main", "image": "example.com/sops:1"})).await;
    let argocd = &values(&operator, "").await["argocd"];
    assert_eq!(argocd["image"], IMAGE);
    assert_eq!(argocd["repoServer"]["image"], "example.com/sops:1");
}
