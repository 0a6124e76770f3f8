//! Checks that all metrics and labels in the dashboard and the alarms exist on a real principal, agent and catalog.

mod query;
mod scrape;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, Patch, PatchParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client};
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_kube::kinds;
use tiphys_rules::rollouts::{RECORDS, ROLLOUTS};

use self::query::Query;
use self::scrape::{Scrape, get};
use crate::serve::{DAY, Process, Stage, stage};
use crate::wait::{DEADLINE, until};
use crate::{free_port, run};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Label values that only a pause, an outage, a due approval or minutes of waiting bring about.
const LATE: &str = "\
tiphys_principal_agent_state{state=\"stuck\"} 1
tiphys_principal_agent_state{state=\"unreachable\"} 1
tiphys_principal_agent_state{state=\"stalled\",command=\"running\"} 1
tiphys_principal_agent_state{state=\"paused\",command=\"pause\"} 1
tiphys_principal_agent_state{state=\"pausing\",command=\"shutdown\"} 1
tiphys_principal_agent_sleeping{agent_name=\"edge-2\"} 1
tiphys_rollout_approval_due{rollout=\"shop-0\",wave=\"all\",approver=\"qa\"} 1
tiphys_principal_unrendered_apps_of_apps{agent_name=\"edge-2\"} 1
argocd_app_condition{namespace=\"edge-2\",name=\"web\",condition=\"WaitingForDependency\"} 1
tiphys_principal_renderings_total{outcome=\"unknown\"} 1
argocd_principal_resource_proxy_errors_total{reason=\"agent_disconnected\"} 1
tiphys_principal_renderings_total{outcome=\"unavailable\"} 1
tiphys_principal_renderings_total{outcome=\"disabled\"} 1
tiphys_principal_renderings_total{outcome=\"refused\"} 1
";

/// A query from the dashboard or the alarms.
struct Asked {
    place: String,
    query: Query,
    /// Labels that legends or annotations refer to.
    shown: BTreeSet<String>,
}

fn shown(text: &str, open: &str, close: &str) -> BTreeSet<String> {
    text.split(open)
        .skip(1)
        .filter_map(|rest| rest.split(close).next())
        .map(|it| it.trim().to_owned())
        .collect()
}

fn dashboard() -> Vec<Asked> {
    let text =
        std::fs::read_to_string(root().join("manifests/observability/grafana-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let mut asked = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let place = format!("panel {}", panel["title"]);
            let expression = target["expr"].as_str().unwrap();
            let legend = target["legendFormat"].as_str().unwrap();
            // Grafana's variables.
            let expression = expression.replace("$__rate_interval", "5m").replace("$agent", ".*");
            let query = Query::parse(&expression).unwrap_or_else(|error| panic!("{place}: {error}"));
            asked.push(Asked { place, query, shown: shown(legend, "{{", "}}") });
        }
    }
    let variable = dashboard["templating"]["list"][1]["definition"].as_str().unwrap();
    assert_eq!(variable, "label_values(tiphys_principal_agent_connected, agent_name)");
    asked
}

fn alarms() -> Value {
    let text = std::fs::read_to_string(root().join("manifests/observability/prometheus-rules.yaml")).unwrap();
    let rules: Value = serde_saphyr::from_str(&text).unwrap();
    rules["groups"][0]["rules"].clone()
}

fn rules() -> Vec<Asked> {
    let alarms = alarms();
    let read = |rule: &Value| {
        let place = format!("alarm {}", rule["alert"]);
        let query = Query::parse(rule["expr"].as_str().unwrap());
        let query = query.unwrap_or_else(|error| panic!("{place}: {error}"));
        let annotations = rule["annotations"].as_object().unwrap().values();
        let shown = annotations.flat_map(|text| shown(text.as_str().unwrap(), "$labels.", "}}")).collect();
        Asked { place, query, shown }
    };
    alarms.as_array().unwrap().iter().map(read).collect()
}

#[test]
fn alarms_and_runbooks_match() {
    let book = std::fs::read_to_string(root().join("docs/src/runbooks.md")).unwrap();
    let written: BTreeSet<&str> = book.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let alarms = alarms();
    let alarms = alarms.as_array().unwrap();
    let named: BTreeSet<&str> = alarms.iter().map(|alarm| alarm["alert"].as_str().unwrap()).collect();
    assert_eq!((written, named.len()), (named.clone(), 35));
    for alarm in alarms {
        let name = alarm["alert"].as_str().unwrap();
        let anchor = format!("docs/src/runbooks.md#{}", name.to_lowercase());
        assert_eq!(alarm["annotations"]["runbook_url"], anchor.as_str(), "{name}");
        assert!(["critical", "warning"].contains(&alarm["labels"]["severity"].as_str().unwrap()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_without_page_of_metrics_shows_counters() {
    let stage = stage().await;
    let port = free_port();
    let metrics_port = format!("--metrics-port={port}");
    let (_principal, for_agents) = stage.control.principal_with(&[&metrics_port, "--healthz-port=0"]);
    let _agent = stage.edge.agent_with(&for_agents, "mtls:any", &["--metrics-port=0", "--healthz-port=0"]);
    // The path leads to no metrics, so only the operator API can answer.
    let url = format!("--metrics-url=http://127.0.0.1:{port}/missing");
    until("the agent's counters", async || {
        let shown = tokio::task::block_in_place(|| run(&["status", &url, "-o", "json"]));
        let fleet: Value = serde_json::from_str(&shown.stdout).unwrap_or_default();
        let agent = &fleet["agents"][0];
        let counters = [&fleet["resyncRounds"], &agent["eventsSent"], &agent["eventsReceived"]];
        counters.iter().all(|counter| counter.as_u64() > Some(0)) && agent["certificateSeconds"].is_number()
    })
    .await;
}

fn application() -> Value {
    json!({"spec": {
        "project": "default", "source": {"repoURL": "https://example.com/repository", "path": "."},
        "destination": {"name": "edge-1", "namespace": "app"},
    }})
}

/// A client of the resource proxy with an agent's certificate.
async fn client(stage: &Stage, address: &str) -> Client {
    let port = address.rsplit(':').next().unwrap();
    let material = stage.ca.issue_client::<&str>("edge-1", &[], clock::now(), DAY).unwrap();
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "proxy",
        "clusters": [{"name": "proxy", "cluster": {
            "server": format!("https://localhost:{port}"),
            "certificate-authority-data": STANDARD.encode(stage.ca.certificate_pem()),
        }}],
        "users": [{"name": "proxy", "user": {
            "client-certificate-data": STANDARD.encode(&material.chain),
            "client-key-data": STANDARD.encode(material.key.expose()),
        }}],
        "contexts": [{"name": "proxy", "context": {"cluster": "proxy", "user": "proxy"}}],
    });
    let config = Kubeconfig::from_yaml(&config.to_string()).unwrap();
    let mut config =
        kube::Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await.unwrap();
    config.default_retry = false;
    Client::try_from(config).unwrap()
}

async fn status(client: &Client) -> u16 {
    let request = http::Request::get("/version").body(kube::client::Body::empty()).unwrap();
    client.send(request).await.unwrap().status().as_u16()
}

/// Gives the control plane a rollout in each state that an alert names. They select nothing, so they stay in it.
async fn create_rollouts(client: &Client) {
    for crd in tiphys_rules::rollouts::CRDS {
        let crd: CustomResourceDefinition = serde_saphyr::from_str(crd).unwrap();
        Api::all(client.clone()).create(&PostParams::default(), &crd).await.unwrap();
    }
    let states =
        [("released", "open"), ("holding", "open"), ("holding", "rejected"), ("holding", "rolledBack")];
    for (index, (mode, phase)) in states.into_iter().enumerate() {
        let change = json!({
            "number": 1, "id": "a", "summary": "", "revisions": {}, "isRetry": false, "phase": phase, "since": clock::now(),
        });
        let rollout = json!({"applications": {"matchLabels": {"app": "shop"}}, "waves": [{"name": "all"}]});
        for (kind, name, spec) in [
            (ROLLOUTS, format!("shop-{index}"), rollout),
            (RECORDS, format!("rollout.shop-{index}"), json!({"mode": mode, "change": change})),
        ] {
            let resource = kinds::resource(kind);
            let object = DynamicObject::new(&name, &resource).data(json!({ "spec": spec }));
            let api = Api::<DynamicObject>::namespaced_with(client.clone(), "argocd", &resource);
            api.create(&PostParams::default(), &object).await.unwrap();
        }
    }
}

async fn create_different_settings(stage: &Stage) {
    for (client, id) in [(&stage.control.client, "control"), (&stage.edge.client, "edge")] {
        let map = json!({"metadata": {"name": "argocd-cm"}, "data": {"installationID": id}});
        let maps = Api::<ConfigMap>::namespaced(client.clone(), "argocd");
        maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    }
}

/// Triggers every event that the queried metrics count.
async fn live(stage: &Stage, metrics: [u16; 2]) -> (Process, Process) {
    create_rollouts(&stage.control.client).await;
    create_different_settings(stage).await;
    let [for_principal, for_agent] = metrics.map(|port| format!("--metrics-port={port}"));
    let (mut principal, port) = stage.control.principal_with(&[
        &for_principal,
        "--healthz-port=0",
        "--ha-enabled",
        "--kafka-brokers=127.0.0.1:1",
    ]);
    let proxy = principal.said.iter().find(|line| line.contains("serving the resource proxy")).unwrap();
    let proxy: Value = serde_json::from_str(proxy).unwrap();
    let proxy = client(stage, proxy["address"].as_str().unwrap()).await;
    assert_eq!(status(&proxy).await, 502, "an agent that was never here was reached");
    // A client that is no agent, and an agent with the wrong authentication method.
    let mut stranger = TcpStream::connect((Ipv4Addr::LOCALHOST, port.parse::<u16>().unwrap())).unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    _ = stranger.read(&mut [0; 64]);
    principal.wait_for("incoming connection failed");
    let password = stage.folder.join("password");
    std::fs::write(&password, "edge-1:secret").unwrap();
    let credentials = format!("userpass:{}", password.display());
    let mut wrong = stage.edge.agent_with(&port, &credentials, &["--metrics-port=0", "--healthz-port=0"]);
    wrong.wait_for("not connected to the principal");
    principal.wait_for("authentication refused");
    drop(wrong);
    // One Application exists before the agent connects, for the resync. The agent must not adopt the other one.
    stage.control.create("edge-1", "Application", "guestbook", application()).await;
    stage.control.create("edge-1", "Application", "theirs", application()).await;
    stage.edge.create("argocd", "Application", "theirs", application()).await;
    let mut agent = stage.edge.agent_with(
        &port,
        "mtls:any",
        &[&for_agent, "--healthz-port=0", "--adoption-policy=never"],
    );
    principal.wait_for_each(&["agent refused a resource", "tunnel opened"]);
    assert_eq!(status(&proxy).await, 200);
    let applications = stage.edge.objects("argocd", "Application");
    let begin = Instant::now();
    while applications.get_opt("guestbook").await.unwrap().is_none() {
        assert!(begin.elapsed() < DEADLINE, "it did not arrive:\n{}", agent.said.join("\n"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let change = json!({"spec": {"project": "evil"}, "status": {"health": {"status": "Healthy"}}});
    applications.patch("guestbook", &PatchParams::default(), &Patch::Merge(change)).await.unwrap();
    agent.wait_for("reverted a local change");
    let ignored = json!({"metadata": {"labels": {"argocd-agent.argoproj-labs.io/ignore-sync": "true"}}});
    let originals = stage.control.objects("edge-1", "Application");
    originals.patch("guestbook", &PatchParams::default(), &Patch::Merge(ignored)).await.unwrap();
    (principal, agent)
}

/// Starts a catalog, which has answered a request and a query by DNS, and has had a heartbeat. Returns its HTTP port.
async fn catalog(stage: &Stage) -> (Process, u16) {
    let (process, [http, dns]) = crate::catalog::serve(&stage.edge, &[]).await;
    let registration = r#"{"Name": "db", "Check": {"TTL": "1h"}}"#;
    for (path, body) in [("service/register", registration), ("check/pass/service:db", "")] {
        assert_eq!(crate::catalog::put(http, &format!("/v1/agent/{path}"), body).0, 200, "{path}");
    }
    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x02db\x07service\x06consul\0\0\x01\0\x01";
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().send_to(query, (Ipv4Addr::LOCALHOST, dns)).unwrap();
    (process, http)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dashboard_and_alarm_metrics_exist() {
    let stage = stage().await;
    let ports = [free_port(), free_port()];
    let (_principal, _agent) = live(&stage, ports).await;
    let (_catalog, http) = catalog(&stage).await;
    let asked: Vec<Asked> = dashboard().into_iter().chain(rules()).collect();
    assert!(asked.len() > 40, "{} queries", asked.len());
    let begin = Instant::now();
    loop {
        let scrape =
            Scrape::parse(&([ports[0], ports[1], http].map(|port| get(port, "/metrics").1).concat() + LATE));
        let missing: Vec<String> = asked
            .iter()
            .flat_map(|asked| {
                let missing = scrape.missing(&asked.query, &asked.shown);
                missing.into_iter().map(|what| format!("{}: {what}", asked.place))
            })
            .collect();
        if missing.is_empty() {
            return;
        }
        // Some metrics appear only after acknowledgements arrive.
        assert!(begin.elapsed() < DEADLINE, "{}\n{scrape:#?}", missing.join("\n"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
