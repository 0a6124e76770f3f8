use kube::api::PostParams;
use serde_json::{Value, json};
use tiphys_apiserver::ApiServer;

use super::*;

fn site() -> Site {
    let server = ApiServer::new(tiphys_apiserver::Options::default());
    for documents in [
        include_str!("../../../../../manifests/crds/applications.yaml"),
        include_str!("../../../../../manifests/crds/appprojects.yaml"),
    ] {
        server.install_crds(documents).unwrap();
    }
    Site::new(server.client(), "default", "https://here")
}

async fn create(site: &Site, kind: Kind, object: Value) {
    let api = kinds::api(&site.client, kind, Some(&site.namespace));
    api.create(&PostParams::default(), &serde_json::from_value(object).unwrap()).await.unwrap();
}

async fn add_secret(site: &Site, name: &str, kind: &str, project: &str) {
    let data = json!({"url": format!("https://token@git.example.com/{name}"), "project": project, "password": "word"});
    let metadata = json!({"name": name, "labels": {label::SECRET_TYPE: kind}});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data});
    create(site, Kind::Repository, secret).await;
}

async fn add_project(site: &Site, name: &str, cluster: &str) {
    let spec = json!({"sourceNamespaces": ["*"], "destinations": [{"name": cluster, "namespace": "*"}]});
    let project = json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": name}, "spec": spec});
    create(site, Kind::AppProject, project).await;
}

async fn gaps(site: &Site, mode: Mode) -> String {
    gaps_of_cluster(site, &AgentName::new("edge-1").unwrap(), mode, None, &Clusters::default())
        .await
        .join("\n")
}

#[tokio::test]
async fn only_secrets_that_are_not_sent_are_named() {
    let site = site();
    add_project(&site, "shop", "edge-*").await;
    add_secret(&site, "sent", "repo-creds", "shop").await;
    assert_eq!(gaps(&site, Mode::Managed).await, "");

    add_secret(&site, "unscoped", "repository", "").await;
    let text = gaps(&site, Mode::Managed).await;
    assert!(text.contains(r#"patch secret unscoped --patch '{"stringData":{"project":"shop"}}'"#), "{text}");
    assert!(text.contains("tiphys agent upgrade edge-1 --rendering control-plane"), "{text}");

    add_project(&site, "bank", "vault").await;
    add_secret(&site, "foreign", "repo-creds", "bank").await;
    add_secret(&site, "needless", "repository", "bank").await;
    let text = gaps(&site, Mode::Managed).await;
    assert!(text.contains("foreign") && text.contains("PROJECT") && !text.contains("needless"), "{text}");
    assert!(!text.contains("token") && !text.contains("word"), "{text}");
    assert!(!gaps(&site, Mode::Autonomous).await.contains("--rendering"));
}

#[tokio::test]
async fn two_hundred_secrets_fit_on_a_screen() {
    let site = site();
    for number in 0..200 {
        add_secret(&site, &format!("repo-{number}"), "repository", "").await;
    }
    let text = gaps(&site, Mode::Managed).await;
    assert_eq!(text.matches(" repo-").count(), 200);
    assert!(text.lines().count() < 35, "{text}");
}

#[test]
fn plugins_and_tool_volumes_are_named() {
    let mount = |name: &str, path: &str| json!({"name": name, "mountPath": path});
    let usual = [mount("tls-certs", "/app/config/tls"), mount("plugins", "/home/argocd/cmp-server/plugins")];
    let mut pod = json!({
        "containers": [{"name": "main", "volumeMounts": usual}, {"name": "mesh"}],
        "initContainers": [{"name": "copyutil", "args": ["cp argocd /var/run/argocd/argocd-cmp-server"]}],
    });
    let gaps = |pod: &Value| gaps_in_tools(&serde_json::from_value(pod.clone()).unwrap()).join("\n");
    assert_eq!(gaps(&pod), "");

    pod["containers"][1] = json!({"name": "sops", "command": ["/var/run/argocd/argocd-cmp-server"]});
    pod["containers"][0]["volumeMounts"][0] = mount("tools", "/usr/local/bin/kustomize");
    let text = gaps(&pod);
    assert!(text.contains("sidecars sops.") && text.contains("tools (/usr/local/bin/kustomize)"), "{text}");

    let variables =
        json!([{"name": "ARGOCD_EXEC_TIMEOUT"}, {"name": "HTTPS_PROXY", "value": "confidential"}]);
    let main = json!({"name": "repo-server", "env": variables, "envFrom": [{"secretRef": {"name": "keys"}}]});
    let text = gaps(&json!({"containers": [pod["containers"][1], main]}));
    assert!(
        text.contains("sidecars sops.") && text.contains("variables HTTPS_PROXY, of Secret keys."),
        "{text}"
    );
}

#[tokio::test]
async fn principal_of_an_earlier_release_is_named() {
    let container =
        Container { image: Some("registry:5000/tiphys:0.2.0".to_owned()), ..Container::default() };
    let principal = Installation { container: Some(container), ..Installation::default() };
    let warning = gap_of_principal(&site(), &principal).await.unwrap();
    assert!(warning.contains("older than 0.3.0"), "{warning}");
}
