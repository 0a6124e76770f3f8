//! The principal's web page and its API.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_admin::agent_registry;
use tiphys_core::security::passwords::{self, Passwords};
use tiphys_model::{AgentName, Kind};
use tiphys_principal::Access;
use tiphys_rules::pause::Command;
use tiphys_test::installation::figure as sum;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service as _, service_fn};

use crate::delivery::pause;
use crate::fleet::onboarding::{Stage, figure};
use crate::harness::fleet::{Cluster, Connect, Fleet, create_namespace};

/// A response: status, headers in lower case, and body.
pub(super) struct Answer {
    status: u16,
    head: String,
    body: String,
}

impl Answer {
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

pub(super) async fn ask(fleet: &Fleet, method: &str, path: &str, headers: &str) -> Answer {
    ask_as("localhost", fleet.web.unwrap(), method, path, headers).await
}

async fn ask_as(host: &str, address: SocketAddr, method: &str, path: &str, headers: &str) -> Answer {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { status, head: head.to_lowercase(), body: body.to_owned() }
}

/// A fleet whose principal has a web page with this authentication.
async fn seen_by(viewers: Access) -> Fleet {
    let mut fleet = Fleet::embedded(&["edge", "far"]).await;
    fleet.kill_principal();
    fleet.viewers = Some(viewers);
    fleet.start_principal().await;
    fleet
}

fn line(user: &str, password: &str) -> String {
    format!("{user}:{}\n", passwords::hash(&password.into()).unwrap())
}

fn basic(user: &str) -> String {
    format!("Authorization: Basic {}\r\n", STANDARD.encode(user))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_is_public_but_fleet_needs_login() {
    let users = Passwords::new("users", &line("ada", "secret").into()).unwrap();
    let fleet = seen_by(Access::passwords(users)).await;
    for (path, kind) in [
        ("/", "text/html"),
        ("/main.js", "text/javascript"),
        ("/agent.js", "text/javascript"),
        ("/dom.js", "text/javascript"),
        ("/page.css", "text/css"),
    ] {
        let page = ask(&fleet, "GET", path, "").await;
        assert_eq!(page.status, 200, "{path}");
        assert!(page.head.contains(&format!("content-type: {kind}")), "{}", page.head);
        assert!(
            page.head.contains("content-security-policy: default-src 'none'; script-src 'self'"),
            "{}",
            page.head
        );
        let mut words = page.body.split(|c: char| !c.is_alphanumeric());
        assert!(!words.any(|word| word == "edge"), "{path} tells of the fleet");
        // The content security policy forbids these.
        for inline in ["style=", "onclick", "javascript:", "http://", "https://", "<style", "innerHTML"] {
            assert!(!page.body.contains(inline), "{path} has {inline}");
        }
    }
    for (headers, status) in [
        (String::new(), 401),
        (basic("ada:wrong"), 401),
        (basic("bob:secret"), 401),
        (basic("ada:secret"), 200),
    ] {
        let answer = ask(&fleet, "GET", "/api/fleet", &headers).await;
        assert_eq!(answer.status, status, "{headers}");
        assert_eq!(answer.body.contains("\"agents\""), status == 200, "{}", answer.body);
        assert_eq!(answer.head.contains("www-authenticate: basic"), status == 401, "{}", answer.head);
    }
    for path in
        ["/api/agents/edge", "/api/applications", "/api/argocd", "/api/timeline", "/api/agents/edge/timeline"]
    {
        assert_eq!(ask(&fleet, "GET", path, "").await.status, 401, "{path}");
    }
    let own = ask(&fleet, "GET", "/api/fleet", "X-Tiphys-Page: 1\r\n").await;
    assert!(!own.head.contains("www-authenticate: basic"), "a browser would ask by itself: {}", own.head);
    assert_eq!(own.json()["scheme"], "Basic");
    assert_eq!(ask(&fleet, "POST", "/api/fleet", &basic("ada:secret")).await.status, 405);
    assert_eq!(ask(&fleet, "POST", "/api/cluster/pause", &basic("ada:secret")).await.status, 403);
    assert_eq!(ask(&fleet, "GET", "/../etc/passwd", "").await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_server_decides_who_may_view() {
    let tokens = [("good".to_owned(), "ada".to_owned())].into();
    let server = tiphys_apiserver::ApiServer::new(tiphys_apiserver::Options {
        tokens,
        ..tiphys_apiserver::Options::default()
    });
    let bound = server.bind(([127, 0, 0, 1], 0).into(), None).await.unwrap();
    let url = format!("http://{}", bound.local_addr()).parse().unwrap();
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    tokio::spawn(bound.run(stop));
    let fleet = seen_by(Access::kubernetes(kube::Config::new(url))).await;
    for (token, status) in [("good", 200), ("forged", 401), ("", 401)] {
        let header = format!("Authorization: Bearer {token}\r\n");
        assert_eq!(ask(&fleet, "GET", "/api/fleet", &header).await.status, status, "{token:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_api_shows_agents_errors_and_certificates() {
    let mut fleet = seen_by(Access::everybody()).await;
    let look = async |fleet: &Fleet| ask(fleet, "GET", "/api/fleet", "").await.json();
    fleet.create("edge", "guestbook").await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    let shown = Fleet::until("the lag of the agent", async || {
        let shown = look(&fleet).await;
        shown["agents"][0]["lag_seconds"].is_number().then_some(shown)
    })
    .await;
    let edge = &shown["agents"][0];
    assert_eq!((&edge["name"], &edge["mode"]), (&json!("edge"), &json!("managed")));
    assert!(edge["connected_since"].is_string() && edge["disconnected_since"].is_null(), "{edge}");
    assert!(edge["version"] == env!("CARGO_PKG_VERSION") && edge["certificate_expiry"].is_string(), "{edge}");
    assert_eq!(
        edge["applications"],
        json!({"total": 1, "synced": 0, "out_of_sync": 0, "degraded": 0, "problems": 0, "unknown": 0})
    );
    let details = ask(&fleet, "GET", "/api/agents/edge", "").await.json();
    assert_eq!(details["agent"]["applications"], edge["applications"]);
    assert_eq!(details["applications"][0]["name"], "guestbook");
    assert_eq!(ask(&fleet, "GET", "/api/agents/nobody", "").await.status, 404);
    let names: Vec<_> =
        shown["certificates"].as_array().unwrap().iter().map(|it| it["name"].clone()).collect();
    assert_eq!(names, ["server", "server-ca", "resource-proxy", "resource-proxy-ca"]);
    Fleet::until("the other agent", async || {
        look(&fleet).await["agents"][1]["connected_since"].is_string().then_some(())
    })
    .await;
    fleet.kill_agent("far");
    Fleet::until("the agent's absence", async || {
        let shown = look(&fleet).await;
        let far = &shown["agents"][1];
        (far["name"] == "far" && far["disconnected_since"].is_string()).then_some(())
    })
    .await;
    assert_eq!(look(&fleet).await["pauses"], json!([]));
    pause::command(&fleet, Command::Pause).await;
    let pauses = Fleet::until("the pause", async || {
        let pauses = look(&fleet).await["pauses"].take();
        pauses[0].is_object().then_some(pauses)
    })
    .await;
    assert_eq!((&pauses[0]["updated_by"], &pauses[0]["reason"]), (&json!("alice"), &json!("bad images")));
    let rebound = ask_as("evil.example", fleet.web.unwrap(), "GET", "/api/fleet", "").await;
    assert_eq!(rebound.status, 421, "another name was taken for this host: {}", rebound.body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_are_found_by_name_and_selector() {
    let mut fleet = seen_by(Access::everybody()).await;
    for agent in ["edge", "far"] {
        fleet.create(agent, "guestbook").await;
    }
    fleet.kill_agent("far");
    let find = async |query: &str| ask(&fleet, "GET", &format!("/api/applications?{query}"), "").await;
    Fleet::until("both, of which one is disconnected", async || {
        let list = find("search=GUEST").await.json();
        let items = list["items"].as_array()?.iter().map(|it| json!([it["agent"], it["connected"]]));
        (Value::from_iter(items) == json!([["edge", true], ["far", false]])).then_some(())
    })
    .await;
    let far = find("selector=argocd-agent.argoproj-labs.io/agent-name%3Dfar").await.json();
    assert_eq!((&far["total"], &far["items"][0]["agent"]), (&json!(1), &json!("far")));
    assert_eq!(find("problems=true").await.json()["total"], 0);
    for wrong in ["selector=a%20b%20c", "limit=-1", "problems=maybe"] {
        let answer = find(wrong).await;
        assert!(answer.status == 400 && answer.json()["message"].is_string(), "{wrong}: {}", answer.body);
    }
}

/// A fleet whose agent `edge` is connected to another principal than that with the page.
async fn seen_from_other_principal() -> (Fleet, impl Drop) {
    let clusters = [("edge".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    (fleet.has_peers, fleet.viewers) = (true, Some(Access::everybody()));
    create_namespace(&fleet.control_client(), "edge").await;
    fleet.start_principal().await;
    fleet.start_agent("edge");
    pause::until_agents(&fleet, "running", 1).await;
    let with_agent = fleet.start_next_principal().await;
    (fleet, with_agent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn page_shows_own_pause_of_agent_at_other_principal() {
    let (fleet, _other) = seen_from_other_principal().await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("edge").client(), fleet.namespace());
    let map = json!({"metadata": {"name": "tiphys-control"}, "data": {"command": "pause"}});
    maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    Fleet::until("the pause", async || {
        (ask(&fleet, "GET", "/api/fleet", "").await.json()["pauses"][0]["version"] == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn page_shows_queue_of_agent_at_other_principal() {
    let (fleet, _other) = seen_from_other_principal().await;
    pause::command(&fleet, Command::Pause).await;
    pause::until_agents(&fleet, "paused", 1).await;
    fleet.create("edge", "guestbook").await;
    Fleet::until("the held change", async || {
        let all = ask(&fleet, "GET", "/api/fleet", "").await.json();
        let one = ask(&fleet, "GET", "/api/agents/edge", "").await.json();
        let is_whole = |it: &Value| {
            it["outbox"].as_u64() > Some(0)
                && it["certificate_expiry"].is_string()
                && it["events_sent"].is_number()
        };
        let is_listed = one["waiting"].to_string().contains("guestbook");
        (is_whole(&all["agents"][0]) && is_whole(&one["agent"]) && is_listed).then_some(())
    })
    .await;
    assert_eq!(ask(&fleet, "GET", "/api/applications", "").await.json()["items"][0]["connected"], true);

    let own = ask(&fleet, "GET", "/api/fleet?own=true", "").await.json();
    let edge = &own["agents"][0];
    assert!(edge["principal"].is_string() && edge["events_sent"].is_null(), "{edge}");
}

pub(super) async fn register(fleet: &Fleet, agent: &str) -> Api<Secret> {
    let secrets: Api<Secret> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let labels = json!({"argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": agent});
    let secret = json!({"metadata": {"name": agent, "labels": labels}, "stringData": {"name": agent}});
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    secrets
}

/// Waits until page and metrics have these agents with these states, and the list for `fleet acks` the same agents.
async fn until_states(fleet: &Fleet, expected: &[(&str, &str)]) {
    Fleet::until(&format!("{expected:?}"), async || {
        let page = ask(fleet, "GET", "/api/fleet", "").await.json();
        let acks = ask(fleet, "GET", "/api/cluster/agents", "").await.json();
        let (agents, acks) = (page["agents"].as_array()?, acks.as_array()?);
        let shown = agents.iter().map(|it| (it["name"].as_str().unwrap(), it["state"].as_str().unwrap()));
        let series =
            |labels: &[(&str, &str)]| sum(&fleet.figures, "tiphys_principal_agent_state", labels) as usize;
        let is_so = shown.eq(expected.iter().copied())
            && acks.iter().map(|it| it["name"].as_str().unwrap()).eq(expected.iter().map(|(name, _)| *name))
            && series(&[]) == expected.len()
            && expected.iter().all(|&(name, state)| series(&[("agent_name", name), ("state", state)]) == 1);
        is_so.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_sleeps_for_its_grace_period_across_restarts() {
    let mut fleet = seen_by(Access::everybody()).await;
    let secrets = register(&fleet, "far").await;
    let label = json!({"metadata": {"labels": {"tiphys.io/disconnect-grace-period": "12h"}}});
    secrets.patch("far", &PatchParams::default(), &Patch::Merge(label)).await.unwrap();
    Fleet::until("the label", async || {
        let far = ask(&fleet, "GET", "/api/fleet", "").await.json()["agents"][1].clone();
        (far["state"] == "connected" && far["labels"] != json!({})).then_some(())
    })
    .await;
    fleet.kill_agent("far");

    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let far = AgentName::new("far").unwrap();
    Fleet::until("the stored time", async || agent_registry::read(&maps, &far).await.ok()?.disconnected)
        .await;
    assert_eq!(ask(&fleet, "GET", "/api/agents/far", "").await.json()["agent"]["is_sleeping"], true);
    assert_eq!(fleet.figure("tiphys_principal_agent_sleeping"), 1);

    fleet.kill_principal();
    let long_ago = |entry: &mut agent_registry::Entry| entry.disconnected = Some(jiff::Timestamp::UNIX_EPOCH);
    agent_registry::update(&maps, &far, long_ago).await.unwrap();
    fleet.start_principal().await;
    until_states(&fleet, &[("edge", "connected"), ("far", "away")]).await;
    assert_eq!(fleet.figure("tiphys_principal_agent_sleeping"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeline_and_time_of_outage_survive_a_restart() {
    let mut fleet = seen_by(Access::everybody()).await;
    register(&fleet, "far").await;
    fleet.create("edge", "guestbook").await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    let sync = json!({"id": 1, "deployedAt": "2020-01-01T00:00:00Z", "revision": "v1", "initiatedBy": {"username": "ada"}});
    here.patch("guestbook", &PatchParams::default(), &Patch::Merge(json!({"status": {"history": [sync]}})))
        .await
        .unwrap();

    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let far = AgentName::new("far").unwrap();
    until_states(&fleet, &[("edge", "connected"), ("far", "connected")]).await;
    fleet.kill_agent("far");
    let since =
        Fleet::until("the stored time", async || agent_registry::read(&maps, &far).await.ok()?.disconnected)
            .await;
    pause::command(&fleet, Command::Pause).await;
    fleet.kill_principal();
    fleet.start_principal().await;

    let paused = json!(["paused all clusters", [], "alice"]);
    let disconnected = json!(["disconnected", ["far"], ""]);
    until_timeline(&fleet, "/api/timeline", &json!([paused, disconnected, ["deployed v1", ["edge"], "ada"]]))
        .await;
    until_timeline(&fleet, "/api/agents/far/timeline", &json!([paused, disconnected])).await;
    assert_eq!(
        ask(&fleet, "GET", "/api/agents/far", "").await.json()["agent"]["disconnected_since"],
        json!(since)
    );
    for (path, status) in [("/api/agents/nobody/timeline", 404), ("/api/timeline?kind=other", 400)] {
        assert_eq!(ask(&fleet, "GET", path, "").await.status, status, "{path}");
    }

    fleet.start_agent("far");
    until_timeline(&fleet, "/api/timeline?kind=outage", &json!([["reconnected", ["far"], ""], disconnected]))
        .await;
}

/// Waits until a timeline has these entries, each as its message, its agents and its user.
async fn until_timeline(fleet: &Fleet, path: &str, expected: &Value) {
    Fleet::until(&format!("{expected} at {path}"), async || {
        let timeline = ask(fleet, "GET", path, "").await.json();
        let entries =
            timeline["items"].as_array()?.iter().map(|it| json!([it["message"], it["agents"], it["by"]]));
        (Value::from_iter(entries) == *expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registered_agent_is_away_until_it_is_removed() {
    let mut fleet = seen_by(Access::everybody()).await;
    register(&fleet, "edge").await;
    let secrets = register(&fleet, "far").await;
    fleet.kill_agent("far");
    fleet.kill_principal();
    fleet.start_principal().await;
    until_states(&fleet, &[("edge", "connected"), ("far", "away")]).await;
    assert_eq!(ask(&fleet, "GET", "/api/agents/far", "").await.json()["agent"]["state"], "away");

    pause::command(&fleet, Command::Pause).await;
    until_states(&fleet, &[("edge", "paused"), ("far", "away")]).await;
    assert_eq!(sum(&fleet.figures, "tiphys_principal_agent_state", &[("command", "pause")]), 2.0);

    // The Secret of one goes before its agent, that of the other after it.
    fleet.start_agent("far");
    until_states(&fleet, &[("edge", "paused"), ("far", "paused")]).await;
    secrets.delete("edge", &DeleteParams::default()).await.unwrap();
    fleet.kill_agent("far");
    until_states(&fleet, &[("edge", "refused"), ("far", "away")]).await;
    secrets.delete("far", &DeleteParams::default()).await.unwrap();
    until_states(&fleet, &[("edge", "refused")]).await;
    register(&fleet, "edge").await;
    until_states(&fleet, &[("edge", "paused")]).await;
}

/// A client whose requests fail, and whose watches end, while the token is cancelled.
fn mortal(cluster: &Cluster, death: &Arc<Mutex<CancellationToken>>, error: fn() -> BoxError) -> Connect {
    let (server, death) = (cluster.embedded_server().unwrap(), Arc::clone(death));
    let service = service_fn(move |request: http::Request<kube::client::Body>| {
        let (server, death) = (server.clone(), death.lock().clone());
        async move {
            if death.is_cancelled() {
                return Err(error());
            }
            let answer = server.service().call(request).await?;
            Ok(answer.map(|body| StreamBody::new(BodyStream::new(body).take_until(death.cancelled_owned()))))
        }
    });
    Arc::new(move || kube::Client::new(service.clone(), "default"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_without_api_server_is_unreachable() {
    check_unreachable(|| "connection refused".into(), "connection refused").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_that_refuses_its_agent_is_not_paused() {
    let refusal = || {
        let status = kube::core::Status::failure("no role", "Forbidden").with_code(403);
        kube::Error::Api(status.boxed()).into()
    };
    check_unreachable(refusal, "no role").await;
}

async fn check_unreachable(error: fn() -> BoxError, text: &str) {
    let mut fleet = seen_by(Access::everybody()).await;
    let death = Arc::new(Mutex::new(CancellationToken::new()));
    fleet.kill_agent("far");
    let connect = mortal(fleet.cluster("far"), &death, error);
    fleet.as_agents.insert("far".to_owned(), connect);
    let running = fleet.run_agent("far", fleet.dial("far"));
    let far = &running.handle;
    Fleet::until("the session", async || far.is_connected().then_some(())).await;
    death.lock().cancel();
    pause::command(&fleet, Command::Pause).await;
    until_states(&fleet, &[("edge", "paused"), ("far", "unreachable")]).await;
    let reason = far.readiness().reasons().remove(0);
    assert!(reason.name == "cluster" && reason.detail.contains(text), "{reason}");
    assert_eq!(far.health().reasons(), [], "a liveness probe restarts it");
    let ack = ask(&fleet, "GET", "/api/cluster/agents", "").await.json()[1].take();
    assert!(ack["state"] == "pausing" && ack["cluster_problem"].to_string().contains(text), "{ack}");

    fleet.kill_principal();
    fleet.start_principal().await;
    until_states(&fleet, &[("edge", "paused"), ("far", "unreachable")]).await;

    *death.lock() = CancellationToken::new();
    until_states(&fleet, &[("edge", "paused"), ("far", "paused")]).await;
    assert!(far.readiness().reasons().iter().all(|reason| reason.name != "cluster"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn changed_password_file_is_reloaded_if_valid() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users");
    std::fs::write(&file, line("ada", "secret")).unwrap();
    let named = format!("--web-passwords={}", file.display());
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let port = format!("--web-port={free}");
    let stage = Stage::start(&[&port, "--web-auth=password", &named]).await;
    let look = async |user: &str| {
        ask_as("localhost", stage.principal.web.unwrap(), "GET", "/api/fleet", &basic(user)).await.status
    };
    let until = async |outcome: &str| {
        let labels = format!("kind=\"web-passwords\",outcome=\"{outcome}\"");
        Fleet::until(outcome, async || {
            (figure(&stage.principal.figures, "tiphys_certificate_reloads_total", &labels) >= 1.0)
                .then_some(())
        })
        .await;
    };
    assert_eq!((look("ada:secret").await, look("bob:other").await), (200, 401));
    std::fs::write(&file, format!("{}bob:$2y$10$cut", line("ada", "new"))).unwrap();
    until("refused").await;
    assert_eq!((look("ada:secret").await, look("ada:new").await), (200, 401));
    std::fs::write(&file, line("bob", "other")).unwrap();
    until("replaced").await;
    assert_eq!((look("ada:secret").await, look("bob:other").await), (401, 200));
    stage.end().await;
}
