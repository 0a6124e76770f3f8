//! Fleet control, by command and over HTTP.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_kube::client::{Access, connect};
use tiphys_kube::kinds;
use tiphys_model::Kind;

use crate::serve::{Process, stage};
use crate::wait::{DEADLINE, until};
use crate::{Run, free_port, run};

/// Requests a page of the principal. Returns the status and the answer.
pub(crate) fn ask(port: u16, method: &str, path: &str) -> (u16, Value) {
    send(port, method, path, "")
}

fn send(port: u16, method: &str, path: &str, body: &str) -> (u16, Value) {
    ask_with(port, method, path, "", body)
}

/// Each of the `headers` ends with a line break.
pub(crate) fn ask_with(port: u16, method: &str, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    write!(stream, "{head}{headers}Content-Length: {length}\r\n\r\n{body}").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
}

/// Runs the script and the jobs of the book's examples. Each leaves the fleet running.
fn run_examples(folder: &str) {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples/fleet");
    let program = Path::new(env!("CARGO_BIN_EXE_tiphys")).parent().unwrap();
    let last = || -> String {
        let history =
            run(&["fleet", "history", "-o", "json", "--kubeconfig", &format!("{folder}/kubeconfig")]);
        let history: Value = serde_json::from_str(&history.stdout).unwrap();
        format!("{} {}", history[0]["command"].as_str().unwrap(), history[0]["name"].as_str().unwrap())
    };
    for (command, code) in [("true", 0), ("false", 1)] {
        let mut script = Command::new(examples.join("maintenance.sh"));
        script.args(["update", command]).env_clear().env("KUBECONFIG", format!("{folder}/kubeconfig"));
        script.env("PATH", format!("{}:/usr/bin:/bin", program.display()));
        let output = script.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(last().starts_with("running maintenance-"), "{}", last());
    }
    let jobs = std::fs::read_to_string(examples.join("nightly.yaml")).unwrap();
    let jobs: Vec<Value> = serde_saphyr::from_multiple(&jobs).unwrap();
    let containers = "/spec/jobTemplate/spec/template/spec/containers/0/args";
    let lines: Vec<&Value> = jobs.iter().filter_map(|job| job.pointer(containers)).collect();
    assert_eq!(lines.len(), 2);
    for (line, expected) in lines.into_iter().zip(["pause nightly", "running nightly"]) {
        let line = line.as_array().unwrap().iter().map(|word| word.as_str().unwrap());
        let kubeconfig = format!("--kubeconfig={folder}/kubeconfig");
        let run = run(&line.chain([kubeconfig.as_str()]).collect::<Vec<_>>());
        assert_eq!((run.code, last().as_str()), (Some(0), expected), "{}", run.stderr);
    }
}

/// An Application that passes is also synced, because automated syncs are off during a pause.
async fn check_pass(folder: &str, port: u16) {
    let access = Access { kubeconfig: Some(format!("{folder}/kubeconfig").into()), context: None };
    let client = connect(&access).await.unwrap();
    let fleet = |line: &[&str]| {
        let kubeconfig = format!("--kubeconfig={folder}/kubeconfig");
        tokio::task::block_in_place(|| run(&[&["fleet"], line, &[&kubeconfig]].concat()))
    };
    let namespace = serde_json::from_value(json!({"metadata": {"name": "edge-1"}})).unwrap();
    Api::<Namespace>::all(client.clone()).create(&PostParams::default(), &namespace).await.unwrap();
    let applications = kinds::api(&client, Kind::Application, Some("edge-1"));
    let application = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "metadata": {"name": "web"},
        "spec": {
            "project": "default", "source": {"repoURL": "https://git.example.com/web.git", "path": "."},
            "destination": {"name": "edge-1", "namespace": "web"}, "syncPolicy": {"automated": {"prune": true}},
        },
    });
    let application = serde_json::from_value(application).unwrap();
    applications.create(&PostParams::default(), &application).await.unwrap();
    let pass = |application: &str| {
        let path = format!("/api/cluster/pass?application={application}&reason=hotfix");
        tokio::task::block_in_place(|| ask(port, "POST", &path)).0
    };
    assert_eq!(pass("edge-1/web"), 400, "without a pause");
    fleet(&["pause"]);
    until("the refusal of a mistyped name", async || pass("edge-1/wbe") == 404).await;
    assert_eq!(pass("edge-1/web"), 409, "its cluster is not one of the fleet");
    let cluster = json!({
        "metadata": {"name": "cluster-edge-1", "labels": {
            "argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": "edge-1",
        }},
        "stringData": {"name": "edge-1", "server": "https://proxy.example.com?agentName=edge-1"},
    });
    let secrets = Api::<Secret>::namespaced(client.clone(), "argocd");
    secrets.create(&PostParams::default(), &serde_json::from_value(cluster).unwrap()).await.unwrap();
    until("the exemption", async || pass("edge-1/web") == 200).await;
    let synced = applications.get("web").await.unwrap();
    assert_eq!(
        synced.data["operation"]["sync"]["prune"], false,
        "without allowEmpty, it could delete everything"
    );
    assert_eq!(synced.data["operation"]["retry"]["limit"], 5);
    assert_eq!(synced.data["operation"]["info"][0]["value"], "hotfix");

    let projects = kinds::api(&client, Kind::AppProject, Some("argocd"));
    let window = json!({"kind": "allow", "schedule": "* * * * *", "duration": "1h", "applications": ["*"]});
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"},
        "spec": {"syncWindows": [window]},
    });
    projects.patch("default", &PatchParams::apply("test").force(), &Patch::Apply(project)).await.unwrap();
    let refused = fleet(&["pass", "edge-1/web"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("without manualSync"), "{}", refused.stderr);
    let halted = Patch::Merge(json!({"operation": {"initiatedBy": {"automated": true}}}));
    applications.patch("web", &PatchParams::default(), &halted).await.unwrap();
    let refused = fleet(&["pass", "edge-1/web"]);
    assert!(refused.stderr.contains("has halted an automated sync"), "{}", refused.stderr);

    let lists_exemption = || fleet(&["status"]).stdout.contains("edge-1/web");
    assert!(lists_exemption());
    fleet(&["pause", "--name", "later"]);
    assert!(!lists_exemption(), "a later pause has ended it");
    fleet(&["resume", "--name", "later"]);
    fleet(&["resume"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_is_issued_shown_and_ended() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let metrics = format!("--metrics-port={port}");
    let path = folder.path().to_str().unwrap();
    let mut principal = Process::start(&[
        "principal",
        "--embedded",
        path,
        "--embedded-listen-port=0",
        "--listen-port=0",
        "--resource-proxy-listen-port=0",
        "--healthz-port=0",
        "--metrics-login=remote",
        &metrics,
    ]);
    principal.wait_for("accepting agents");
    let kubeconfig = format!("--kubeconfig={path}/kubeconfig");
    let fleet = |line: &[&str]| -> Run { run(&[&["fleet"], line, &[&kubeconfig]].concat()) };

    let wrong = fleet(&["pause", "--selector", "env in prod"]);
    assert!(wrong.code != Some(0) && wrong.stderr.contains("--selector"), "{}", wrong.stderr);
    let unset = fleet(&["pause", "--selector", ""]);
    assert!(
        unset.code != Some(0) && unset.stderr.contains("leave it out for all agents"),
        "{}",
        unset.stderr
    );
    let mistyped = fleet(&["pause", "--selector", "env=prd", "--schedule", "0 22 * * *", "--for", "8h"]);
    assert!(
        mistyped.code != Some(0) && mistyped.stderr.contains("no agent matches env=prd"),
        "{}",
        mistyped.stderr
    );
    let elsewhere = fleet(&["pause", "--namespace=default"]);
    assert!(elsewhere.stderr.contains("no principal has run in namespace default"), "{}", elsewhere.stderr);
    assert_eq!(send(port, "POST", "/api/cluster/pause", "selector=env=prod").0, 400);
    let paused = fleet(&["pause", "--reason", "bad images", "--for", "2h"]);
    assert!(paused.code == Some(0) && paused.stderr.contains("version 1, until 20"), "{}", paused.stderr);
    let state = fleet(&["state"]);
    assert!(state.stdout.contains("bad images"), "{}{}", state.stdout, state.stderr);

    let mistyped = fleet(&["resume", "--name", "globl"]);
    assert!(mistyped.code != Some(0) && mistyped.stderr.contains("no pause is named"), "{}", mistyped.stderr);

    let (status, known) = ask(port, "GET", "/api/cluster/control-state");
    assert_eq!((status, &known["command"], &known["version"]), (200, &"pause".into(), &1.into()));
    let (status, resumed) = ask(port, "POST", "/api/cluster/resume?reason=All+good&updated_by=ops_team");
    assert_eq!((status, &resumed["status"], &resumed["version"]), (200, &"success".into(), &2.into()));
    assert_eq!((&resumed["command"], &resumed["reason"]), (&"running".into(), &"All good".into()));
    let long = format!("/api/cluster/pause?reason={}", "x".repeat(1025));
    assert_eq!(ask(port, "POST", &long).0, 400);
    assert_eq!(ask(port, "POST", "/api/cluster/explode").0, 404);
    assert_eq!(ask(port, "POST", "/api/cluster/pause?raeson=typo").0, 400);
    assert_eq!(ask(port, "POST", "/api/cluster/pause?if_version=1").0, 409);
    assert_eq!(ask(port, "POST", "/api/cluster/shutdown").0, 400);
    assert_eq!(ask(port, "POST", "/api/cluster/pause?selector=env%3Dprd").0, 400);
    assert_eq!(ask(port, "POST", "/api/cluster/undo?if_version=1").0, 409);
    let (_, store) = ask(port, "GET", "/api/mongo/status");
    assert_eq!(store["connected"], true);
    // Every request of the API's description exists.
    let (_, api) = ask(port, "GET", "/api/openapi.json");
    for (path, methods) in api["paths"].as_object().unwrap().iter().filter(|(path, _)| !path.contains('{')) {
        let expected = match methods.get("post") {
            // Remote commands are not served on the port of the metrics.
            _ if ["/api/runs", "/api/commands", "/api/events", "/api/sessions"].contains(&path.as_str()) => {
                404
            }
            Some(_) => 405,
            // It is not one of two sites, and has no --catalog.
            None if path.ends_with("/site") || path.starts_with("/api/catalog/") => 404,
            None if path.ends_with("/explain") => 400,
            None => 200,
        };
        assert_eq!(ask(port, "GET", path).0, expected, "{path}");
    }
    let (_, stats) = ask(port, "GET", "/api/cluster/stats");
    assert_eq!((&stats["watch_mode"], &stats["updated_by"]), (&"change_streams".into(), &"ops_team".into()));

    let state = fleet(&["state"]);
    assert!(state.stderr.contains("the fleet is not paused"), "{}", state.stderr);
    let undone = fleet(&["undo"]);
    assert!(undone.stderr.contains("pause again: global, version 3"), "{}", undone.stderr);
    let again = fleet(&["undo"]);
    assert!(again.code != Some(0) && again.stderr.contains("nothing to undo"), "{}", again.stderr);
    let shorter = fleet(&["pause", "--for", "1m"]);
    assert!(shorter.stderr.contains("version 3 of"), "{}", shorter.stderr);
    let resumed = fleet(&["resume"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.stderr);
    let history = fleet(&["history", "-o", "json"]);
    let history: Value = serde_json::from_str(&history.stdout).unwrap();
    assert_eq!(
        (history[0]["version"].as_u64(), history[4]["reason"].as_str()),
        (Some(5), Some("bad images"))
    );
    let none = fleet(&["resume"]);
    assert!(none.code == Some(0) && none.stderr.contains("had no pause named global"), "{}", none.stderr);
    run_examples(path);
    check_pass(path, port).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_ends_agent_until_resume() {
    let stage = stage().await;
    let (_principal, port) = stage.control.principal();
    let health = free_port();
    let healthz = format!("--healthz-port={health}");
    let start = || stage.edge.agent_with(&port, "mtls:any", &["--metrics-port=0", &healthz]);
    let fleet = |line: &[&str]| {
        let line = [&["fleet"], line, &["--kubeconfig", &stage.control.kubeconfig]].concat();
        let run = tokio::task::block_in_place(|| run(&line));
        assert_eq!(run.code, Some(0), "{}", run.stderr);
    };
    let mut agent = start();
    agent.wait_for("connected to the principal");
    fleet(&["shutdown", "--reason", "maintenance", "--yes"]);
    assert_eq!(agent.exit_code(), Some(0));

    let mut agent = start();
    agent.wait_for("the fleet is shut down");
    let check = |path: &str| tokio::task::block_in_place(|| ask(health, "GET", path).0);
    assert_eq!((check("/livez"), check("/readyz")), (200, 503));
    fleet(&["resume"]);
    agent.wait_for("the shutdown of the fleet is over");
    agent.wait_for("connected to the principal");
    agent.signal("-TERM");
    assert_eq!(agent.exit_code(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_pauses_by_its_api_and_signals() {
    let stage = stage().await;
    let (_principal, port) = stage.control.principal();
    let (health, metrics) = (free_port(), free_port());
    let ports = [format!("--metrics-port={metrics}"), format!("--healthz-port={health}")];
    let mut agent = stage.edge.agent_with(&port, "mtls:any", &[&ports[0], &ports[1]]);
    agent.wait_for("connected to the principal");
    let request = |port, method, path: &str| tokio::task::block_in_place(|| ask(port, method, path));
    let until_ready = async |status: u16| {
        until("the agent's readiness", async || request(health, "GET", "/readyz").0 == status).await;
    };
    until_ready(200).await;
    assert_eq!(request(metrics, "POST", "/api/agent/resume").0, 404);
    let (status, refusal) = request(metrics, "POST", "/api/cluster/pause?reason=all");
    assert_eq!(status, 404);
    assert!(refusal["message"].as_str().unwrap().contains("send the request to the principal"), "{refusal}");
    assert_eq!(request(metrics, "GET", "/api/cluster/control-state").1["command"], "running");
    let (status, paused) = request(metrics, "POST", "/api/agent/pause?reason=disk+is+full");
    assert_eq!((status, &paused["state"], &paused["source"]), (200, &"paused".into(), &"local".into()));
    until_ready(503).await;
    assert_eq!(request(health, "GET", "/healthz").0, 200);
    assert_eq!(request(metrics, "GET", "/api/cluster/control-state").1["reason"], "disk is full");
    assert_eq!(request(metrics, "GET", "/api/cluster/stats").1["current_command"], "pause");
    let (status, resumed) = request(metrics, "POST", "/api/agent/resume");
    assert_eq!((status, &resumed["command"]), (200, &"running".into()));
    agent.signal("-USR1");
    until_ready(503).await;
    agent.signal("-USR2");
    until_ready(200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses_that_only_agents_know_are_listed() {
    let stage = stage().await;
    let metrics = free_port();
    let (_principal, port) =
        stage.control.principal_with(&[&format!("--metrics-port={metrics}"), "--healthz-port=0"]);
    let mut agent = stage.edge.agent(&port, &[]);
    agent.wait_for("connected to the principal");
    let fleet = |line: &[&str]| {
        let line = [&["fleet"], line, &["--kubeconfig", &stage.control.kubeconfig]].concat();
        let run = tokio::task::block_in_place(|| run(&line));
        assert_eq!(run.code, Some(0), "{}", run.stderr);
        run
    };
    let state = || tokio::task::block_in_place(|| ask(metrics, "GET", "/api/cluster/control-state").1);
    fleet(&["pause", "--reason", "incident", "--wait"]);
    let anonymous = tokio::task::block_in_place(|| ask(metrics, "POST", "/api/cluster/resume"));
    assert_eq!(anonymous.0, 401, "a change needs a login on the same host too");
    let log: Api<ConfigMap> = Api::namespaced(stage.control.client.clone(), "argocd");
    log.delete("tiphys-fleet-0000000001", &DeleteParams::default()).await.unwrap();
    agent.signal("-USR1");
    let began = Instant::now();
    while state()["pauses"][1]["agents"] != json!(["edge-1"]) || state()["pauses"][0]["version"] != 0 {
        assert!(began.elapsed() < DEADLINE, "{}", state());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let listed: Value = serde_json::from_str(&fleet(&["state", "-o", "json"]).stdout).unwrap();
    assert_eq!([&listed[0]["reason"], &listed[1]["reason"]], ["SIGUSR1", "incident"]);
    assert_eq!((&state()["pauses"], &state()["command"]), (&listed, &json!("pause")));
    let labels = json!({"argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": "edge-1"});
    let data =
        json!({"name": "edge-1", "server": "https://proxy.example.com?agentName=edge-1", "config": "{}"});
    let secret = json!({"metadata": {"name": "edge", "labels": labels}, "stringData": data});
    let secrets: Api<Secret> = Api::namespaced(stage.control.client.clone(), "argocd");
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    let line = ["agent", "delete", "edge-1", "--dry-run", "--kubeconfig", &stage.control.kubeconfig];
    let refused = tokio::task::block_in_place(|| run(&line));
    assert!(
        refused.code == Some(1) && refused.stderr.contains("would stay on the cluster"),
        "{}",
        refused.stderr
    );
    let resumed = fleet(&["resume"]).stderr;
    assert!(resumed.contains("still paused: edge-1") && resumed.contains("to be resumed there"), "{resumed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_fails_while_autonomous_cluster_deploys() {
    let stage = stage().await;
    let metrics = format!("--metrics-port={}", free_port());
    let (_principal, port) = stage.control.principal_with(&[&metrics, "--healthz-port=0"]);
    let pause = |extra: &[&str]| {
        let line = [&["fleet", "pause", "--wait", "--kubeconfig", &stage.control.kubeconfig], extra].concat();
        tokio::task::block_in_place(|| run(&line))
    };
    let start = |effect: &str| {
        let mut agent = stage.edge.agent(&port, &["--agent-mode=autonomous", effect]);
        agent.wait_for("connected to the principal");
        agent
    };
    let advisory = start("--fleet-control=advisory");
    let failed = pause(&[]);
    assert!(failed.code == Some(1) && failed.stderr.contains("keep deploying on "), "{}", failed.stderr);
    assert_eq!(pause(&["--ignore-advisory"]).code, Some(0));
    assert_eq!(pause(&["--schedule", "0 0 1 1 *", "--for", "1m"]).code, Some(0));
    let line = ["fleet", "wait", "--kubeconfig", &stage.control.kubeconfig];
    assert_eq!(tokio::task::block_in_place(|| run(&line)).code, Some(1), "earlier pauses count, too");
    drop(advisory);
    let ended = pause(&["--for", "2s"]);
    assert!(ended.code == Some(1) && ended.stderr.contains("has ended meanwhile"), "{}", ended.stderr);
    let _frozen = start("--fleet-control=freeze");
    let paused = pause(&[]);
    assert!(paused.code == Some(0) && paused.stderr.contains("1 paused"), "{}", paused.stderr);
    for command in [&["resume", "--ramp", "50%/2s"][..], &["wait"]] {
        let line = [&["fleet"], command, &["--kubeconfig", &stage.control.kubeconfig]].concat();
        let run = tokio::task::block_in_place(|| run(&line));
        assert_eq!(run.code, Some(0), "{}", run.stderr);
    }
}
