//! From an empty control plane to a connected cluster: `pki init`, `agent add`, and the chart's `join`.

use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{DeleteParams, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_core::security::join_token::hash_secret;

use crate::operator::{Operator, operator};
use crate::{Run, tiphys};

const CERTIFICATE: &str = "argocd-agent-client-tls";

impl Operator {
    /// The token in the command that `agent add` prints.
    async fn add(&self, port: &str) -> String {
        let printed = self.does(&format!("agent add edge-1 --server localhost:{port}")).await.stdout;
        let words = shlex::split(&printed).unwrap();
        assert_eq!(words[..3], ["helm", "upgrade", "--install"], "stdout has nothing but the command");
        assert!(words.contains(&format!(r"params.agent\.server\.port={port}")), "{words:?}");
        words.iter().find_map(|word| word.strip_prefix("join.token=")).unwrap().to_owned()
    }

    /// Joins as the init container does.
    async fn init(&self, port: &str, token: &str) -> Run {
        let edge = &self.edge.kubeconfig;
        self.run(&format!(
            "join --idempotent --server=localhost:{port} --token {token} --agent-kubeconfig {edge}"
        ))
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_cluster_joins_once_for_each_token() {
    let operator = operator().await;
    operator.does("pki init --dns localhost").await;
    let (_principal, port) = operator.control.principal();
    let certificate = async || operator.secret(&operator.edge, CERTIFICATE).await.data;

    let first = operator.add(&port).await;
    Api::<Namespace>::all(operator.control.client.clone()).get("edge-1").await.unwrap();
    assert_eq!(
        operator.init("1", &first).await.code,
        Some(1),
        "the pod must not start without a certificate"
    );
    assert_eq!(operator.init(&port, &first).await.code, Some(0));
    let joined = certificate().await;
    operator.edge.agent(&port, &[]).wait_for("connected to the principal");

    let restart = operator.init("1", &first).await;
    assert_eq!(
        (restart.code, restart.stderr.trim()),
        (Some(0), "this cluster has already joined with this token")
    );

    assert_eq!(operator.init(&port, &operator.add(&port).await).await.code, Some(0));
    let rejoined = certificate().await;
    assert_ne!(rejoined, joined);

    // As after `helm rollback`.
    let outdated = operator.init(&port, &first).await;
    assert!(
        outdated.code == Some(0) && outdated.stderr.contains("keeps the certificate"),
        "{}",
        outdated.stderr
    );
    let other = operator.does("agent token create edge-2").await.stdout;
    let foreign = operator.init(&port, other.trim()).await;
    assert!(foreign.code == Some(1) && foreign.stderr.contains("is agent edge-1"), "{}", foreign.stderr);
    assert_eq!(certificate().await, rejoined);

    // Before it has joined, and after.
    operator.add(&port).await;
    for agent in ["edge-2", "edge-1"] {
        operator.does(&format!("agent delete {agent} --yes --force")).await;
    }
    assert_eq!(operator.does("agent token list -o json").await.stdout, "[]\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_cluster_gets_labels_and_starts_without_token() {
    let operator = operator().await;
    operator.does("pki init --dns localhost").await;
    let (_principal, port) = operator.control.principal();
    let add = format!("agent add edge-1 --server localhost:{port}");
    assert_eq!(operator.run(&format!("{add} --label a!b=c")).await.code, Some(2));
    let labelled = format!("{add} --label env=test,zone=3 --rendering control-plane -o json");
    let added = operator.does(&labelled).await.stdout;
    let added: Value = serde_json::from_str(&added).unwrap();
    assert_eq!(added["server"], format!("localhost:{port}"));

    // The Secret of the chart's join.existingSecret is missing, before and after the join.
    let edge = &operator.edge.kubeconfig;
    let without_token = format!("join --idempotent --server=localhost:{port} --agent-kubeconfig {edge}");
    assert_eq!(operator.run(&without_token).await.code, Some(2));
    assert_eq!(operator.init(&port, added["token"].as_str().unwrap()).await.code, Some(0));
    assert!(operator.does(&without_token).await.stderr.contains("keeps the certificate"));

    let secret = operator.secret(&operator.control, "cluster-edge-1").await;
    assert_eq!(secret.labels()["env"], "test");
    assert_eq!(secret.labels()["zone"], "3");
    assert_eq!(secret.labels()["tiphys.io/rendering"], "control-plane");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declared_token_is_listed_and_joins_with_name_and_ca() {
    let operator = operator().await;
    operator.does("pki init --dns localhost").await;
    let (_principal, port) = operator.control.principal();
    let token = format!("stores.{}", "a".repeat(32));
    let secrets: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    for (name, expires) in [("stores", "2999-01-01T00:00:00Z"), ("typo", "soon")] {
        let metadata =
            json!({"name": format!("tiphys-join-token-{name}"), "labels": {"tiphys.io/join-tokens": "true"}});
        let data = json!({"agentPattern": "store-*", "expires": expires, "tokenHash": hash_secret(token.as_bytes())});
        let secret = serde_json::from_value(json!({"metadata": metadata, "stringData": data})).unwrap();
        secrets.create(&PostParams::default(), &secret).await.unwrap();
    }
    let listed = operator.does("agent token list -o json").await;
    let rows: Value = serde_json::from_str(&listed.stdout).unwrap();
    assert_eq!(rows[0]["agent"], "store-*");
    assert_eq!(rows[1]["state"], "invalid");
    assert!(listed.stderr.contains("expires must be"), "{}", listed.stderr);

    let incomplete = operator.init(&port, &token).await;
    assert!(incomplete.code == Some(2) && incomplete.stderr.contains("join.ca"), "{}", incomplete.stderr);

    let ca = operator.secret(&operator.control, "argocd-agent-ca").await.data.unwrap();
    let ca = String::from_utf8(ca["tls.crt"].0.clone()).unwrap();
    let mut join = tiphys();
    join.args(["join", "--idempotent", "--agent-kubeconfig", operator.edge.kubeconfig.as_str()]);
    join.arg(format!("--server=localhost:{port}"));
    join.env("TIPHYS_JOIN_TOKEN", &token).env("TIPHYS_JOIN_NAME", "store-1").env("TIPHYS_JOIN_CA_DATA", ca);
    let run: Run = tokio::task::spawn_blocking(move || join.output().unwrap().into()).await.unwrap();
    assert!(run.code == Some(0) && run.stderr.contains("joined as store-1"), "{}", run.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_cluster_gets_the_namespace_of_its_entry() {
    let operator = operator().await;
    operator.does("pki init --dns localhost").await;
    let folder = tempfile::tempdir().unwrap();
    let local = folder.path().join("ctl.conf");
    std::fs::write(&local, "contexts: {agents: {edge: {kube-context: far, namespace: gitops}}}").unwrap();
    let add = format!("agent add edge-1 --server localhost:1 --config {}", local.display());

    let before = operator.kept().await;
    let unknown = operator.run(&format!("{add} --agent nosuch")).await;
    assert!(unknown.code == Some(2) && unknown.stderr.contains("nosuch"), "{}", unknown.stderr);
    assert_eq!(operator.kept().await, before, "no token is created for an unknown entry");

    for (flag, namespace) in [("", "gitops"), ("--agent-namespace other", "other")] {
        let printed = operator.does(&format!("{add} --dry-run --agent edge {flag}")).await.stdout;
        assert!(printed.contains(&format!("--kube-context far --namespace {namespace} ")), "{printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pki_init_can_be_repeated_and_replaces_nothing() {
    let operator = operator().await;
    operator.does("pki init --dns principal.example.com --days 30").await;
    let all = operator.kept().await;
    assert_eq!(all.len(), 4, "{all:?}");
    assert_eq!(operator.does("pki init --dns principal.example.com").await.stderr.matches("kept").count(), 4);

    let refuses = async |line: &str, why: &str| {
        let (before, run) = (operator.kept().await, operator.run(line).await);
        assert!(run.code != Some(0) && run.stderr.contains(why), "{line}: {}", run.stderr);
        assert_eq!(operator.kept().await, before, "{line}");
    };
    refuses("pki init --dns other.example.com", "--upsert --dns=other.example.com --ip=").await;
    refuses("agent add argocd --server a:1", "own namespace").await;
    refuses("pki init --dns principal.example.com --force", "cannot be used with").await;
    refuses("pki init --dns=", "are empty").await;
    refuses("agent add edge-1", "give --server").await;
    let before = operator.kept().await;
    let dry = operator.does("agent add edge-1 --server a:1 --dry-run --agent-kubeconfig edge").await;
    assert!(
        dry.stdout.contains("join.token=TOKEN") && dry.stdout.contains("--kubeconfig edge"),
        "{}",
        dry.stdout
    );
    assert!(dry.stderr.contains("certificate lacks a:"), "{}", dry.stderr);
    assert_eq!(operator.kept().await, before);

    let secrets: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    secrets.delete("argocd-agent-resource-proxy-tls", &DeleteParams::default()).await.unwrap();
    assert_eq!(
        operator.does("pki init --dns principal.example.com").await.stderr.matches("created").count(),
        1
    );
    secrets.delete("argocd-agent-ca", &DeleteParams::default()).await.unwrap();
    refuses("pki init --dns principal.example.com", "restore the CA").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shell_completes_agents_of_the_chosen_control_plane() {
    let operator = operator().await;
    operator.does("pki init").await;
    for name in ["edge-1", "edge-2", "office"] {
        operator.does(&format!("agent create {name}")).await;
    }
    let complete = async |line: &str| {
        let line = line.replace("FILE", &operator.control.kubeconfig);
        let mut shell = tiphys();
        shell.env("TIPHYS_COMPLETE", "fish").args(["--", "tiphys"]).args(line.split(' '));
        let run: Run = tokio::task::spawn_blocking(move || shell.output().unwrap().into()).await.unwrap();
        assert_eq!((run.code, run.stderr.as_str()), (Some(0), ""), "{line}");
        run.stdout.lines().map(|line| line.split('\t').next().unwrap()).collect::<Vec<_>>().join(" ")
    };
    for (line, candidates) in [
        ("dash", "dashboard"),
        ("agent run --server-a", "--server-address"),
        ("status --kubeconfig FILE e", "edge-1 edge-2"),
        ("agent delete --kubeconfig FILE o", "office"),
        ("fleet pause --kubeconfig FILE --agent edge-1,o", "edge-1,office"),
        ("run uptime --kubeconfig FILE --agent o", "office"),
        ("agent add --kubeconfig FILE e", ""),
        ("status --kubeconfig /missing e", ""),
    ] {
        assert_eq!(complete(line).await, candidates, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_first_ca_is_not_replaced_after_its_loss() {
    let operator = operator().await;
    let init = "pki init --only-first-ca --dns localhost";
    operator.does(init).await;
    operator.does("agent create edge-1").await;
    operator.does(init).await;

    let secrets: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    for name in ["argocd-agent-ca", "argocd-agent-principal-tls", "argocd-agent-resource-proxy-tls"] {
        secrets.delete(name, &DeleteParams::default()).await.unwrap();
    }
    let run = operator.run(init).await;
    assert!(run.code == Some(1) && run.stderr.contains("lock out"), "{}", run.stderr);
    assert_eq!(secrets.get_opt("argocd-agent-ca").await.unwrap(), None);
}
