//! How commands choose clusters, and how they end if an API server does not respond.

use std::net::TcpListener;

use crate::serve::{FREE_PORTS, Process, cluster};
use crate::{Run, kubeconfig, tiphys};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn named_entry_outranks_environment() {
    let folder = tempfile::tempdir().unwrap();
    let there = cluster(folder.path(), "there").await;
    there.create_namespace("elsewhere").await;
    let local = folder.path().join("ctl.conf").display().to_string();
    let run = async |line: &str| -> Run {
        let mut command = tiphys();
        command.args(line.split_whitespace()).args(["--config", &local]).env("KUBECONFIG", &there.kubeconfig);
        command.env("ARGOCD_AGENT_PRINCIPAL_CONTEXT", "nobody");
        tokio::task::spawn_blocking(move || command.output().unwrap().into()).await.unwrap()
    };
    let added = run("config add principal --name main --context here --namespace elsewhere").await;
    assert_eq!(added.code, Some(0), "{}", added.stderr);
    // Without --principal, the variable is used; its context does not exist.
    let unnamed = run("jwt inspect-key").await;
    assert!(unnamed.code == Some(1) && unnamed.stderr.contains("nobody"), "{}", unnamed.stderr);

    let named = run("jwt create-key --principal main").await;
    assert_eq!(named.code, Some(0), "{}", named.stderr);
    let secrets: kube::Api<k8s_openapi::api::core::v1::Secret> =
        kube::Api::namespaced(there.client.clone(), "elsewhere");
    assert!(secrets.get_opt("argocd-agent-jwt").await.unwrap().is_some());
    // Flags override the entry, but the entry must exist.
    let both = run("jwt inspect-key --principal main --principal-context nobody").await;
    assert!(both.code == Some(1) && both.stderr.contains("nobody"), "{}", both.stderr);
    let unknown = run("jwt inspect-key --principal nosuch --principal-context here").await;
    assert!(unknown.code != Some(0) && unknown.stderr.contains("nosuch"), "{}", unknown.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_control_plane_has_own_defaults() {
    let folder = tempfile::tempdir().unwrap();
    let there = cluster(folder.path(), "there").await;
    let options = folder.path().join("principal.yaml");
    std::fs::write(&options, "embedded: /nonexistent/control-plane\n").unwrap();
    for own in [["--embedded", "/nonexistent/control-plane"], ["--config", options.to_str().unwrap()]] {
        let mut command = tiphys();
        command.args(["validate", "principal", "--"]).args(own).env("KUBECONFIG", &there.kubeconfig);
        let run: Run = tokio::task::spawn_blocking(move || command.output().unwrap().into()).await.unwrap();
        assert!(!run.stdout.contains("two control planes"), "{}", run.stdout);
        // An embedded control plane has a default for --auth.
        assert!(!run.stdout.contains("--auth") && run.stdout.contains("argocd-agent-jwt"), "{}", run.stdout);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_default_principal_names_its_file() {
    let folder = tempfile::tempdir().unwrap();
    let there = cluster(folder.path(), "there").await;
    let local = folder.path().join("ctl.conf").display().to_string();
    let run = |line: &str| -> Run {
        let mut command = tiphys();
        command.args(line.split_whitespace()).args(["--config", &local]).env("KUBECONFIG", &there.kubeconfig);
        command.output().unwrap().into()
    };
    let added = run("config add principal hub --context kind-hub --namespace argocd --set-default");
    assert_eq!(added.code, Some(0), "{}", added.stderr);
    let failed = run("agent list");
    assert!(failed.stderr.contains(&format!("the context kind-hub is from {local}")), "{}", failed.stderr);
}

/// An API server that accepts connections and never responds.
fn silent(folder: &std::path::Path) -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let kubeconfig = kubeconfig(folder, &format!("http://{}", listener.local_addr().unwrap()));
    (listener, kubeconfig)
}

#[test]
fn sigterm_ends_process_waiting_for_api_server() {
    let folder = tempfile::tempdir().unwrap();
    let (listener, kubeconfig) = silent(folder.path());
    let principal = [&["principal", "--auth=mtls:CN=(.*)"][..], &FREE_PORTS].concat();
    let agent = ["agent", "--server-address=localhost", "--agent-mode=managed", "--creds=mtls:any"];
    for line in [&principal[..], &agent] {
        let ports = ["--kubeconfig", &kubeconfig, "--metrics-port=0", "--healthz-port=0"];
        let process = Process::start(&[line, &ports].concat());
        // Wait for the first connection.
        let _asked = listener.accept().unwrap();
        process.signal("-TERM");
        assert_eq!(process.exit_code(), Some(0), "{line:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_of_principal_beside_user_are_found() {
    let stage = crate::serve::stage().await;
    let port = crate::free_port().to_string();
    let (_principal, _) = stage.control.principal_with(&["--healthz-port=0", "--metrics-port", &port]);
    let mut command = tiphys();
    command.args(["--kubeconfig", &stage.control.kubeconfig, "config", "show", "principal"]);
    let begin = std::time::Instant::now();
    // The principal records them after it listens.
    while !Run::from(command.output().unwrap()).stdout.contains("edge-1") {
        assert!(begin.elapsed() < crate::wait::DEADLINE);
    }
}
