//! Agents whose application controller has stalled. No Argo CD runs here, so the tests write in its place.

use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::PostParams;
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_model::Kind;
use tiphys_model::argocd::annotation::REFRESH;
use tiphys_test::installation::figure;

use crate::harness::fleet::{Fleet, application, merge};

const EDGE: &str = "edge";
const STORED_STALL: &str = "tiphys-agent-stall";

fn restart_with_check(fleet: &mut Fleet) {
    fleet.controller_timeout = Some(Duration::from_millis(200));
    fleet.kill_agent(EDGE);
    fleet.start_agent(EDGE);
}

async fn until_state(fleet: &Fleet, state: &str) {
    let has_state = || figure(&fleet.figures, "tiphys_principal_agent_state", &[("state", state)]) > 0.0;
    Fleet::until(state, async || has_state().then_some(())).await;
}

/// Waits until the principal knows of a stall that `request` has caused, and returns its description.
async fn until_stalled(fleet: &Fleet, request: &str) -> String {
    let stall = || fleet.principal().agents().pop()?.stall;
    Fleet::until(request, async || stall().filter(|stall| stall.starts_with(request))).await
}

/// Lets the controller miss the first comparison of the Application `shop`, and then a probe, and answers each of them late.
/// Both sides restart during the second stall.
async fn check_stalls(mut fleet: Fleet) {
    let on_cluster = fleet.at_cluster(Kind::Application, EDGE);
    restart_with_check(&mut fleet);
    let stall = until_stalled(&fleet, "the first comparison of shop has waited").await;
    assert!(stall.contains("; no pod with the label"), "{stall}");
    until_state(&fleet, "stalled").await;

    let compared = json!({"sync": {"status": "Synced"}, "reconciledAt": "2020-01-01T00:00:00Z"});
    merge(&on_cluster, "shop", json!({"status": compared})).await;
    until_state(&fleet, "connected").await;

    // The new process finds only an old comparison, so it probes at once.
    restart_with_check(&mut fleet);
    until_stalled(&fleet, "a refresh of shop has waited").await;
    fleet.kill_principal();
    fleet.start_principal().await;
    until_state(&fleet, "stalled").await;
    let shown = fleet.at_control(Kind::Application, EDGE);
    let shown = Fleet::until_is(&shown, "shop", "the Application", |_| true).await;
    assert!(!shown.annotations().contains_key(REFRESH), "the probe has left its cluster");

    // With this timeout, the next process can know of the stall only from the ConfigMap.
    let maps = fleet.at_cluster(Kind::Settings, EDGE);
    let is_stored = |it: &DynamicObject| it.data["data"]["stall"].to_string().contains("a refresh of shop");
    Fleet::until_is(&maps, STORED_STALL, "the stored stall", is_stored).await;
    fleet.controller_timeout = Some(Duration::from_secs(3600));
    fleet.kill_agent(EDGE);
    until_state(&fleet, "away").await;
    fleet.start_agent(EDGE);
    until_state(&fleet, "stalled").await;

    merge(&on_cluster, "shop", json!({"metadata": {"annotations": {REFRESH: null}}})).await;
    until_state(&fleet, "connected").await;
    Fleet::until_is(&maps, STORED_STALL, "the end of the stored stall", |it| !is_stored(it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managed_cluster_is_stalled_until_its_controller_writes() {
    let fleet = Fleet::embedded(&[EDGE]).await;
    fleet.create(EDGE, "shop").await;
    check_stalls(fleet).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autonomous_cluster_is_stalled_until_its_controller_writes() {
    let fleet = Fleet::autonomous(&[EDGE]).await;
    let on_cluster = fleet.at_cluster(Kind::Application, EDGE);
    on_cluster.create(&PostParams::default(), &application("shop", "main")).await.unwrap();
    check_stalls(fleet).await;
}
