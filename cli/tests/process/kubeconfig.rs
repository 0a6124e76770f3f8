//! `tiphys kubeconfig`: entries that users added themselves are kept.

use std::path::Path;

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;
use serde_json::{Value, json};

use crate::operator::operator;

const THEIRS: &str = "\
current-context: edge-1
clusters: [{name: edge-1, cluster: {server: 'https://10.0.0.1'}}]
users: [{name: edge-1, user: {token: admin}}]
contexts: [{name: edge-1, context: {cluster: edge-1, user: edge-1}}]
";

fn read(path: &Path) -> Value {
    serde_saphyr::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_entries_are_replaced_only_on_demand() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.does("agent create edge-1").await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("kubeconfig");
    std::fs::write(&file, THEIRS).unwrap();
    let line = format!("kubeconfig --agent edge-1 --output {}", file.display());
    for (more, code, answer) in [
        ("", 1, "already has \"edge-1\" as cluster and user"),
        ("--use", 1, "--replace"),
        ("--context=a\u{1b}b", 2, "--context"),
        ("--server garbage", 2, "https://HOST:PORT"),
        ("--server http://proxy:9090", 2, "https://HOST:PORT"),
        ("--server https://", 2, "https://HOST:PORT"),
        ("--server https://ada@proxy:9090", 2, "https://HOST:PORT"),
        ("--server https://proxy:9090?agentName=edge-2", 2, "https://HOST:PORT"),
        ("--tls-server-name a/b", 2, "--tls-server-name"),
    ] {
        let run = operator.run(&format!("{line} {more}")).await;
        assert_eq!(run.code, Some(code), "{more}: {}", run.stderr);
        assert!(run.stderr.contains(answer), "{more}: {}", run.stderr);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), THEIRS, "{more}");
    }
    // Another name adds a context, and the command may replace its own entries.
    operator.does(&format!("{line} --context proxied")).await;
    operator.does(&format!("{line} --context proxied --server https://[::1]:9090")).await;
    let document = read(&file);
    assert_eq!(document["clusters"][0]["cluster"]["server"], "https://10.0.0.1");
    assert_eq!(document["users"][0]["user"], json!({"token": "admin"}));
    assert_eq!(document["clusters"][1]["cluster"]["server"], "https://[::1]:9090");
    assert_eq!(document["contexts"].as_array().unwrap().len(), 2);
    assert_eq!(document["current-context"], "edge-1");
    // kube ignores the extensions that mark the entries.
    kube::config::Kubeconfig::read_from(&file).unwrap();
    operator.does(&format!("{line} --replace")).await;
    assert_eq!(read(&file)["users"][0]["user"].get("token"), None);

    // Replacing the context of another agent needs --replace.
    operator.does("agent create edge-2").await;
    let other = format!("kubeconfig --agent edge-2 --context proxied --output {}", file.display());
    assert_eq!(operator.run(&other).await.code, Some(1));
    operator.does(&format!("{other} --replace")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relabelled_cluster_secret_is_found() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.does("agent create edge-1").await;
    let secrets: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    let mut secret = secrets.get("cluster-edge-1").await.unwrap();
    // As after `argocd cluster set edge-1 --label region=eu`.
    let labels = [("argocd.argoproj.io/secret-type", "cluster"), ("region", "eu")];
    secret.metadata.labels = Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    secrets.replace("cluster-edge-1", &PostParams::default(), &secret).await.unwrap();
    operator.does("kubeconfig --agent edge-1 --output -").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn context_is_added_to_the_file_that_was_read() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.does("agent create edge-1").await;
    operator.does("kubeconfig edge-1").await;
    let document = read(Path::new(&operator.control.kubeconfig));
    assert_eq!(
        (&document["contexts"][1]["name"], &document["current-context"]),
        (&json!("edge-1"), &json!("here"))
    );
}
