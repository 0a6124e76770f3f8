//! Remote commands with the RBAC of a real API server, and a runner in a pod.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use kube::config::AuthInfo;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::sign::CertifiedKey;
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_core::security::{certificate_proof, pem};
use tiphys_runs::runner::PORT;
use tiphys_runs::{Outcome, State, View, Wait};
use tiphys_test::load::runs::{Operator, user};
use tiphys_test::{TIPHYS_IMAGE, TOOLS_IMAGE};

use crate::kubectl::Kubectl;
use crate::managed::{certificate_of, cluster, config};
use crate::suite::harness::fleet::Fleet;

fn only(view: View) -> Outcome {
    view.agents.into_values().next().unwrap()
}

async fn refusal(operator: &Operator, method: &str, path: &str, body: &Value) -> String {
    let (status, answer) = operator.ask(method, path, body).await.unwrap();
    format!(
        "{status} {}",
        serde_json::from_str::<Value>(&answer).unwrap()["message"].as_str().unwrap_or_default()
    )
}

/// Runs the runner of the image, with these command files by name.
async fn start_runner(kubectl: &Kubectl, files: &Value) {
    let files =
        files.as_object().unwrap().iter().map(|(name, file)| (format!("{name}.json"), file.to_string()));
    let commands = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "commands"}, "data": files.collect::<Value>()});
    let mounts = json!([{"name": "programs", "mountPath": "/opt"}, {"name": "commands", "mountPath": "/etc/tiphys/commands"}]);
    let command = ["/opt/tiphys", "runner", "--data=/tmp/runner", &format!("--listen=127.0.0.1:{PORT}")];
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "runner", "labels": {"app": "runner"}},
        "spec": {
            "initContainers": [{"name": "copy", "image": TIPHYS_IMAGE, "args": ["runner", "copy", "/opt"], "volumeMounts": mounts}],
            "containers": [{"name": "main", "image": TOOLS_IMAGE, "command": command, "volumeMounts": mounts}],
            "volumes": [{"name": "programs", "emptyDir": {}}, {"name": "commands", "configMap": {"name": "commands"}}],
        },
    });
    kubectl.until_served().await;
    kubectl.run(&["wait", "--for=create", "serviceaccount/default"]).await;
    kubectl.feed(&["apply", "-f", "-"], &format!("{commands}{pod}")).await;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/runner", "--timeout=100s"]).await;
}

/// Returns a person with a client certificate and without roles, who has borrowed the token of a ServiceAccount.
fn borrower(port: u16, person: &str, token: &str) -> Operator {
    let issued = certificate_of(person);
    let key = any_supported_type(&pem::private_key(issued.key.expose()).unwrap()).unwrap();
    let identity = CertifiedKey::new(pem::certificates(&issued.chain).unwrap(), key);
    let proof = certificate_proof::sign(&identity, clock::now()).unwrap();
    let header = (certificate_proof::HEADER.parse().unwrap(), proof.parse().unwrap());
    Operator::with_headers(port, token, vec![header]).unwrap()
}

macro_rules! assert_refused {
    ($operator:expr, $method:expr, $path:expr, $body:expr, $begin:expr) => {{
        let said = refusal(&$operator, $method, &$path, &$body).await;
        assert!(said.starts_with(&$begin), "{said}");
    }};
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_approval_and_pause_decide_about_runs() {
    let [eu, us] = ["eu", "us"].map(|region| format!("{region}-{}", std::process::id()));
    let clusters =
        BTreeMap::from([(eu.clone(), cluster("cluster-1").await), (us.clone(), cluster("cluster-2").await)]);
    let mut fleet = Fleet::prepare(cluster("cluster-0").await, clusters, &[], 16 << 20).await;
    let (control, namespace) = (fleet.control_client(), fleet.namespace().to_owned());
    let mut server = config("cluster-0").await;
    server.auth_info = AuthInfo::default();
    fleet.viewers = Some(tiphys_principal::Access::kubernetes(server).with_certificates(control.clone()));
    fleet.runners.insert(eu.clone(), format!("pod:{namespace}/app=runner").parse().unwrap());
    fleet.start_all().await;
    fleet.until_quiet().await;

    let files = json!({
        "hello": {"argv": ["echo", "hello"], "readOnly": true},
        "change": {"argv": ["true"]},
        "risky": {"argv": ["true"], "approval": true},
        "ticks": {"argv": ["sh", "-c", "while sleep 2; do echo tick; done"], "terminal": true, "timeout": "10m"},
        "tocks": {"argv": ["sh", "-c", "while sleep 2; do echo tick; done"], "terminal": true, "timeout": "10m"},
    });
    start_runner(&Kubectl::operator(&fleet, &eu), &files).await;

    let login = async |name: &str, verbs: &[&str], urls: &[&str]| {
        let token =
            user(&control, &namespace, name, json!([{"nonResourceURLs": urls, "verbs": verbs}])).await;
        Operator::new(fleet.web.unwrap().port(), &token.unwrap()).unwrap()
    };
    let regional = login("regional", &["post"], &["/tiphys/run/hello/eu-*"]).await;
    let viewer = login("viewer", &["get"], &["/tiphys/fleet"]).await;
    let approver = login("approver", &["post"], &["/tiphys/approve/risky/*"]).await;
    let typist = login("typist", &["post", "read-output"], &["/tiphys/run/ticks/*"]).await;
    let urls = ["/tiphys/run/*", "/tiphys/approve/*"];
    let rules = json!([{"nonResourceURLs": urls, "verbs": ["post", "read-output"]}]);
    let shared_token = user(&control, &namespace, "tiphys-operator", rules).await.unwrap();
    let admin = login("admin", &["get", "post"], &["/tiphys/*"]).await;
    let on_eu = |command: &str| json!({"command": command, "agents": [eu]});
    let check = json!({"command": "hello", "agents": [eu], "check": true});
    Fleet::until("the roles and the runner", async || {
        admin.start(&check).await.ok()?.read_only.filter(|it| *it)
    })
    .await;

    let run = regional.run(&on_eu("hello")).await.unwrap();
    let output = format!("/api/agents/{eu}/runs/{}/output", run.id);
    assert!(only(run.clone()).is_ok(), "{run:?}");
    assert_eq!(admin.ask("GET", &output, &Value::Null).await.unwrap(), (200, "hello\n".to_owned()));
    let everywhere = json!({"command": "hello", "all": true});
    for (operator, request) in
        [(&regional, &everywhere), (&regional, &on_eu("change")), (&viewer, &on_eu("hello"))]
    {
        assert_refused!(operator, "POST", "/api/runs", request, "403");
    }
    let said = refusal(&regional, "POST", "/api/runs", &everywhere).await;
    assert!(!said.contains(&us), "{said}");
    assert_refused!(regional, "POST", "/api/agents/typo/sessions/mine/stop", Value::Null, "403");
    for operator in [&regional, &viewer, &approver] {
        assert_refused!(operator, "GET", format!("{output}?command=risky"), Value::Null, "403");
    }
    assert_refused!(approver, "GET", format!("/api/runs/{}", run.id), Value::Null, "403");
    assert_refused!(
        admin,
        "POST",
        "/api/runs",
        json!({"id": run.id, "command": "hello", "agents": [eu]}),
        "409"
    );
    assert_refused!(
        admin,
        "POST",
        "/api/runs",
        json!({"command": "hello", "agents": ["typo"]}),
        "400 no agent is named"
    );
    let both = admin.run(&everywhere).await.unwrap();
    let without = &both.agents[&us.parse().unwrap()];
    assert!(without.state == State::Refused && without.message.contains("runner.enabled"), "{both:?}");

    let waits = |wait| move |view: &View| view.agents.values().all(|outcome| outcome.waits_for == Some(wait));
    let risky = admin.start(&on_eu("risky")).await.unwrap().id;
    admin.follow(risky.as_str(), waits(Wait::Approval)).await.unwrap();
    let approve = format!("/api/runs/{risky}/approve");
    assert_refused!(admin, "POST", approve, Value::Null, "409");
    assert_refused!(regional, "POST", approve, Value::Null, "403");
    assert_eq!(approver.ask("POST", &approve, &Value::Null).await.unwrap().0, 200);
    assert!(only(approver.follow(risky.as_str(), View::is_final).await.unwrap()).is_ok());

    let edited = admin.start(&on_eu("risky")).await.unwrap().id;
    admin.follow(edited.as_str(), waits(Wait::Approval)).await.unwrap();
    let maps: Api<ConfigMap> = Api::namespaced(control.clone(), &format!("{namespace}-runs"));
    let patch = Patch::Merge(json!({"data": {"signature": "mine"}}));
    maps.patch(&format!("tiphys-run-{edited}"), &PatchParams::default(), &patch).await.unwrap();
    assert_eq!(only(admin.follow(edited.as_str(), View::is_final).await.unwrap()).state, State::Unknown);
    assert_refused!(approver, "POST", format!("/api/runs/{edited}/approve"), Value::Null, "409");

    let cancelled = admin.start(&on_eu("risky")).await.unwrap().id;
    admin.follow(cancelled.as_str(), waits(Wait::Approval)).await.unwrap();
    let name = format!("tiphys-run-{cancelled}");
    let ConfigMap { data, binary_data, .. } = maps.get(&name).await.unwrap();
    assert_eq!(admin.ask("DELETE", &format!("/api/runs/{cancelled}"), &Value::Null).await.unwrap().0, 200);
    let old_copy = Patch::Merge(json!({"data": data, "binaryData": binary_data}));
    maps.patch(&name, &PatchParams::default(), &old_copy).await.unwrap();
    assert_eq!(only(admin.follow(cancelled.as_str(), View::is_final).await.unwrap()).state, State::Unknown);

    assert_eq!(admin.ask("POST", "/api/cluster/pause?reason=audit", &Value::Null).await.unwrap().0, 200);
    let refused = only(admin.run(&on_eu("change")).await.unwrap());
    assert!(refused.state == State::Refused && refused.message.contains("audit"), "{refused:?}");
    assert!(only(admin.run(&on_eu("hello")).await.unwrap()).is_ok());
    let queued =
        admin.start(&json!({"command": "change", "agents": [eu], "queue_for": "1h"})).await.unwrap().id;
    admin.follow(queued.as_str(), waits(Wait::Pause)).await.unwrap();
    assert_eq!(admin.ask("POST", "/api/cluster/resume", &Value::Null).await.unwrap().0, 200);
    assert!(only(admin.follow(queued.as_str(), View::is_final).await.unwrap()).is_ok());

    // Whoever borrows the shared account cannot approve a run that they may have started under its name.
    let port = fleet.web.unwrap().port();
    let ada = borrower(port, "ada", &shared_token);
    let unnamed = Operator::new(port, &shared_token).unwrap().start(&on_eu("risky")).await.unwrap().id;
    admin.follow(unnamed.as_str(), waits(Wait::Approval)).await.unwrap();
    assert_refused!(ada, "POST", format!("/api/runs/{unnamed}/approve"), Value::Null, "409");
    assert_eq!(ada.run(&on_eu("hello")).await.unwrap().by, "ada");

    // The removal of a binding closes the user's terminal, and the command keeps running.
    let lose_terminal = async |typist: &Operator, account: &str, command: &str| {
        let in_terminal = json!({"command": command, "agents": [eu], "terminal": [80, 24]});
        let ticks = typist.start(&in_terminal).await.unwrap().id;
        let terminal =
            Fleet::until("the terminal", async || typist.terminal(&eu, ticks.as_str()).await.ok()).await;
        let mut terminal = terminal.into_stream();
        // By the first tick, the principal has reviewed the permission once. It cannot notice a loss before that.
        let mut screen = Vec::new();
        while !String::from_utf8_lossy(&screen).contains("tick") {
            screen.extend_from_slice(&terminal.next().await.unwrap().unwrap().into_data());
        }
        let bindings: Api<ClusterRoleBinding> = Api::all(control.clone());
        bindings.delete(&format!("{namespace}-{account}"), &DeleteParams::default()).await.unwrap();
        let closed = async { while let Some(Ok(_)) = terminal.next().await {} };
        tokio::time::timeout(Duration::from_secs(90), closed).await.expect("the terminal stays open");
        assert!(!admin.follow(ticks.as_str(), |_| true).await.unwrap().is_final());
        assert_eq!(admin.ask("DELETE", &format!("/api/runs/{ticks}"), &Value::Null).await.unwrap().0, 200);
        assert_eq!(only(admin.follow(ticks.as_str(), View::is_final).await.unwrap()).state, State::Cancelled);
    };
    tokio::join!(lose_terminal(&typist, "typist", "ticks"), lose_terminal(&ada, "tiphys-operator", "tocks"));

    // The runner believes whoever reaches its port.
    let forward = format!("/api/v1/namespaces/{namespace}/pods/runner/portforward");
    let said = Kubectl::operator(&fleet, &eu).ask(&["get", "--raw", &forward], b"").await;
    assert!(said.code != 0 && said.err.contains("runner"), "{}", said.err);
}
