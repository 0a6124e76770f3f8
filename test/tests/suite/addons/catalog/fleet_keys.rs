//! Fleet-wide keys reach all clusters, and no slip takes them away.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_admin::held_deletion::{self, HeldDeletion, Reason};
use tiphys_admin::held_deletions;
use tiphys_model::Kind;
use tiphys_model::catalog::{EXPORTED_BY, FLEET_KEYS, KEY_PREFIX, NAMESPACE};
use tiphys_rules::pause::Command;
use tiphys_test::installation::resources;
use tokio_util::sync::CancellationToken;

use crate::delivery::pause::{command, until_agents};
use crate::harness::fleet::{Cluster, Fleet, create_namespace, delete, merge, source_uid};
use crate::sync::spec::refusals::Gate;

const MANAGED: &str = "managed";
const AUTONOMOUS: &str = "autonomous";
const AGENTS: [&str; 2] = [AUTONOMOUS, MANAGED];
/// The default of `--deletion-limit`.
const LIMIT: usize = 25;

fn maps(cluster: &Cluster) -> Api<DynamicObject> {
    resources(&cluster.client(), Kind::FleetKeys, Some(NAMESPACE))
}

/// The data of a map with this number of keys.
fn keys(number: usize) -> Value {
    (0..number).map(|key| (format!("key-{key}"), json!("value"))).collect()
}

fn count(map: &DynamicObject) -> usize {
    map.data["data"].as_object().map_or(0, serde_json::Map::len)
}

fn fleet_map(name: &str, number: usize) -> DynamicObject {
    let metadata = json!({"name": name, "labels": {FLEET_KEYS: "true"}});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": keys(number)});
    serde_json::from_value(map).unwrap()
}

async fn create(cluster: &Cluster, map: &DynamicObject) -> DynamicObject {
    maps(cluster).create(&PostParams::default(), map).await.unwrap()
}

async fn set_keys(fleet: &Fleet, name: &str, number: usize) {
    let mut map = maps(&fleet.control).get(name).await.unwrap();
    map.data["data"] = keys(number);
    maps(&fleet.control).replace(name, &PostParams::default(), &map).await.unwrap();
}

async fn prepare() -> Fleet {
    let clusters = BTreeMap::from(AGENTS.map(|name| (name.to_owned(), Cluster::embedded())));
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[AUTONOMOUS], 16 << 20).await;
    (fleet.catalog, fleet.deletion_limit) = (true, Some(LIMIT));
    for cluster in [&fleet.control, fleet.cluster(MANAGED), fleet.cluster(AUTONOMOUS)] {
        create_namespace(&cluster.client(), NAMESPACE).await;
    }
    fleet
}

/// A fleet whose clusters have copies of maps with these names and numbers of keys.
async fn with_maps(all: &[(&str, usize)]) -> Fleet {
    let mut fleet = prepare().await;
    fleet.start_all().await;
    for (name, number) in all {
        let original = create(&fleet.control, &fleet_map(name, *number)).await;
        fleet.until_recorded(&original).await;
        until_keys(&fleet, name, *number).await;
    }
    fleet
}

async fn until_keys(fleet: &Fleet, name: &str, number: usize) {
    for agent in AGENTS {
        Fleet::until_is(&maps(fleet.cluster(agent)), name, "the keys", |map| count(map) == number).await;
    }
}

async fn until_gone(fleet: &Fleet, name: &str) {
    for agent in AGENTS {
        Fleet::until_gone(&maps(fleet.cluster(agent)), name).await;
    }
}

async fn assert_keys(fleet: &Fleet, name: &str, number: usize) {
    for agent in AGENTS {
        assert_eq!(count(&maps(fleet.cluster(agent)).get(name).await.unwrap()), number, "{name} at {agent}");
    }
}

fn records(fleet: &Fleet) -> Api<ConfigMap> {
    Api::namespaced(fleet.control_client(), fleet.namespace())
}

/// Waits until exactly these maps are held for both agents.
async fn until_held(fleet: &Fleet, names: &[&str], reason: Reason) -> Vec<HeldDeletion> {
    let of_agent = |agent| names.iter().map(move |name| (agent, *name, reason, false));
    let wanted: Vec<_> = AGENTS.into_iter().flat_map(of_agent).collect();
    Fleet::until("the held maps", async || {
        let held = held_deletions::read(&records(fleet)).await.unwrap().1.held;
        let listed =
            held.iter().map(|it| (it.agent.as_str(), it.name.as_str(), it.reason, it.at_control_plane));
        listed.eq(wanted.iter().copied()).then_some(held)
    })
    .await
}

async fn until_none_held(fleet: &Fleet) {
    until_held(fleet, &[], Reason::TooMany).await;
}

/// As `tiphys deletions confirm`.
async fn confirm(fleet: &Fleet, held: &[HeldDeletion]) {
    held_deletions::confirm(&records(fleet), &held_deletion::shown(held), "", false).await.unwrap();
}

async fn restart_principal(fleet: &mut Fleet) {
    fleet.kill_principal();
    fleet.start_principal().await;
}

fn restart_agents(fleet: &mut Fleet) {
    for agent in AGENTS {
        fleet.kill_agent(agent);
        fleet.start_agent(agent);
    }
}

/// Waits until both sides are ready and an Application has come and gone, and then for whole comparisons.
async fn until_applications_work(fleet: &Fleet) {
    let copies = fleet.at_cluster(Kind::Application, MANAGED);
    fleet.create(MANAGED, "app").await;
    Fleet::until_is(&copies, "app", "the Application", |_| true).await;
    delete(&fleet.at_control(Kind::Application, MANAGED), "app").await;
    Fleet::until_gone(&copies, "app").await;
    let comparisons = || fleet.figure("tiphys_principal_resync_rounds_total");
    let before = comparisons();
    Fleet::until("comparisons", async || (comparisons() >= before + 6).then_some(())).await;
    fleet.until_quiet().await;
    assert!(AGENTS.iter().all(|agent| fleet.reasons(agent).is_empty()));
}

async fn delete_namespace(cluster: &Cluster) {
    let stop = CancellationToken::new();
    tokio::spawn(cluster.embedded_server().unwrap().run_controllers(stop.clone()));
    let _stop = stop.drop_guard();
    let namespaces: Api<Namespace> = Api::all(cluster.client());
    namespaces.delete(NAMESPACE, &DeleteParams::default()).await.unwrap();
    Fleet::until("the end of the namespace", async || {
        namespaces.get_opt(NAMESPACE).await.unwrap().is_none().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maps_reach_agents_of_both_modes_whole() {
    let mut fleet = prepare().await;
    fleet.label_selector = Some("team=blue".to_owned());
    let mut map = fleet_map("web", 2);
    map.metadata.annotations = Some(
        [(KEY_PREFIX, "shop"), (EXPORTED_BY, "edge")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
    );
    create(&fleet.control, &map).await;
    fleet.start_all().await;
    until_keys(&fleet, "web", 2).await;
    merge(&maps(&fleet.control), "web", json!({"binaryData": {"logo": "AAE="}})).await;
    for agent in AGENTS {
        let (copies, has_logo) =
            (maps(fleet.cluster(agent)), |map: &DynamicObject| map.data["binaryData"]["logo"] == "AAE=");
        let copy = Fleet::until_is(&copies, "web", "binary data", has_logo).await;
        assert_eq!(copy.labels(), map.labels());
        assert!(map.annotations().iter().all(|(key, value)| copy.annotations()[key] == *value));
        merge(&copies, "web", json!({"binaryData": null})).await;
        Fleet::until_is(&copies, "web", "the revert", has_logo).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_with_a_name_of_the_catalog_is_not_copied() {
    let fleet = with_maps(&[]).await;
    for name in ["exports", "web"] {
        create(&fleet.control, &fleet_map(name, 1)).await;
    }
    until_keys(&fleet, "web", 1).await;
    fleet.until_quiet().await;
    assert!(maps(fleet.cluster(MANAGED)).get_opt("exports").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removals_within_the_limit_are_carried_out() {
    // Together the limit, although two agents have each key.
    let fleet = with_maps(&[("edited", 20), ("deleted", 10)]).await;
    set_keys(&fleet, "edited", 5).await;
    delete(&maps(&fleet.control), "deleted").await;
    until_keys(&fleet, "edited", 5).await;
    until_gone(&fleet, "deleted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_map_above_the_limit_waits_for_a_person() {
    let mut fleet = with_maps(&[("large", LIMIT + 1), ("other", 1)]).await;
    delete(&maps(&fleet.control), "large").await;
    until_held(&fleet, &["large"], Reason::TooMany).await;
    restart_principal(&mut fleet).await;
    restart_agents(&mut fleet);
    set_keys(&fleet, "other", 2).await;
    until_keys(&fleet, "other", 2).await;
    let held = until_held(&fleet, &["large"], Reason::TooMany).await;
    assert_keys(&fleet, "large", LIMIT + 1).await;
    confirm(&fleet, &held).await;
    until_gone(&fleet, "large").await;
    until_none_held(&fleet).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returned_map_stays_held_while_its_agents_are_away() {
    let mut fleet = with_maps(&[("large", LIMIT + 1), ("other", 1)]).await;
    let label = |value: Value| json!({"metadata": {"labels": {FLEET_KEYS: value}}});
    merge(&maps(&fleet.control), "large", label(Value::Null)).await;
    until_held(&fleet, &["large"], Reason::TooMany).await;
    for agent in AGENTS {
        fleet.kill_agent(agent);
    }
    fleet.kill_principal();

    // The map is back with its UID. Only the agents can tell that it would still remove their keys.
    set_keys(&fleet, "large", 1).await;
    merge(&maps(&fleet.control), "large", label("true".into())).await;
    fleet.start_principal().await;

    // The principal has looked at its holds before it records this map.
    let later = create(&fleet.control, &fleet_map("later", 1)).await;
    fleet.until_recorded(&later).await;
    until_held(&fleet, &["large"], Reason::TooMany).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_above_the_limit_waits_each_time() {
    let mut fleet = with_maps(&[("web", 30)]).await;
    // No principal sees the state before the edit.
    fleet.kill_principal();
    set_keys(&fleet, "web", 1).await;
    fleet.start_principal().await;
    let held = until_held(&fleet, &["web"], Reason::TooMany).await;
    assert_keys(&fleet, "web", 30).await;
    confirm(&fleet, &held).await;
    until_keys(&fleet, "web", 1).await;
    until_none_held(&fleet).await;

    set_keys(&fleet, "web", 30).await;
    until_keys(&fleet, "web", 30).await;
    set_keys(&fleet, "web", 1).await;
    until_held(&fleet, &["web"], Reason::TooMany).await;
    assert_keys(&fleet, "web", 30).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_prefix_waits_until_it_is_undone() {
    let fleet = with_maps(&[("web", 30)]).await;
    let prefix = |prefix: Value| json!({"metadata": {"annotations": {KEY_PREFIX: prefix}}});
    merge(&maps(&fleet.control), "web", prefix("typo".into())).await;
    until_held(&fleet, &["web"], Reason::TooMany).await;
    for agent in AGENTS {
        assert!(!maps(fleet.cluster(agent)).get("web").await.unwrap().annotations().contains_key(KEY_PREFIX));
    }
    merge(&maps(&fleet.control), "web", prefix(Value::Null)).await;
    until_none_held(&fleet).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_maps_stay_when_their_namespace_is_deleted() {
    let fleet = with_maps(&[("one", 1), ("two", 1)]).await;
    delete_namespace(&fleet.control).await;
    let copy = maps(fleet.cluster(MANAGED)).get("one").await.unwrap();
    until_held(&fleet, &["one", "two"], Reason::LastKeys).await;
    assert_keys(&fleet, "one", 1).await;

    create_namespace(&fleet.control_client(), NAMESPACE).await;
    let next = create(&fleet.control, &fleet_map("one", 2)).await;
    until_keys(&fleet, "one", 2).await;
    let followed = maps(fleet.cluster(MANAGED)).get("one").await.unwrap();
    assert_eq!((followed.uid(), Some(source_uid(&followed).to_owned())), (copy.uid(), next.uid()));
    let held = until_held(&fleet, &["two"], Reason::LastKeys).await;
    assert_keys(&fleet, "two", 1).await;
    confirm(&fleet, &held).await;
    until_gone(&fleet, "two").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_map_is_not_sent() {
    let fleet = with_maps(&[("web", 2), ("other", 1)]).await;
    create(&fleet.control, &fleet_map("new", 0)).await;
    set_keys(&fleet, "web", 0).await;
    let held = until_held(&fleet, &["web"], Reason::Empty).await;
    assert_keys(&fleet, "web", 2).await;
    confirm(&fleet, &held).await;
    until_gone(&fleet, "web").await;
    assert!(maps(fleet.cluster(MANAGED)).get_opt("new").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_control_plane_deletes_no_keys() {
    let mut fleet = with_maps(&[("web", 2)]).await;
    fleet.kill_principal();
    fleet.control = Cluster::embedded();
    for namespace in [fleet.namespace(), NAMESPACE] {
        create_namespace(&fleet.control_client(), namespace).await;
    }
    create(&fleet.control, &fleet_map("other", 1)).await;
    fleet.start_principal().await;
    until_held(&fleet, &["web"], Reason::UnknownOriginal).await;
    assert_keys(&fleet, "web", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn principal_without_the_right_deletes_no_keys() {
    let mut fleet = with_maps(&[("web", 2)]).await;
    let gate = Gate::hiding(NAMESPACE);
    fleet.as_principal = Some(gate.connect(&fleet.control));
    restart_principal(&mut fleet).await;
    until_applications_work(&fleet).await;
    assert_keys(&fleet, "web", 2).await;
    assert_eq!(held_deletions::read(&records(&fleet)).await.unwrap().1.held, []);
    set_keys(&fleet, "web", 3).await;
    gate.open();
    until_keys(&fleet, "web", 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agents_without_the_right_are_ready() {
    let mut fleet = with_maps(&[("web", 2)]).await;
    let gate = Gate::hiding(NAMESPACE);
    for agent in AGENTS {
        let connect = gate.connect(fleet.cluster(agent));
        fleet.as_agents.insert(agent.to_owned(), connect);
    }
    restart_agents(&mut fleet);
    set_keys(&fleet, "web", 3).await;
    until_applications_work(&fleet).await;
    assert_keys(&fleet, "web", 2).await;
    gate.open();
    until_keys(&fleet, "web", 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn side_without_the_option_never_touches_keys() {
    for is_principal in [true, false] {
        let mut fleet = with_maps(&[("web", 2)]).await;
        let gate = Gate::hiding(NAMESPACE);
        fleet.catalog = false;
        if is_principal {
            fleet.as_principal = Some(gate.connect(&fleet.control));
            restart_principal(&mut fleet).await;
        } else {
            for agent in AGENTS {
                let connect = gate.connect(fleet.cluster(agent));
                fleet.as_agents.insert(agent.to_owned(), connect);
            }
            restart_agents(&mut fleet);
        }
        set_keys(&fleet, "web", 3).await;
        until_applications_work(&fleet).await;
        assert_keys(&fleet, "web", 2).await;
        assert_eq!(gate.refusals(), 0, "requests to the namespace");
        assert_eq!(held_deletions::read(&records(&fleet)).await.unwrap().1.held, []);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keys_come_back_with_the_clusters_namespace() {
    let fleet = with_maps(&[("web", 2)]).await;
    for agent in AGENTS {
        delete_namespace(fleet.cluster(agent)).await;
    }
    until_applications_work(&fleet).await;
    for agent in AGENTS {
        create_namespace(&fleet.cluster(agent).client(), NAMESPACE).await;
    }
    until_keys(&fleet, "web", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn maps_of_the_cluster_are_never_adopted() {
    let mut fleet = prepare().await;
    let mut own = fleet_map("web", 1);
    own.annotations_mut()
        .insert(tiphys_model::argocd::annotation::ADOPTION_POLICY.to_owned(), "always".to_owned());
    let labelled = create(fleet.cluster(MANAGED), &own).await;
    own.metadata.labels = None;
    let unlabelled = create(fleet.cluster(AUTONOMOUS), &own).await;
    create(&fleet.control, &fleet_map("web", 2)).await;
    fleet.start_all().await;
    until_applications_work(&fleet).await;
    for (agent, own) in [(MANAGED, labelled), (AUTONOMOUS, unlabelled)] {
        assert_eq!(
            maps(fleet.cluster(agent)).get("web").await.unwrap().resource_version(),
            own.resource_version()
        );
        delete(&maps(fleet.cluster(agent)), "web").await;
    }
    until_keys(&fleet, "web", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_holds_keys() {
    let fleet = with_maps(&[("web", 2)]).await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    until_agents(&fleet, "advisory", 1).await;
    set_keys(&fleet, "web", 3).await;
    let before = fleet.figure("tiphys_principal_resync_rounds_total");
    Fleet::until("comparisons", async || {
        (fleet.figure("tiphys_principal_resync_rounds_total") >= before + 6).then_some(())
    })
    .await;
    assert_keys(&fleet, "web", 2).await;
    command(&fleet, Command::Running).await;
    until_keys(&fleet, "web", 3).await;
}
