//! Agents and their clusters in Argo CD's cluster view.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::{Api, PostParams};
use serde_json::{Value, json};
use tiphys_agent::ClusterCacheConfig;
use tiphys_model::Kind;
use tiphys_model::cluster::{ClusterInfo, Compression};
use tiphys_principal::ClusterViewConfig;
use tiphys_sync::redis::Login;

use crate::harness::fleet::Fleet;
use crate::harness::redis_server::RedisServer;

const HERE: &str = "cluster|info|https://kubernetes.default.svc|1.8.3.gz";

fn server_url(agent: &str) -> String {
    format!("https://argocd-agent-resource-proxy:9090?agentName={agent}")
}

fn key(agent: &str) -> String {
    format!("cluster|info|{}|1.8.3.gz", server_url(agent))
}

/// The cluster information that a workload cluster's Argo CD writes to its Redis.
fn counted(applications: i64) -> Vec<u8> {
    let info = json!({
        "connectionState": {"status": "Successful", "message": "", "attemptedAt": "2026-11-21T15:00:00Z"},
        "serverVersion": "1.33",
        "apiVersions": ["--flag", format!("example.com/v{applications}"), "v1"],
        "cacheInfo": {"resourcesCount": 431, "apisCount": 62, "lastCacheSyncTime": "2026-11-21T15:00:00Z"},
        "applicationsCount": applications,
    });
    let info: ClusterInfo = serde_json::from_value(info).unwrap();
    info.encode(Compression::Gzip).unwrap()
}

/// A fleet that writes Argo CD's cluster view to the Redis `control` and reads resource counts from the Redis
/// `cluster`. Each agent in `shown` has a cluster Secret.
async fn fleet(agents: &[&str], shown: &[&str], control: &RedisServer, cluster: &RedisServer) -> Fleet {
    let mut fleet = Fleet::embedded(agents).await;
    for agent in agents {
        fleet.kill_agent(agent);
    }
    fleet.kill_principal();
    for agent in shown {
        let secrets: Api<k8s_openapi::api::core::v1::Secret> =
            Api::namespaced(fleet.control.client(), &fleet.namespace);
        let labels = BTreeMap::from([
            ("argocd.argoproj.io/secret-type", "cluster"),
            ("argocd-agent.argoproj-labs.io/agent-name", *agent),
        ]);
        let secret = json!({
            "metadata": {"name": format!("cluster-{agent}"), "labels": labels},
            "stringData": {"name": agent, "server": server_url(agent)},
        });
        secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    }
    fleet.cluster_view = Some(ClusterViewConfig { redis: control.access(), compression: Compression::Gzip });
    fleet.cluster_cache =
        Some(ClusterCacheConfig { redis: cluster.access(), interval: Duration::from_millis(50) });
    fleet.start_principal().await;
    for agent in agents {
        fleet.start_agent(agent);
    }
    fleet
}

/// Waits until the cluster information of an agent satisfies `is_so`.
async fn until_shown(
    control: &RedisServer,
    agent: &str,
    what: &str,
    is_so: impl Fn(&Value) -> bool,
) -> Value {
    Fleet::until(what, async || control.unpacked(&key(agent)).filter(&is_so)).await
}

fn status(info: &Value) -> &str {
    info["connectionState"]["status"].as_str().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn argocd_sees_connected_agents_and_cluster_counts() {
    let (control, cluster) = (RedisServer::start("hunter2").await, RedisServer::start("").await);
    cluster.keep(HERE, counted(3));
    // The agent "anon" has no cluster Secret, and comes first in the order of updates.
    let mut fleet = fleet(&["anon", "edge"], &["edge"], &control, &cluster).await;

    let info = until_shown(&control, "edge", "the figures", |info| info["applicationsCount"] == 3).await;
    let message = concat!("Agent: 'edge' is connected with principal, version ", env!("CARGO_PKG_VERSION"));
    assert_eq!(info["connectionState"]["message"], message);
    assert_eq!(status(&info), "Successful");
    assert_eq!(info["cacheInfo"], json!({"resourcesCount": 431, "apisCount": 62}));
    assert_eq!(control.lives(&key("edge")), Some(600));

    cluster.keep(HERE, counted(4));
    until_shown(&control, "edge", "new figures", |info| info["applicationsCount"] == 4).await;
    until_shown(&control, "edge", "new APIs", |info| info["apiVersions"] == json!(["example.com/v4", "v1"]))
        .await;

    fleet.kill_agent("edge");
    let info = until_shown(&control, "edge", "the end", |info| status(info) == "Failed").await;
    assert_eq!(info["connectionState"]["message"], "Agent: 'edge' is disconnected with principal");
    assert_eq!(info["applicationsCount"], 4, "what was known is gone");

    fleet.start_agent("edge");
    until_shown(&control, "edge", "the return", |info| status(info) == "Successful").await;
    let connected = fleet.principal().agents().iter().filter(|agent| agent.connected_since.is_some()).count();
    assert_eq!(connected, 2);
    assert_eq!(
        control.keys(),
        [key("edge")],
        "something was written about an agent without a cluster secret"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_stalled_controller_has_failed() {
    let (control, cluster) = (RedisServer::start("").await, RedisServer::start("").await);
    let mut fleet = fleet(&["edge"], &["edge"], &control, &cluster).await;
    fleet.controller_timeout = Some(Duration::from_millis(200));
    fleet.kill_agent("edge");
    fleet.start_agent("edge");
    fleet.create("edge", "shop").await;

    let names_cause = |info: &Value| {
        let message = info["connectionState"]["message"].as_str().unwrap_or_default();
        message.contains("stalled application controller: the first comparison of shop")
    };
    assert_eq!(status(&until_shown(&control, "edge", "the stall", names_cause).await), "Failed");
    assert_eq!(fleet.figure("argocd_cluster_connection_status"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_principal_gets_unchanged_counts() {
    let (control, cluster) = (RedisServer::start("").await, RedisServer::start("hunter2").await);
    cluster.keep(HERE, counted(3));
    let mut fleet = fleet(&["edge"], &["edge"], &control, &cluster).await;
    until_shown(&control, "edge", "the figures", |info| info["applicationsCount"] == 3).await;
    fleet.kill_principal();
    control.forget();
    fleet.start_principal().await;
    let info =
        until_shown(&control, "edge", "the figures again", |info| info["applicationsCount"] == 3).await;
    assert_eq!(status(&info), "Successful");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_outage_blocks_nothing_and_heals() {
    let (mut control, mut cluster) = (RedisServer::start("").await, RedisServer::start("").await);
    cluster.keep(HERE, counted(3));
    control.stop().await;
    cluster.stop().await;
    let fleet = fleet(&["edge"], &["edge"], &control, &cluster).await;
    fleet.create("edge", "shop").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "edge"), "shop", "the application", |_| true).await;

    control.resume().await;
    until_shown(&control, "edge", "the connection", |info| status(info) == "Successful").await;
    cluster.resume().await;
    until_shown(&control, "edge", "the figures", |info| info["applicationsCount"] == 3).await;

    // Open connections break, too.
    control.stop().await;
    cluster.keep(HERE, counted(5));
    control.resume().await;
    until_shown(&control, "edge", "new figures", |info| info["applicationsCount"] == 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_redis_password_blocks_nothing() {
    let (control, cluster) = (RedisServer::start("hunter2").await, RedisServer::start("").await);
    let mut fleet = fleet(&["edge"], &["edge"], &control, &cluster).await;
    fleet.kill_principal();
    let wrong = Login::Inline { username: String::new(), password: "hunter3".into() };
    if let Some(view) = &mut fleet.cluster_view {
        view.redis.login = wrong;
    }
    control.forget();
    fleet.start_principal().await;
    fleet.create("edge", "shop").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "edge"), "shop", "the application", |_| true).await;
    Fleet::until("a refusal", async || (control.refusals() > 0).then_some(())).await;
    assert_eq!(control.keys(), Vec::<String>::new());
}
