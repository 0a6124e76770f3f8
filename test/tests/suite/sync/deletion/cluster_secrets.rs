//! Cluster Secrets that are renamed, replaced, restored or doubled.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_admin::agent_registry::{self, Entry};
use tiphys_admin::held_deletion::{CONFIG_MAP, CONFIRMED, KNOWN_ORIGINALS, Reason};
use tiphys_core::process::clock;
use tiphys_model::Kind;
use tiphys_model::argocd::label;
use tiphys_principal::Access;

use super::argocd::CASCADE;
use super::stage::{AGENT, Stage, application_with};
use crate::api::ask;
use crate::harness::fleet::{Cluster, Fleet, delete, merge};

const USUAL: &str = "cluster-team-edge";
const SERVER: &str = "https://proxy:9090?agentName=team-edge";
const NAME: &str = "cascade";

fn secrets(stage: &Stage) -> Api<Secret> {
    Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace)
}

fn maps(stage: &Stage) -> Api<ConfigMap> {
    Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace)
}

async fn create_labelled(stage: &Stage, name: &str, entries: Value) {
    let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: AGENT});
    let secret = json!({"metadata": {"name": name, "labels": labels}, "stringData": entries});
    secrets(stage).create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
}

async fn create_own(stage: &Stage, name: &str) {
    create_labelled(stage, name, json!({"name": AGENT, "server": SERVER})).await;
}

async fn delete_secret(stage: &Stage, name: &str) {
    secrets(stage).delete(name, &DeleteParams::default()).await.unwrap();
}

async fn until_entry(stage: &Stage, what: &str, is_so: impl Fn(&Entry) -> bool) -> Entry {
    let read = async || agent_registry::read(&maps(stage), &AGENT.parse().unwrap()).await.unwrap();
    Fleet::until(what, async || Some(read().await).filter(&is_so)).await
}

async fn until_remembered(stage: &Stage, name: &str) {
    until_entry(stage, name, |entry| entry.secret.as_ref().is_some_and(|secret| secret.name == name)).await;
}

/// Kubernetes keeps its times in seconds, so only this makes a later object younger.
async fn until_next_second() {
    let now = clock::now().as_second();
    Fleet::until("the next second", async || (clock::now().as_second() > now).then_some(())).await;
}

async fn until_condition(stage: &Stage, text: &str) {
    let has_text =
        |application: &DynamicObject| application.data["status"]["conditions"].to_string().contains(text);
    Fleet::until_is(&stage.originals(), NAME, text, has_text).await;
}

/// Gives the agent its Secret. With mapping by destination, the Application names a URL, which leads nowhere without that.
async fn registered(by_destination: bool) -> Stage {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    fleet.by_destination = by_destination;
    fleet.viewers = Some(Access::everybody());
    let stage = Stage::start(fleet).await;
    create_own(&stage, USUAL).await;
    until_remembered(&stage, USUAL).await;
    if by_destination {
        merge(&stage.originals(), NAME, json!({"spec": {"destination": {"name": null, "server": SERVER}}}))
            .await;
        stage.until_followed().await;
    }
    stage
}

/// Returns a stage whose agent is stopped, and has yet to hear of a deletion with the workload.
async fn with_pending_deletion(by_destination: bool) -> Stage {
    let mut stage = registered(by_destination).await;
    stage.fleet.kill_agent(AGENT);
    delete(&stage.originals(), NAME).await;
    Fleet::until("the record of the deletion", async || {
        maps(&stage).get(KNOWN_ORIGINALS).await.ok()?.binary_data?.remove("released")
    })
    .await;
    until_next_second().await;
    stage
}

async fn assert_deletion_arrives(mut stage: Stage) {
    stage.fleet.start_agent(AGENT);
    Fleet::until_gone(&stage.originals(), NAME).await;
    assert_eq!(stage.controller.deleted_workloads(), [NAME]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renamed_secret_loses_no_deletion() {
    for by_destination in [false, true] {
        let stage = with_pending_deletion(by_destination).await;
        create_own(&stage, "renamed").await;
        delete_secret(&stage, USUAL).await;
        until_remembered(&stage, "renamed").await;
        assert_deletion_arrives(stage).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_renamed_without_principal_loses_no_deletion() {
    let mut stage = with_pending_deletion(true).await;
    stage.fleet.kill_principal();
    delete_secret(&stage, USUAL).await;
    create_own(&stage, "renamed").await;
    stage.fleet.start_principal().await;
    assert_deletion_arrives(stage).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_secret_loses_neither_deletion_nor_name() {
    for by_destination in [false, true] {
        let mut stage = with_pending_deletion(by_destination).await;
        delete_secret(&stage, USUAL).await;
        until_condition(&stage, "the deletion waits").await;
        stage.fleet.kill_principal();
        stage.fleet.start_principal().await;

        create_own(&stage, USUAL).await;
        let is_unmarked = |it: &DynamicObject| !it.data["status"].to_string().contains("the deletion waits");
        Fleet::until_is(&stage.originals(), NAME, "the end of the condition", is_unmarked).await;
        let entry = until_entry(&stage, "the entry", |entry| entry.registered).await;
        assert!(!entry.admits("a copy of the cluster", clock::now()));
        assert_deletion_arrives(stage).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_with_another_url_loses_no_deletion() {
    for is_restarted in [false, true] {
        let mut stage = with_pending_deletion(true).await;
        let moved =
            Patch::Merge(json!({"stringData": {"server": "https://other-proxy?agentName=team-edge"}}));
        secrets(&stage).patch(USUAL, &PatchParams::default(), &moved).await.unwrap();
        until_condition(&stage, "the deletion waits").await;
        // Without the outbox of the first principal, the deletion needs a destination.
        if is_restarted {
            stage.fleet.kill_principal();
            stage.fleet.start_principal().await;
            let by_name = json!({"spec": {"destination": {"name": AGENT, "server": null}}});
            merge(&stage.originals(), NAME, by_name).await;
        }
        assert_deletion_arrives(stage).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_without_secret_outlasts_no_return() {
    for by_destination in [false, true] {
        let mut stage = registered(by_destination).await;
        delete_secret(&stage, USUAL).await;
        until_entry(&stage, "the refusal", |entry| entry.refused.is_some()).await;
        stage.fleet.kill_agent(AGENT);
        delete(&stage.originals(), NAME).await;
        Fleet::until_gone(&stage.originals(), NAME).await;

        create_own(&stage, USUAL).await;
        stage.fleet.start_agent(AGENT);
        Fleet::until_gone(&stage.copies(), NAME).await;
        assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unseen_deletion_before_new_secret_is_held() {
    let mut stage = registered(true).await;
    stage.fleet.kill_principal();
    delete_secret(&stage, USUAL).await;
    delete(&stage.originals(), NAME).await;
    until_next_second().await;
    create_own(&stage, USUAL).await;
    stage.fleet.start_principal().await;
    stage.until_listed(&[Reason::Unrecorded]).await;
    stage.fleet.until_quiet().await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");

    let uid = stage.originals().get(NAME).await.unwrap().uid();
    let confirmation = Patch::Merge(json!({"data": {CONFIRMED: uid}}));
    maps(&stage).patch(CONFIG_MAP, &PatchParams::default(), &confirmation).await.unwrap();
    Fleet::until_gone(&stage.originals(), NAME).await;
    assert_eq!(stage.controller.deleted_workloads(), [NAME]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_answer_of_a_set_to_a_replaced_secret_is_held() {
    let stage = registered(true).await;
    let owner =
        json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "shop", "uid": "set"});
    merge(&stage.originals(), NAME, json!({"metadata": {"ownerReferences": [owner]}})).await;
    until_next_second().await;
    delete_secret(&stage, USUAL).await;
    create_own(&stage, "replaced").await;
    until_remembered(&stage, "replaced").await;
    delete(&stage.originals(), NAME).await;
    stage.until_listed(&[Reason::Unrecorded]).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_of_a_team_gives_nothing_even_if_older() {
    let mut stage = registered(true).await;
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "team"}, "spec": {},
    });
    let projects = stage.fleet.at_control(Kind::AppProject, AGENT);
    projects.create(&PostParams::default(), &serde_json::from_value(project).unwrap()).await.unwrap();
    stage.remember().await;

    let entries = json!({"name": "ours", "server": "https://ours?agentName=team-edge", "project": "team"});
    create_labelled(&stage, "cluster-ours-1234", entries).await;
    let reported = Fleet::until("the report", async || {
        let problems = ask(&stage.fleet, "GET", "/api/fleet", "").await.json()["problems"].take();
        problems.as_array()?.iter().find(|problem| problem["needs_action"] == true).cloned()
    })
    .await;
    assert!(reported["what"].to_string().contains("cluster-ours-1234 is ignored"), "{reported}");
    let listed = ask(&stage.fleet, "GET", "/api/agents", "").await.json();
    assert_eq!(listed.as_array().map(Vec::len), Some(1), "{listed}");
    let mut intruder = application_with("intruder", &[CASCADE]);
    intruder.data["spec"]["project"] = json!("team");
    intruder.data["spec"]["destination"]["name"] = json!("ours");
    stage.originals().create(&PostParams::default(), &intruder).await.unwrap();
    let is_refused = |it: &DynamicObject| it.data["status"]["conditions"].to_string().contains("is ignored");
    Fleet::until_is(&stage.originals(), "intruder", "the condition", is_refused).await;

    // A restore brings the Secrets back in any order, and the principal may restart in between.
    until_next_second().await;
    delete_secret(&stage, USUAL).await;
    stage.restart_principal(|_| ()).await;
    until_entry(&stage, "the refusal", |entry| entry.refused.is_some()).await;
    create_own(&stage, "restored").await;
    until_remembered(&stage, "restored").await;
    stage.until_followed().await;
    stage.assert_cluster_unchanged().await;
}
