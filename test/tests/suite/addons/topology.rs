//! The look-ups of catalogs on their way to the principal's topology, and its snapshots in a real Redis.

use std::path::Path;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_core::process::options::HostPort;
use tiphys_model::catalog::NAMESPACE;
use tiphys_model::cluster::Compression;
use tiphys_model::uses::{USES, USES_ENTRY};
use tiphys_principal::{Access, ClusterViewConfig};
use tiphys_sync::redis::{Config, Login, Redis};
use tiphys_test::process::{Process, free_port};

use crate::api;
use crate::harness::fleet::{Cluster, Fleet, create_namespace};

const AGENTS: [&str; 4] = ["a", "b", "c", "d"];

async fn prepare() -> Fleet {
    let clusters = AGENTS.map(|name| (name.to_owned(), Cluster::embedded())).into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    (fleet.catalog, fleet.viewers) = (true, Some(Access::everybody()));
    for cluster in AGENTS.map(|name| fleet.cluster(name)).into_iter().chain([&fleet.control]) {
        create_namespace(&cluster.client(), NAMESPACE).await;
    }
    fleet
}

/// Writes what the catalog of `from` has looked up, in the place of its earlier look-ups.
async fn look_up(fleet: &Fleet, from: &str, to: &str) {
    let uses = json!({to: {"count": 1, "last": clock::now()}}).to_string();
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": USES}, "data": {USES_ENTRY: uses}});
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster(from).client(), NAMESPACE);
    maps.patch(USES, &PatchParams::apply("test"), &Patch::Apply(map)).await.unwrap();
}

async fn edges(fleet: &Fleet) -> Vec<Value> {
    serde_json::from_value(api::ask(fleet, "GET", "/api/topology", "").await.json()["edges"].take()).unwrap()
}

async fn until_used(fleet: &Fleet, wanted: Value) {
    Fleet::until(&format!("the edges {wanted}"), async || {
        let used = edges(fleet).await.into_iter().filter(|edge| edge["lastUsed"].is_string());
        (Value::from_iter(used.map(|edge| json!([edge["from"], edge["to"]]))) == wanted).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_agents_join_with_twelve_edges() {
    let mut fleet = prepare().await;
    fleet.start_all().await;
    Fleet::until("12 edges", async || (edges(&fleet).await.len() == 12).then_some(())).await;
    fleet.kill_agent("c");
    Fleet::until("6 edges", async || (edges(&fleet).await.len() == 6).then_some(())).await;
    look_up(&fleet, "a", "c").await;
    until_used(&fleet, json!([["a", "c"]])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn snapshot_in_redis_outlives_the_principal() {
    let (folder, port) = (tempfile::tempdir().unwrap(), free_port().unwrap());
    let arguments =
        ["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", "", "--requirepass", "test"];
    let process =
        Process::new("redis", Path::new("redis-server"), arguments.map(str::to_owned).into(), folder.path());
    let mut process = process.unwrap().with_environment(vec![("PATH", std::env::var("PATH").unwrap())]);
    process.start().unwrap();
    let login = Login::Inline { username: String::new(), password: "test".into() };
    let config = Config { address: HostPort::new("127.0.0.1", port).unwrap(), login, tls: None };
    let (mut fleet, redis) = (prepare().await, Redis::new(config.clone()));
    Fleet::until("Redis", async || redis.get("any").await.ok()).await;
    fleet.cluster_view = Some(ClusterViewConfig { redis: config, compression: Compression::Gzip });
    fleet.start_all().await;
    look_up(&fleet, "a", "b").await;
    Fleet::until("the snapshot", async || redis.get("tiphys|topology|a").await.unwrap()).await;

    fleet.kill_principal();
    look_up(&fleet, "a", "c").await;
    fleet.start_principal().await;
    until_used(&fleet, json!([["a", "b"], ["a", "c"]])).await;
}
