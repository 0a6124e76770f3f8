//! Applications of clusters that are disconnected.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_core::model::Kind;
use tiphys_core::model::argocd::annotation::REFRESH;

use super::fleet::{Cluster, Fleet, application, merge};

const APP: &str = "shop";

fn healthy(revision: &str) -> Value {
    json!({"sync": {"status": "Synced", "revision": revision}, "health": {"status": "Healthy"}})
}

fn is_unknown(application: &DynamicObject) -> bool {
    let status = &application.data["status"];
    status["sync"] == json!({"status": "Unknown"}) && status["health"]["status"] == "Unknown"
}

/// A healthy Application at revision `a1`, with its APIs at the control plane and on the cluster.
async fn fleet(is_autonomous: bool, grace: Duration) -> (Fleet, Api<DynamicObject>, Api<DynamicObject>) {
    let clusters = BTreeMap::from([("edge".to_owned(), Cluster::embedded())]);
    let autonomous = if is_autonomous { &["edge"][..] } else { &[] };
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, autonomous, 16 << 20).await;
    fleet.disconnect_grace_period = Some(grace);
    fleet.start_all().await;
    let (control, cluster) =
        (fleet.at_control(Kind::Application, "edge"), fleet.at_cluster(Kind::Application, "edge"));
    let owner = if is_autonomous { &cluster } else { &control };
    owner.create(&PostParams::default(), &application(APP, "main")).await.unwrap();
    Fleet::until_is(&cluster, APP, "the copy", |_| true).await;
    merge(&cluster, APP, json!({"status": healthy("a1")})).await;
    Fleet::until_is(&control, APP, "the status", |it| it.data["status"] == healthy("a1")).await;
    fleet.until_quiet().await;
    (fleet, control, cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnected_cluster_is_unknown_until_it_returns() {
    for is_autonomous in [false, true] {
        let (mut fleet, control, _) = fleet(is_autonomous, Duration::from_secs(1)).await;
        fleet.kill_agent("edge");
        let marked = Fleet::until_is(&control, APP, "the mark", is_unknown).await;
        let condition = &marked.data["status"]["conditions"][0];
        let message = condition["message"].as_str().unwrap();
        assert_eq!(condition["type"], "ClusterUnreachableError");
        assert!(message.starts_with("agent edge disconnected at 20"), "{message}");
        assert!(message.ends_with("last known state: Synced, Healthy at revision a1"), "{message}");

        // A new principal neither reverts the mark nor writes it again.
        fleet.kill_principal();
        fleet.start_principal().await;
        assert_eq!(control.get(APP).await.unwrap().resource_version(), marked.resource_version());
        fleet.start_agent("edge");
        Fleet::until_is(&control, APP, "the status", |it| it.data["status"] == healthy("a1")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_during_outage_is_answered_and_done_later() {
    let outage = async |is_autonomous| {
        let (mut fleet, control, cluster) = fleet(is_autonomous, Duration::from_secs(3600)).await;
        fleet.kill_agent("edge");
        merge(&control, APP, json!({"metadata": {"annotations": {REFRESH: "hard"}}})).await;
        let marked = Fleet::until_is(&control, APP, "the mark", is_unknown).await;
        assert!(!marked.annotations().contains_key(REFRESH), "`argocd app get --refresh` would hang");

        fleet.kill_principal();
        fleet.start_principal().await;
        fleet.start_agent("edge");
        let is_asked = |it: &DynamicObject| it.annotations().get(REFRESH).is_some_and(|it| it == "hard");
        Fleet::until_is(&cluster, APP, "the refresh", is_asked).await;
        fleet.until_quiet().await;
        assert!(
            is_unknown(&control.get(APP).await.unwrap()),
            "a progressive sync would trust the old commit"
        );
        merge(&cluster, APP, json!({"metadata": {"annotations": {REFRESH: null}}, "status": healthy("b2")}))
            .await;
        let is_done = |it: &DynamicObject| it.data["status"] == healthy("b2") && !is_asked(it);
        Fleet::until_is(&control, APP, "the new commit", is_done).await;
    };
    tokio::join!(outage(false), outage(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_within_grace_period_write_nothing() {
    let (mut fleet, control, _) = fleet(false, Duration::from_secs(60)).await;
    let before = control.get(APP).await.unwrap();
    fleet.kill_agent("edge");
    fleet.kill_principal();
    fleet.start_principal().await;
    fleet.start_agent("edge");
    assert_eq!(fleet.refusal("edge").await, None);
    fleet.until_quiet().await;
    assert_eq!(control.get(APP).await.unwrap().resource_version(), before.resource_version());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_application_of_disconnected_cluster_is_unknown() {
    let (mut fleet, control, _) = fleet(false, Duration::from_secs(1)).await;
    fleet.kill_agent("edge");
    Fleet::until_is(&control, APP, "the mark", is_unknown).await;
    fleet.create("edge", "new").await;
    Fleet::until_is(&control, "new", "the mark", is_unknown).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hydrators_on_one_branch_get_condition() {
    let fleet = Fleet::embedded(&["one", "two"]).await;
    for (agent, url) in [("one", "https://git.example.com/shop.git"), ("two", "https://git.example.com/shop")]
    {
        let mut hydrated = application(APP, "main");
        hydrated.data["spec"]["sourceHydrator"] = json!({
            "drySource": {"repoURL": url, "path": "x", "targetRevision": "main"},
            "syncSource": {"targetBranch": "prod", "path": agent},
        });
        fleet.at_control(Kind::Application, agent).create(&PostParams::default(), &hydrated).await.unwrap();
    }
    // The first status is compared only with the agents and Applications that the principal knows by then.
    for agent in ["one", "two"] {
        Fleet::until_is(&fleet.at_cluster(Kind::Application, agent), APP, "the copy", |_| true).await;
    }
    for (agent, other) in [("one", "two"), ("two", "one")] {
        let cluster = fleet.at_cluster(Kind::Application, agent);
        merge(&cluster, APP, json!({"status": healthy("a1")})).await;
        let names_other = |it: &DynamicObject| {
            let message = it.data["status"]["conditions"][0]["message"].as_str();
            message.is_some_and(|it| it.contains(&format!("agent {other} also hydrates to branch prod")))
        };
        Fleet::until_is(&fleet.at_control(Kind::Application, agent), APP, "the condition", names_other).await;
    }
}
