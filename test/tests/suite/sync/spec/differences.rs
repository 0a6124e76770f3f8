//! A cluster's Argo CD follows the control plane's, and the principal shows where it does not.

use kube::api::Api;
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_model::argocd::{IN_CLUSTER_SERVER, SETTINGS, label};
use tiphys_model::cluster_restrictions::ClusterRestrictions;
use tiphys_principal::Access;

use super::configuration::{config_map, create, empty_argocd_secret, until_data};
use super::other_owners::until_problems;
use crate::harness::fleet::{Cluster, Fleet, delete, merge};

const EDGE: &str = "edge";
const PARAMS: &str = "argocd-cmd-params-cm";
const IN_CLUSTER: &str = "tiphys-in-cluster";
const PROBLEMS: &str = "tiphys_principal_agent_argocd_problems";

async fn fleet(asks_for_settings: bool) -> Fleet {
    let clusters = [(EDGE.to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.asks_for_settings = asks_for_settings;
    fleet.viewers = Some(Access::everybody());
    fleet.start_all().await;
    create(&fleet.at_cluster(Kind::Repository, EDGE), empty_argocd_secret()).await;
    fleet
}

fn cluster_secret(name: &str, data: &Value) -> Value {
    let metadata = json!({"name": name, "labels": {label::SECRET_TYPE: "cluster"}});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
}

async fn register_with_namespaces(fleet: &Fleet, namespaces: &str) {
    let data = json!({"name": EDGE, "server": "https://proxy?agentName=edge", "namespaces": namespaces});
    create(&fleet.at_control(Kind::Repository, EDGE), cluster_secret("cluster-edge", &data)).await;
}

async fn until_restricted(secrets: &Api<DynamicObject>, namespaces: &[&str], cluster_resources: bool) {
    Fleet::until_is(secrets, IN_CLUSTER, &format!("the namespaces {namespaces:?}"), |secret| {
        let found = ClusterRestrictions::of(&secret.clone().try_parse().unwrap());
        found.namespaces == namespaces && found.cluster_resources == cluster_resources
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_arrives_or_shows_as_difference() {
    let fleet = fleet(true).await;
    let control = fleet.at_control(Kind::Settings, EDGE);
    let cluster = fleet.at_cluster(Kind::Settings, EDGE);
    create(&cluster, config_map(SETTINGS, &json!({}))).await;
    let rules = "- {kinds: [Secret], clusters: ['https://other']}";
    let central = json!({"url": "hub", "installationID": "a", "resource.exclusions": rules});
    create(&control, config_map(SETTINGS, &central)).await;
    let params = json!({"controller.diff.server.side": "true"});
    create(&control, config_map(PARAMS, &params)).await;
    until_data(&cluster, SETTINGS, json!({"resource.exclusions": "[]"})).await;
    until_problems(&fleet, &["SettingsDiffer argocd-cm", "SettingsDiffer argocd-cmd-params-cm"]).await;
    assert_eq!(fleet.figure(PROBLEMS), 2);

    merge(&cluster, SETTINGS, json!({"data": {"installationID": "a"}})).await;
    create(&cluster, config_map(PARAMS, &params)).await;
    until_problems(&fleet, &[]).await;
    delete(&control, PARAMS).await;
    until_problems(&fleet, &["SettingsDiffer argocd-cmd-params-cm"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_that_does_not_ask_gets_nothing_and_differs() {
    let fleet = fleet(false).await;
    let cluster = fleet.at_cluster(Kind::Settings, EDGE);
    create(&cluster, config_map(SETTINGS, &json!({"url": "edge"}))).await;
    let central = config_map(SETTINGS, &json!({"resource.exclusions": "[{kinds: [Pod]}]"}));
    create(&fleet.at_control(Kind::Settings, EDGE), central).await;
    register_with_namespaces(&fleet, "shop").await;
    until_problems(&fleet, &["SettingsDiffer argocd-cm", "RestrictionsDiffer cluster"]).await;
    fleet.until_quiet().await;
    assert_eq!(cluster.get(SETTINGS).await.unwrap().data["data"], json!({"url": "edge"}));
    assert!(fleet.at_cluster(Kind::Repository, EDGE).get_opt(IN_CLUSTER).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restrictions_follow_secret_and_outlast_its_loss() {
    let fleet = fleet(true).await;
    let control = fleet.at_control(Kind::Repository, EDGE);
    let cluster = fleet.at_cluster(Kind::Repository, EDGE);
    register_with_namespaces(&fleet, "shop, bank").await;
    until_restricted(&cluster, &["bank", "shop"], false).await;
    merge(&control, "cluster-edge", json!({"stringData": {"clusterResources": "true"}})).await;
    until_restricted(&cluster, &["bank", "shop"], true).await;

    delete(&control, "cluster-edge").await;
    delete(&cluster, IN_CLUSTER).await;
    until_restricted(&cluster, &["bank", "shop"], true).await;
    register_with_namespaces(&fleet, "").await;
    until_restricted(&cluster, &[], false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_in_cluster_secret_blocks_restrictions() {
    let fleet = fleet(true).await;
    let cluster = fleet.at_cluster(Kind::Repository, EDGE);
    create(&cluster, cluster_secret("own", &json!({"server": IN_CLUSTER_SERVER}))).await;
    fleet.until_quiet().await;
    register_with_namespaces(&fleet, "shop").await;
    until_problems(&fleet, &["RestrictionsBlocked tiphys-in-cluster"]).await;
    delete(&cluster, "own").await;
    until_restricted(&cluster, &["shop"], false).await;
    until_problems(&fleet, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rendering_label_without_agents_option_differs() {
    let fleet = fleet(true).await;
    let control = fleet.at_control(Kind::Repository, EDGE);
    register_with_namespaces(&fleet, "").await;
    let labelled = |choice: &str| json!({"metadata": {"labels": {label::RENDERING: choice}}});
    merge(&control, "cluster-edge", labelled("control-plane")).await;
    until_problems(&fleet, &["RenderingDiffers repo-server"]).await;
    merge(&control, "cluster-edge", labelled("cluster")).await;
    until_problems(&fleet, &[]).await;
}
