//! Exports of the edge catalog on their way to the control plane, and the Lease of the link.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_model::Kind;
use tiphys_model::catalog::{
    DISCONNECTED_SINCE, EXPORTED_BY, EXPORTS, EXPORTS_ENTRY, FLEET_KEYS, LINK, MAX_EXPORTS, NAMESPACE,
};
use tokio::time::Instant;
use tower::service_fn;

use crate::harness::fleet::{Cluster, Fleet, create_namespace};

const AGENT: &str = "edge";
/// As long as the name of an agent can be.
const OTHER: &str = "a-cluster-with-a-name-that-is-as-long-as-that-of-a-namespace-is";

/// A fleet with `--catalog`, but without the catalog's namespaces.
async fn prepare() -> Fleet {
    let clusters = BTreeMap::from([AGENT, OTHER].map(|name| (name.to_owned(), Cluster::embedded())));
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[OTHER], 16 << 20).await;
    fleet.catalog = true;
    fleet
}

async fn create_namespaces(fleet: &Fleet) {
    for cluster in [&fleet.control, fleet.cluster(AGENT), fleet.cluster(OTHER)] {
        create_namespace(&cluster.client(), NAMESPACE).await;
    }
}

async fn started() -> Fleet {
    let mut fleet = prepare().await;
    create_namespaces(&fleet).await;
    fleet.start_all().await;
    fleet
}

fn maps(cluster: &Cluster) -> Api<ConfigMap> {
    Api::namespaced(cluster.client(), NAMESPACE)
}

async fn apply(cluster: &Cluster, name: &str, data: Value) -> ConfigMap {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    maps(cluster).patch(name, &PatchParams::apply("test").force(), &Patch::Apply(map)).await.unwrap()
}

/// Writes the exports of a cluster, as its catalog does.
async fn export(fleet: &Fleet, agent: &str, text: &str) {
    apply(fleet.cluster(agent), EXPORTS, json!({ EXPORTS_ENTRY: text })).await;
}

async fn written(fleet: &Fleet, agent: &str) -> Option<ConfigMap> {
    maps(&fleet.control).get_opt(&format!("exports.{agent}")).await.unwrap()
}

async fn until_written(fleet: &Fleet, agent: &str, text: &str) -> ConfigMap {
    let is_right = |map: &ConfigMap| {
        json!(map.data) == json!({ EXPORTS_ENTRY: text })
            && map.labels().get(FLEET_KEYS).is_some_and(|value| value == "true")
            && map.annotations().get(EXPORTED_BY).is_some_and(|value| value == agent)
    };
    Fleet::until(&format!("the exports of {agent}"), async || written(fleet, agent).await.filter(is_right))
        .await
}

/// Waits for two writes for [`OTHER`], in which time the principal has had its turn for [`AGENT`], too.
async fn until_turn_passed(fleet: &Fleet) {
    fleet.until_quiet().await;
    until_other_wrote_twice(fleet).await;
}

async fn until_other_wrote_twice(fleet: &Fleet) {
    for text in ["before", "after"] {
        export(fleet, OTHER, text).await;
        until_written(fleet, OTHER, text).await;
    }
}

/// Waits until the cluster of [`OTHER`] has this copy of the exports of [`AGENT`], or none.
async fn until_imported(fleet: &Fleet, text: Option<&str>) {
    let copy = async || {
        maps(fleet.cluster(OTHER)).get_opt("exports.edge").await.unwrap()?.data?.remove(EXPORTS_ENTRY)
    };
    Fleet::until("the copy", async || (copy().await.as_deref() == text).then_some(())).await;
}

async fn renewed(fleet: &Fleet, agent: &str) -> Option<jiff::Timestamp> {
    let leases: Api<Lease> = Api::namespaced(fleet.cluster(agent).client(), NAMESPACE);
    Some(leases.get_opt(LINK).await.unwrap()?.spec?.renew_time?.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_of_both_modes_reach_the_control_plane() {
    let fleet = started().await;
    for text in [&"\"".repeat(MAX_EXPORTS), "{}", ""] {
        for agent in [AGENT, OTHER] {
            export(&fleet, agent, text).await;
        }
        for agent in [AGENT, OTHER] {
            until_written(&fleet, agent, text).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn missing_or_long_exports_change_nothing() {
    let fleet = started().await;
    export(&fleet, AGENT, "one").await;
    let first = Some(until_written(&fleet, AGENT, "one").await);
    for data in [json!({"other": "entry"}), json!({ EXPORTS_ENTRY: "x".repeat(MAX_EXPORTS + 1) })] {
        apply(fleet.cluster(AGENT), EXPORTS, data).await;
        until_turn_passed(&fleet).await;
        assert_eq!(written(&fleet, AGENT).await, first);
    }
    maps(fleet.cluster(AGENT)).delete(EXPORTS, &DeleteParams::default()).await.unwrap();
    until_turn_passed(&fleet).await;
    assert_eq!(written(&fleet, AGENT).await, first);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn changed_or_deleted_map_heals_also_after_a_restart() {
    let mut fleet = started().await;
    let (there, name) = (maps(&fleet.control), "exports.edge");
    export(&fleet, AGENT, "one").await;
    until_written(&fleet, AGENT, "one").await;
    for change in [json!({"data": {EXPORTS_ENTRY: "two", "more": ""}}), json!({"metadata": {"labels": null}})]
    {
        there.patch(name, &PatchParams::default(), &Patch::Merge(change)).await.unwrap();
        until_written(&fleet, AGENT, "one").await;
    }
    there.delete(name, &DeleteParams::default()).await.unwrap();
    until_written(&fleet, AGENT, "one").await;
    fleet.kill_principal();
    there.delete(name, &DeleteParams::default()).await.unwrap();
    fleet.start_principal().await;
    until_written(&fleet, AGENT, "one").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_of_an_absent_agent_can_be_deleted() {
    let mut fleet = started().await;
    export(&fleet, AGENT, "one").await;
    let first = until_written(&fleet, AGENT, "one").await;
    fleet.kill_agent(AGENT);
    let is_away = |fleet: &Fleet| fleet.principal().agents().iter().any(|it| it.disconnected_since.is_some());
    Fleet::until("the end of the session", async || is_away(&fleet).then_some(())).await;
    assert_eq!(written(&fleet, AGENT).await, Some(first));
    maps(&fleet.control).delete("exports.edge", &DeleteParams::default()).await.unwrap();
    // The fleet is not quiet: the agent's own map may wait in its outbox.
    until_other_wrote_twice(&fleet).await;
    assert_eq!(written(&fleet, AGENT).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn exports_of_a_lost_agent_are_marked_until_it_is_back() {
    let mut fleet = started().await;
    export(&fleet, AGENT, "one").await;
    until_imported(&fleet, Some("one")).await;
    until_turn_passed(&fleet).await;
    let until_marked = async |fleet: &Fleet, expected: bool| {
        let copy = async || maps(fleet.cluster(OTHER)).get("exports.edge").await.unwrap();
        let is_so =
            async || (copy().await.annotations().contains_key(DISCONNECTED_SINCE) == expected).then_some(());
        Fleet::until("the mark", is_so).await;
    };
    fleet.kill_agent(AGENT);
    until_marked(&fleet, true).await;
    fleet.start_agent(AGENT);
    until_marked(&fleet, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_stores_only_exports_that_it_may_read() {
    let fleet = started().await;
    for (readers, is_reader) in [("a-cluster-*", true), ("edge", false), (OTHER, true)] {
        let text = json!({"nodes": [], "keys": [], "readers": ["hub", readers]}).to_string();
        export(&fleet, AGENT, &text).await;
        until_imported(&fleet, is_reader.then_some(&text)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_drops_exports_that_it_has_no_room_for() {
    let mut fleet = prepare().await;
    fleet.import_limit = 1000;
    create_namespaces(&fleet).await;
    fleet.start_all().await;
    let [small, grown, large] = [900, 1200, 1300].map(|bytes| "x".repeat(bytes));
    for (text, fits) in [(&small, true), (&grown, true), (&large, false)] {
        export(&fleet, AGENT, text).await;
        until_imported(&fleet, fits.then_some(text)).await;
    }
    until_turn_passed(&fleet).await;
    fleet.kill_agent(OTHER);
    fleet.import_limit = 2000;
    fleet.start_agent(OTHER);
    until_imported(&fleet, Some(&large)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_map_is_kept_until_it_is_deleted() {
    let fleet = started().await;
    let foreign = apply(&fleet.control, "exports.edge", json!({"limit": "50"})).await;
    export(&fleet, AGENT, "one").await;
    until_turn_passed(&fleet).await;
    assert_eq!(written(&fleet, AGENT).await, Some(foreign));
    maps(&fleet.control).delete("exports.edge", &DeleteParams::default()).await.unwrap();
    until_written(&fleet, AGENT, "one").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn frequent_changes_are_written_once_a_second() {
    let mut fleet = prepare().await;
    create_namespaces(&fleet).await;
    let writes = Arc::new(Mutex::new(Vec::new()));
    let (control, seen) = (fleet.control.clone(), Arc::clone(&writes));
    fleet.as_principal = Some(Arc::new(move || {
        let (client, seen) = (control.client(), Arc::clone(&seen));
        let count = move |request: Request<Body>| {
            if request.method() == Method::PUT && request.uri().path().ends_with("/exports.edge") {
                seen.lock().push(Instant::now());
            }
            let client = client.clone();
            async move { client.send(request).await }
        };
        kube::Client::new(service_fn(count), "default")
    }));
    fleet.start_all().await;
    let mut changes = 0;
    Fleet::until("three writes", async || {
        changes += 1;
        export(&fleet, AGENT, &changes.to_string()).await;
        (writes.lock().len() >= 3).then_some(())
    })
    .await;
    until_written(&fleet, AGENT, &changes.to_string()).await;
    // A slow machine only makes the gaps longer.
    let writes = writes.lock();
    assert!(writes.windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_secs(1)), "{writes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn missing_namespaces_hold_back_only_the_catalog() {
    let mut fleet = prepare().await;
    fleet.start_all().await;
    fleet.create(AGENT, "shop").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, AGENT), "shop", "the copy", |_| true).await;
    create_namespace(&fleet.cluster(AGENT).client(), NAMESPACE).await;
    export(&fleet, AGENT, "one").await;
    // The next renewal of the same session.
    Fleet::until("the lease", async || renewed(&fleet, AGENT).await).await;
    create_namespace(&fleet.control.client(), NAMESPACE).await;
    until_written(&fleet, AGENT, "one").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_without_catalog_gets_no_lease_or_exports() {
    let mut fleet = prepare().await;
    create_namespaces(&fleet).await;
    export(&fleet, AGENT, "one").await;
    fleet.catalog = false;
    fleet.start_principal().await;
    fleet.catalog = true;
    create_namespace(&fleet.control.client(), AGENT).await;
    fleet.start_agent(AGENT);
    fleet.create(AGENT, "shop").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, AGENT), "shop", "the copy", |_| true).await;
    fleet.until_quiet().await;
    assert_eq!((renewed(&fleet, AGENT).await, written(&fleet, AGENT).await), (None, None));
    fleet.kill_principal();
    let restarted = clock::now();
    fleet.start_principal().await;
    assert!(Fleet::until("the lease", async || renewed(&fleet, AGENT).await).await >= restarted);
    until_written(&fleet, AGENT, "one").await;
}
