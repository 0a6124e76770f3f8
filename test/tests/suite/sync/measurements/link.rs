//! Measures the traffic on an agent's link, and the delay of Argo CD's list page with a distant cluster.

use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use kube::ResourceExt as _;
use kube::api::{ListParams, WatchEvent, WatchParams};
use redis::AsyncCommands as _;
use serde_json::{Value, json};
use tiphys_agent::SyncSettings;
use tiphys_agent::fleet::sessions::Liveness;
use tiphys_model::Kind;
use tiphys_test::chaos::proxy::Proxy;

use crate::fleet::sessions::transports::link::restart_behind_proxy;
use crate::harness::fleet::{Fleet, merge};
use crate::proxies::redis::{Stage, tree};

const APPLICATIONS: usize = 20;
const RESOURCES: usize = 30;
/// The number of statuses that stand for one deployment.
const STATUSES: usize = 31;
const EVENTS: usize = 100;
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns the status of an Application after a sync. Statuses of different turns differ in the message of their health.
fn status(turn: usize) -> Value {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut resources = Vec::new();
    let mut results = Vec::new();
    for _ in 0..RESOURCES {
        let name = format!("shop-backend-{:08x}", rng.u32(..));
        let mut resource = json!({
            "group": "apps", "version": "v1", "kind": "Deployment", "namespace": "shop", "name": name, "status": "Synced",
        });
        resources.push(resource.clone());
        resource["hookPhase"] = json!("Running");
        resource["syncPhase"] = json!("Sync");
        resource["message"] = json!(format!("deployment.apps/{name} configured"));
        resource["images"] = json!([format!("registry.example.com/shop/{name}:1.4.2")]);
        results.push(resource);
    }

    let time = "2026-01-01T12:00:00Z";
    let revision = "5f1c0e7a9b3d4c2e8f6a1b0d9c7e3f2a4b6d8e01";
    json!({
        "health": {"status": "Healthy", "message": turn.to_string()},
        "sync": {"status": "Synced", "revision": revision},
        "resources": resources,
        "resourceHealthSource": "appTree",
        "operationState": {
            "operation": {"sync": {"revision": revision}}, "phase": "Succeeded", "startedAt": time, "finishedAt": time,
            "syncResult": {"revision": revision, "resources": results},
        },
        "reconciledAt": time,
    })
}

/// Creates Applications with the names `shop-0` and so on, and waits for their copies.
async fn create(fleet: &Fleet, agent: &str, count: usize) {
    for number in 0..count {
        fleet.create(agent, &format!("shop-{number}")).await;
    }
    let copies = fleet.at_cluster(Kind::Application, agent);
    for number in 0..count {
        Fleet::until_is(&copies, &format!("shop-{number}"), "the copy", |_| true).await;
    }
}

/// Writes the status of this turn on the cluster, and waits until the control plane has it.
async fn report(fleet: &Fleet, agent: &str, name: &str, turn: usize) {
    merge(&fleet.at_cluster(Kind::Application, agent), name, json!({"status": status(turn)})).await;
    let originals = fleet.at_control(Kind::Application, agent);
    let message = json!(turn.to_string());
    Fleet::until_is(&originals, name, "the status", |it| it.data["status"]["health"]["message"] == message)
        .await;
}

/// Returns the traffic through `proxy` in the next `time`, in megabytes a day.
async fn daily_megabytes(proxy: &Proxy, time: Duration) -> f64 {
    let before = proxy.bytes_with_headers();
    tokio::time::sleep(time).await;
    let bytes = proxy.bytes_with_headers() - before;
    bytes as f64 / time.as_secs_f64() * 86_400.0 / 1e6
}

/// `TIPHYS_REST` is the time at rest in seconds, 6 by default. It takes 1,800 to include enough of the rarest messages.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn link_at_rest_and_during_a_deployment() {
    let rest = std::env::var("TIPHYS_REST").map_or(6, |seconds| seconds.parse().unwrap());
    let mut fleet = Fleet::embedded(&["edge", "metered"]).await;
    fleet.kill_principal();
    fleet.resync_interval = SyncSettings::default().resync_interval;
    fleet.start_principal().await;
    let usual = restart_behind_proxy(&mut fleet, "edge").await;
    fleet.liveness = Liveness { interval: Some(Duration::from_secs(60)) };
    let metered = restart_behind_proxy(&mut fleet, "metered").await;
    for agent in ["edge", "metered"] {
        create(&fleet, agent, APPLICATIONS).await;
        for number in 0..APPLICATIONS {
            report(&fleet, agent, &format!("shop-{number}"), 0).await;
        }
    }
    fleet.until_quiet().await;
    let connections = fleet.figure("argocd_principal_agent_connections_total");

    let time = Duration::from_secs(rest);
    let (by_default, with_option) =
        tokio::join!(daily_megabytes(&usual, time), daily_megabytes(&metered, time));
    println!("{APPLICATIONS} Applications at rest for {rest} s, with TCP/IP:");
    println!("  {by_default:.1} MB a day; {with_option:.1} MB with a liveness interval of 60 s");

    let before = usual.bytes_with_headers();
    for turn in 1..=STATUSES {
        report(&fleet, "edge", "shop-0", turn).await;
    }
    fleet.until_quiet().await;
    let kilobytes = (usual.bytes_with_headers() - before) / 1000;
    let size = status(0).to_string().len();
    println!("a deployment with {STATUSES} statuses of {size} bytes, with TCP/IP: {kilobytes} kB");
    assert_eq!(fleet.figure("argocd_principal_agent_connections_total"), connections, "a stream broke");
}

/// Reads the tree of each changed Application before it turns to the next event, as Argo CD's server does for its list page.
/// Returns when it has read [`EVENTS`] trees.
async fn follow_list_page(stage: &Stage, version: &str) -> Instant {
    let mut connection = stage.connection().await;
    let originals = stage.fleet.at_control(Kind::Application, "edge");
    let mut events = originals.watch(&WatchParams::default(), version).await.unwrap().boxed();
    let mut shown = 0;
    while shown < EVENTS {
        let event = events.try_next().await.unwrap().unwrap();
        if let WatchEvent::Modified(application) = event
            && application.data["status"].is_object()
        {
            let name = application.name_any();
            let value: String = connection.get(tree(&format!("edge_{name}"))).await.unwrap();
            assert_eq!(value, name);
            shown += 1;
        }
    }
    Instant::now()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn list_page_follows_a_distant_cluster() {
    let mut stage = Stage::of(Fleet::embedded(&["edge"]).await, |_| {}).await;
    let proxy = restart_behind_proxy(&mut stage.fleet, "edge").await;
    create(&stage.fleet, "edge", EVENTS).await;
    stage.fleet.until_quiet().await;
    proxy.set_round_trip(ROUND_TRIP);

    let originals = stage.fleet.at_control(Kind::Application, "edge");
    let copies = stage.fleet.at_cluster(Kind::Application, "edge");
    let version = originals.list(&ListParams::default()).await.unwrap().metadata.resource_version.unwrap();
    let comparing = async {
        let patch = json!({"status": {"health": {"status": "Healthy"}, "resourceHealthSource": "appTree"}});
        for number in 0..EVENTS {
            let name = format!("shop-{number}");
            stage.cluster.keep(&tree(&name), name.clone().into_bytes());
            merge(&copies, &name, patch.clone()).await;
        }
        for number in 0..EVENTS {
            let name = format!("shop-{number}");
            Fleet::until_is(&originals, &name, "the status", |it| it.data["status"].is_object()).await;
        }
        Instant::now()
    };
    let (stored, shown) = tokio::join!(comparing, follow_list_page(&stage, &version));

    let delay = shown.saturating_duration_since(stored);
    let reads = stage.cluster.reads();
    println!(
        "list page after {EVENTS} events, cluster {ROUND_TRIP:?} away: {delay:.1?} late, {reads} trees fetched"
    );
    assert!((EVENTS..=2 * EVENTS).contains(&reads), "{reads}");
}
