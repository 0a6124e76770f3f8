//! Configuration that clusters get from the control plane, and facts that it gets from them.

use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_model::argocd::{SECRET, SETTINGS, annotation, label};
use tiphys_model::resource::{KNOWN_HOSTS, TLS_CERTS};
use tiphys_test::installation::figure;

use crate::harness::fleet::{Cluster, Fleet, application, delete, merge};

async fn fleet(by_destination: bool, syncs_everything: bool) -> Fleet {
    let clusters = ["edge", "other"].map(|name| (name.to_owned(), Cluster::embedded())).into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    (fleet.by_destination, fleet.syncs_everything) = (by_destination, syncs_everything);
    fleet.start_all().await;
    fleet
}

pub(super) async fn create(api: &Api<DynamicObject>, object: Value) {
    api.create(&PostParams::default(), &serde_json::from_value(object).unwrap()).await.unwrap();
}

pub(super) fn config_map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

/// Argo CD's Secret as its manifests install it.
pub(super) fn empty_argocd_secret() -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET}})
}

fn secret(name: &str, kind: &str, data: &Value) -> Value {
    let metadata = json!({"name": name, "labels": {label::SECRET_TYPE: kind}});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
}

pub(super) async fn until_data(api: &Api<DynamicObject>, name: &str, data: Value) {
    Fleet::until_is(api, name, &format!("{name} with {data}"), |map| map.data["data"] == data).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn git_trust_is_merged_and_survives_lost_original() {
    let mut fleet = fleet(false, false).await;
    let (control, cluster) =
        (fleet.at_control(Kind::KnownHosts, "edge"), fleet.at_cluster(Kind::KnownHosts, "edge"));
    let hosts = |text: &str| json!({"ssh_known_hosts": text});
    let ca = json!({"git.example.com": "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n"});
    create(&control, config_map(SETTINGS, &json!({"resource.exclusions": "all"}))).await;
    create(&control, config_map(KNOWN_HOSTS, &hosts("git.example.com k1\n"))).await;
    create(&control, config_map(TLS_CERTS, &ca)).await;
    // Argo CD is installed after the agent.
    fleet.until_quiet().await;
    create(&cluster, config_map(SETTINGS, &json!({"url": "edge"}))).await;
    create(&cluster, config_map(KNOWN_HOSTS, &hosts("own k\n"))).await;
    create(&cluster, config_map(TLS_CERTS, &json!({}))).await;
    until_data(&cluster, KNOWN_HOSTS, hosts("own k\ngit.example.com k1\n")).await;
    until_data(&cluster, TLS_CERTS, ca.clone()).await;

    fleet.kill_agent("edge");
    delete(&control, TLS_CERTS).await;
    merge(&control, KNOWN_HOSTS, json!({"data": hosts("git.example.com k2\n")})).await;
    fleet.start_agent("edge");
    until_data(&cluster, KNOWN_HOSTS, hosts("own k\ngit.example.com k2\n")).await;
    // As by an upgrade of Argo CD on the cluster.
    merge(&cluster, KNOWN_HOSTS, json!({"data": hosts("new k\n")})).await;
    until_data(&cluster, KNOWN_HOSTS, hosts("new k\ngit.example.com k2\n")).await;
    assert_eq!(cluster.get(TLS_CERTS).await.unwrap().data["data"], ca);
    assert_eq!(cluster.get(SETTINGS).await.unwrap().data["data"], json!({"url": "edge"}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controller_settings_are_sent_without_other_keys() {
    let fleet = fleet(false, true).await;
    let (control, cluster) =
        (fleet.at_control(Kind::Settings, "edge"), fleet.at_cluster(Kind::Settings, "edge"));
    let own = json!({"url": "edge", "resource.exclusions": "own"});
    create(&cluster, config_map(SETTINGS, &own)).await;
    create(&fleet.at_cluster(Kind::Repository, "edge"), empty_argocd_secret()).await;
    create(
        &control,
        config_map(SETTINGS, &json!({"url": "hub", "dex.config": "x", "resource.exclusions": "all"})),
    )
    .await;
    until_data(&cluster, SETTINGS, json!({"url": "edge", "resource.exclusions": "all"})).await;
    merge(&control, SETTINGS, json!({"data": {"resource.exclusions": null}})).await;
    until_data(&cluster, SETTINGS, own).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusions_follow_url_of_each_cluster() {
    const REPAIRED: &str = "tiphys_principal_resync_repaired_total";
    const ROUNDS: &str = "tiphys_agent_resync_rounds_total";
    let fleet = fleet(false, true).await;
    let exclusions = |rules: &str| json!({"resource.exclusions": rules});
    let edge = fleet.at_cluster(Kind::Settings, "edge");
    let other = fleet.at_cluster(Kind::Settings, "other");
    for agent in ["edge", "other"] {
        create(&fleet.at_cluster(Kind::Repository, agent), empty_argocd_secret()).await;
    }
    create(&edge, config_map(SETTINGS, &exclusions("own"))).await;
    create(&other, config_map(SETTINGS, &exclusions("own"))).await;
    let rules = exclusions("- {kinds: [Secret], clusters: ['https://shops.*']}");
    create(&fleet.at_control(Kind::Settings, "edge"), config_map(SETTINGS, &rules)).await;
    until_data(&edge, SETTINGS, exclusions("[]")).await;
    until_data(&other, SETTINGS, exclusions("[]")).await;

    let cluster = json!({"name": "edge", "server": "https://shops.example.com?agentName=edge"});
    create(&fleet.at_control(Kind::Repository, "edge"), secret("cluster-edge", "cluster", &cluster)).await;
    until_data(&edge, SETTINGS, exclusions(r#"[{"kinds":["Secret"]}]"#)).await;
    assert_eq!(other.get(SETTINGS).await.unwrap().data["data"], exclusions("[]"));

    // A resync that began before the change may still repair something.
    fleet.until_counted_twice("edge", ROUNDS).await;
    let repaired = fleet.figure(REPAIRED);
    fleet.until_counted_twice("edge", ROUNDS).await;
    assert_eq!(fleet.figure(REPAIRED), repaired, "resyncs send the settings again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unscoped_credentials_follow_applications() {
    for by_destination in [false, true] {
        let fleet = fleet(by_destination, true).await;
        let control = fleet.at_control(Kind::Repository, "edge");
        create(&control, secret("company", "repo-creds", &json!({"url": "https://GIT.example.com/"}))).await;
        create(&control, secret("unused", "repository", &json!({"url": "https://git.example.com/ap"}))).await;
        let applications =
            fleet.at_control(Kind::Application, if by_destination { fleet.namespace() } else { "edge" });
        let mut shop = application("shop", "main");
        shop.data["spec"]["destination"]["name"] = json!("edge");
        applications.create(&PostParams::default(), &shop).await.unwrap();
        let cluster = fleet.at_cluster(Kind::Repository, "edge");
        Fleet::until_is(&cluster, "company", "the credentials", |_| true).await;
        fleet.until_quiet().await;
        assert!(cluster.get_opt("unused").await.unwrap().is_none());
        assert!(fleet.at_cluster(Kind::Repository, "other").get_opt("company").await.unwrap().is_none());

        merge(
            &applications,
            "shop",
            json!({"spec": {"source": {"repoURL": "https://public.example.org/a"}}}),
        )
        .await;
        Fleet::until_gone(&cluster, "company").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_secret_has_name_version_and_facts() {
    const VERSION: &str = "argocd.argoproj.io/kubernetes-version";
    const SERVER: &str = "https://proxy.example.com?agentName=edge";
    let fleet = fleet(false, false).await;
    let (secrets, maps) =
        (fleet.at_control(Kind::Repository, "edge"), fleet.at_cluster(Kind::Settings, "edge"));
    create(&maps, config_map("tiphys-cluster-facts", &json!({"region": "eu", "gpus": "2"}))).await;
    // As `argocd cluster set --label` leaves it.
    let mut cluster = secret("cluster-edge", "cluster", &json!({"name": "edge", "server": SERVER}));
    cluster["metadata"]["labels"]["argocd.argoproj.io/auto-label-cluster-info"] = json!("true");
    create(&secrets, cluster).await;
    let has_all = |it: &DynamicObject| it.annotations().len() == 3 && it.labels().contains_key(VERSION);
    let labelled = Fleet::until_is(&secrets, "cluster-edge", "facts and version", has_all).await;
    assert_eq!(labelled.labels()[label::AGENT_NAME], "edge");
    assert_eq!(labelled.annotations()["facts.tiphys.io/region"], "eu");
    merge(&maps, "tiphys-cluster-facts", json!({"data": {"gpus": null}})).await;
    Fleet::until_is(&secrets, "cluster-edge", "one fact", |it| it.annotations().len() == 2).await;

    // As `argocd cluster set --annotation team=shop` leaves it.
    let replaced = json!({annotation::SKIP_RECONCILE: null, "facts.tiphys.io/region": null, "team": "shop"});
    merge(&secrets, "cluster-edge", json!({"metadata": {"annotations": replaced}})).await;
    let restored = Fleet::until_is(&secrets, "cluster-edge", "the restored annotations", has_all).await;
    assert_eq!(restored.annotations()[annotation::SKIP_RECONCILE], "true");
    assert_eq!(restored.annotations()["team"], "shop");

    let version = labelled.labels()[VERSION].as_str();
    let connected = [("server", SERVER), ("k8s_version", version)];
    assert_eq!(figure(&fleet.figures, "argocd_cluster_connection_status", &connected) as u8, 1);
    fleet.create("edge", "shop").await;
    let labels = [
        ("name", "shop"),
        ("dest_server", SERVER),
        ("repo", "https://git.example.com/app"),
        ("sync_status", "Unknown"),
    ];
    Fleet::until("argocd_app_info", async || {
        (figure(&fleet.figures, "argocd_app_info", &labels) > 0.0).then_some(())
    })
    .await;
}
