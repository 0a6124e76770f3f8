//! Argo CD's Secret and ConfigMaps on a cluster, which the agent changes but does not own.

use std::time::Duration;

use kube::api::Api;
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::argocd::{SECRET, SECRET_KEY, SETTINGS, annotation};
use tiphys_model::resource::{KNOWN_HOSTS, TLS_CERTS};
use tiphys_model::{Kind, Mode};
use tiphys_principal::Access;
use tiphys_test::installation::Agent;
use tokio_util::sync::CancellationToken;

use super::configuration::{config_map, create, empty_argocd_secret, until_data};
use super::refusals::Gate;
use crate::api::{ask, register};
use crate::harness::fleet::{Cluster, Fleet, delete, merge};

const EDGE: &str = "edge";
const ROUNDS: &str = "tiphys_agent_resync_rounds_total";
/// How many changes in a row the agent reverts.
const REVERTS: usize = 3;

/// Starts a fleet that distributes settings. The agent's requests pass the `gate`.
async fn fleet_behind(gate: &Gate) -> Fleet {
    let cluster = Cluster::embedded();
    let clusters = [(EDGE.to_owned(), cluster.clone())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.syncs_everything = true;
    fleet.viewers = Some(Access::everybody());
    fleet.as_agents.insert(EDGE.to_owned(), gate.connect(&cluster));
    fleet.start_all().await;
    register(&fleet, EDGE).await;
    fleet
}

fn secrets(fleet: &Fleet) -> Api<DynamicObject> {
    fleet.at_cluster(Kind::Repository, EDGE)
}

fn maps(fleet: &Fleet) -> Api<DynamicObject> {
    fleet.at_cluster(Kind::Settings, EDGE)
}

fn exclusions(rules: &str) -> Value {
    json!({"resource.exclusions": rules})
}

/// Waits until the principal's API has exactly these problems for the cluster, as `REASON NAME`.
pub(super) async fn until_problems(fleet: &Fleet, expected: &[&str]) {
    let describe = |problem: &Value| format!("{} {}", problem["reason"], problem["name"]).replace('"', "");
    Fleet::until(&format!("the problems {expected:?}"), async || {
        let answer = ask(fleet, "GET", "/api/fleet", "").await.json();
        let problems = answer["agents"][0]["argocd_problems"].as_array().cloned().unwrap_or_default();
        (problems.iter().map(describe).collect::<Vec<_>>() == expected).then_some(())
    })
    .await;
}

async fn until_key(fleet: &Fleet) -> DynamicObject {
    let has_key = |secret: &DynamicObject| secret.data["data"][SECRET_KEY].is_string();
    Fleet::until_is(&secrets(fleet), SECRET, "the key", has_key).await
}

async fn remove_key(fleet: &Fleet) {
    merge(&secrets(fleet), SECRET, json!({"data": {SECRET_KEY: null}})).await;
}

/// Gives the cluster a ConfigMap with `own` data, and the control plane one whose data is `central`. Plays an owner who resets the
/// former until the agent gives way. Returns the last version of that ConfigMap.
async fn contest(fleet: &Fleet, name: &str, own: &Value, central: &Value) -> DynamicObject {
    let maps = maps(fleet);
    let is_merged = |map: &DynamicObject| map.data["data"] != *own;
    create(&maps, config_map(name, own)).await;
    create(&fleet.at_control(Kind::Settings, EDGE), config_map(name, central)).await;
    for _ in 0..=REVERTS {
        Fleet::until_is(&maps, name, "the merge", is_merged).await;
        merge(&maps, name, json!({"data": own})).await;
    }
    until_problems(fleet, &[&format!("MergeReverted {name}")]).await;
    let last = maps.get(name).await.unwrap();
    assert!(!is_merged(&last), "{name} was merged once more");
    last
}

async fn fleet_with_contested_settings() -> Fleet {
    let fleet = fleet_behind(&Gate::default()).await;
    create(&secrets(&fleet), empty_argocd_secret()).await;
    contest(&fleet, SETTINGS, &exclusions("own"), &exclusions("central")).await;
    fleet
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_key_is_added_in_both_modes() {
    for fleet in [Fleet::embedded(&[EDGE]).await, Fleet::autonomous(&[EDGE]).await] {
        let _second_pod = fleet.run_agent(EDGE, fleet.dial(EDGE));
        let mut secret = empty_argocd_secret();
        secret["data"] = json!({"admin.password": "b3du"});
        create(&secrets(&fleet), secret).await;
        let first = until_key(&fleet).await;
        assert_eq!(first.data["data"]["admin.password"], "b3du");

        remove_key(&fleet).await;
        assert_ne!(until_key(&fleet).await.data["data"], first.data["data"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_key_of_cluster_is_kept() {
    let fleet = fleet_behind(&Gate::default()).await;
    let mut secret = empty_argocd_secret();
    secret["data"] = json!({SECRET_KEY: "b3du"});
    create(&secrets(&fleet), secret.clone()).await;
    // The settings arrive only after the agent has seen the Secret.
    create(&maps(&fleet), config_map(SETTINGS, &json!({}))).await;
    create(&fleet.at_control(Kind::Settings, EDGE), config_map(SETTINGS, &exclusions("central"))).await;
    until_data(&maps(&fleet), SETTINGS, exclusions("central")).await;
    assert_eq!(until_key(&fleet).await.data["data"], secret["data"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_without_secret_key_are_held_and_reported() {
    let gate = Gate::hiding("secrets/argocd-secret");
    let fleet = fleet_behind(&gate).await;
    create(&maps(&fleet), config_map(SETTINGS, &exclusions("own"))).await;
    create(&fleet.at_control(Kind::Settings, EDGE), config_map(SETTINGS, &exclusions("central"))).await;
    until_problems(&fleet, &["SettingsHeld argocd-cm"]).await;

    create(&secrets(&fleet), empty_argocd_secret()).await;
    until_problems(&fleet, &["SettingsHeld argocd-cm", "SecretKeyMissing argocd-secret"]).await;
    assert_eq!(maps(&fleet).get(SETTINGS).await.unwrap().data["data"], exclusions("own"));

    gate.open();
    until_key(&fleet).await;
    until_data(&maps(&fleet), SETTINGS, exclusions("central")).await;
    until_problems(&fleet, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_key_removed_again_and_again_is_given_up() {
    let mut fleet = fleet_behind(&Gate::default()).await;
    create(&secrets(&fleet), empty_argocd_secret()).await;
    for _ in 0..=REVERTS {
        until_key(&fleet).await;
        remove_key(&fleet).await;
    }
    until_problems(&fleet, &["SecretKeyRemoved argocd-secret"]).await;
    fleet.until_counted_twice(EDGE, ROUNDS).await;
    assert!(secrets(&fleet).get(SECRET).await.unwrap().data["data"][SECRET_KEY].is_null());

    // A disconnected agent could not report the end of the problem.
    fleet.kill_agent(EDGE);
    until_problems(&fleet, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merge_reverted_again_and_again_is_given_up() {
    let pem = |body: &str| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
    let mut fleet = fleet_behind(&Gate::default()).await;
    create(&secrets(&fleet), empty_argocd_secret()).await;
    for (name, own, central) in [
        (KNOWN_HOSTS, json!({"ssh_known_hosts": "own k\n"}), json!({"ssh_known_hosts": "git k\n"})),
        (TLS_CERTS, json!({"git": pem("own")}), json!({"git": pem("central")})),
    ] {
        contest(&fleet, name, &own, &central).await;
        delete(&maps(&fleet), name).await;
        until_problems(&fleet, &[]).await;
    }

    let last = contest(&fleet, SETTINGS, &exclusions("own"), &exclusions("central")).await;
    fleet.kill_principal();
    fleet.start_principal().await;
    until_problems(&fleet, &["MergeReverted argocd-cm"]).await;
    fleet.until_counted_twice(EDGE, ROUNDS).await;
    assert_eq!(maps(&fleet).get(SETTINGS).await.unwrap(), last, "a resync has resumed the fight");

    let never = json!({"metadata": {"annotations": {annotation::ADOPTION_POLICY: "never"}}});
    merge(&maps(&fleet), SETTINGS, never).await;
    until_problems(&fleet, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merge_with_agreeing_owner_reverts_edits_again() {
    let fleet = fleet_with_contested_settings().await;
    merge(&maps(&fleet), SETTINGS, json!({"data": exclusions("central")})).await;
    until_problems(&fleet, &[]).await;
    merge(&maps(&fleet), SETTINGS, json!({"data": exclusions("edited")})).await;
    until_data(&maps(&fleet), SETTINGS, exclusions("central")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merge_given_up_is_tried_with_new_settings() {
    let fleet = fleet_with_contested_settings().await;
    merge(&fleet.at_control(Kind::Settings, EDGE), SETTINGS, json!({"data": exclusions("new")})).await;
    until_data(&maps(&fleet), SETTINGS, exclusions("new")).await;
    until_problems(&fleet, &[]).await;
}

#[tokio::test]
async fn writes_given_up_arrive_after_owner_has_stopped() {
    // This agent runs in the test's runtime, whose clock can be advanced.
    let mut fleet = fleet_behind(&Gate::default()).await;
    fleet.kill_agent(EDGE);
    let config = fleet.agent_config(Mode::Managed, fleet.cluster(EDGE).client());
    let stop = CancellationToken::new();
    let _agent = Agent::start(config, fleet.link(fleet.dial(EDGE)), stop.clone());
    let _stop_at_end = stop.drop_guard();

    create(&secrets(&fleet), empty_argocd_secret()).await;
    contest(&fleet, SETTINGS, &exclusions("own"), &exclusions("central")).await;
    for _ in 0..=REVERTS {
        until_key(&fleet).await;
        remove_key(&fleet).await;
    }
    until_problems(&fleet, &["SettingsHeld argocd-cm", "SecretKeyRemoved argocd-secret"]).await;

    tokio::time::pause();
    tokio::time::advance(Duration::from_mins(5)).await;
    tokio::time::resume();
    until_key(&fleet).await;
    until_data(&maps(&fleet), SETTINGS, exclusions("central")).await;
    until_problems(&fleet, &[]).await;
}
