//! Logs of a principal and an agent.

use std::process::Command;

use kube::api::PostParams;
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_core::process::options::LogLevels;
use tiphys_model::Kind;

use crate::harness::fleet::{Fleet, merge};

/// In objects, and the same in base64.
const SECRET: [&str; 2] = ["planted-secret", "cGxhbnRlZC1zZWNyZXQ="];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repository_secret_reaches_cluster() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    tracing::trace!(target: "tiphys_kube", "all levels are shown");
    let secret = SECRET[0];
    let repository = |name: &str, kind: &str| -> DynamicObject {
        let data = json!({"url": "https://git.example.com", "project": "default", "password": secret, "sshPrivateKey": secret});
        let labels = json!({"argocd.argoproj.io/secret-type": kind});
        let object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": labels}, "stringData": data});
        serde_json::from_value(object).unwrap()
    };
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"},
        "spec": {"destinations": [{"name": "*", "namespace": "*"}], "sourceRepos": ["*"], "sourceNamespaces": ["*"]},
    });
    let project: DynamicObject = serde_json::from_value(project).unwrap();
    fleet.at_control(Kind::AppProject, "edge").create(&PostParams::default(), &project).await.unwrap();
    let repositories = fleet.at_control(Kind::Repository, "edge");
    for (name, kind) in [("repository", "repository"), ("credentials", "repo-creds")] {
        repositories.create(&PostParams::default(), &repository(name, kind)).await.unwrap();
    }
    fleet.create("edge", "guestbook").await;
    let helm = json!({"values": secret, "valuesObject": {"a": secret}, "parameters": [{"name": "a", "value": secret}]});
    let there = fleet.at_control(Kind::Application, "edge");
    merge(&there, "guestbook", json!({"spec": {"source": {"helm": helm}}})).await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    let has_secret =
        |object: &DynamicObject| SECRET.iter().any(|text| object.data.to_string().contains(text));
    Fleet::until_is(&here, "guestbook", "the values", has_secret).await;
    Fleet::until_is(&fleet.at_cluster(Kind::Repository, "edge"), "repository", "the password", has_secret)
        .await;
    // Edits that are reverted, and a comparison of all objects.
    merge(&here, "guestbook", json!({"spec": {"source": {"helm": {"values": "x"}}}})).await;
    fleet.kill_principal();
    fleet.start_principal().await;
    Fleet::until_is(&here, "guestbook", "the reverted values", |app| {
        app.data["spec"]["source"]["helm"]["values"] == secret
    })
    .await;
    fleet.until_quiet().await;
}

#[test]
fn trace_log_contains_no_secrets() {
    let levels = LogLevels::new(["trace"]).unwrap().directives();
    let run = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "observability::logs::repository_secret_reaches_cluster", "--nocapture"])
        .env("RUST_LOG", levels)
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&run.stdout) + String::from_utf8_lossy(&run.stderr);
    assert!(
        run.status.success() && log.contains("1 passed") && log.contains("all levels are shown"),
        "{log}"
    );
    for line in log.lines() {
        assert!(SECRET.iter().all(|text| !line.contains(text)), "{line}");
    }
}
