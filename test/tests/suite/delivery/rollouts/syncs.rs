//! Users' syncs of Applications that a rollout holds, and the condition that tells of the hold.

use kube::api::{Patch, PatchParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_model::argocd::{HELD_BY_ROLLOUT, annotation};
use tiphys_test::rollouts::{NAME, commit, install_crds, records};

use crate::api;
use crate::harness::fleet::{Cluster, Fleet, merge};
use crate::harness::rollout_stage::{PRODUCTION, Stage};

async fn held() -> Stage {
    let control = Cluster::embedded();
    install_crds(&control.client()).await.unwrap();
    let mut stage = Stage::new(control).await;
    stage.fleet.start_all().await;
    stage.hold().await;
    stage
}

fn is_held(application: &DynamicObject) -> bool {
    application.data["status"]["conditions"][0]["type"] == HELD_BY_ROLLOUT
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_of_another_commit_fails_and_names_the_rollout() {
    let stage = held().await;
    let originals = stage.fleet.at_control(Kind::Application, PRODUCTION);
    let copies = stage.fleet.at_cluster(Kind::Application, PRODUCTION);
    merge(&originals, NAME, json!({"operation": {"sync": {"revision": commit(7)}}})).await;
    let has_failed = |it: &DynamicObject| it.data["status"]["operationState"]["phase"] == "Error";
    let failed = Fleet::until_is(&originals, NAME, "the refusal", has_failed).await;
    let message = failed.data["status"]["operationState"]["message"].as_str().unwrap();
    assert!(message.contains("tiphys rollout rollback shop"), "{message}");

    merge(&copies, NAME, json!({"status": {"sourceType": "Helm"}})).await;
    let is_newer = |it: &DynamicObject| it.data["status"]["sourceType"] == "Helm";
    assert!(has_failed(&Fleet::until_is(&originals, NAME, "the next status", is_newer).await));
    assert!(copies.get(NAME).await.unwrap().data["operation"].is_null());

    let info = json!([{"name": annotation::ROLLOUT, "value": "pinned"}]);
    merge(
        &originals,
        NAME,
        json!({"operation": {"sync": {"revision": commit(7), "prune": true}, "info": info}}),
    )
    .await;
    let copy = Fleet::until_is(&copies, NAME, "the sync", |it| it.data["operation"].is_object()).await;
    assert_eq!(copy.data["operation"]["sync"]["prune"], true);
    assert!(copy.data["operation"]["sync"]["revision"].is_null());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_application_says_so_until_its_release() {
    let stage = held().await;
    let originals = stage.fleet.at_control(Kind::Application, PRODUCTION);
    Fleet::until_is(&originals, NAME, "the condition", is_held).await;
    Fleet::until("the hold in the list", async || {
        let list: Value =
            api::ask(&stage.fleet, "GET", "/api/applications?search=production", "").await.json();
        list["items"][0]["hold"].as_str()?.contains("rollout shop").then_some(())
    })
    .await;

    let release = Patch::Merge(json!({"spec": {"mode": "released"}}));
    let api = records(&stage.fleet.control_client(), stage.fleet.namespace());
    api.patch(&format!("rollout.{NAME}"), &PatchParams::default(), &release).await.unwrap();
    Fleet::until_is(&originals, NAME, "the end of the condition", |it| !is_held(it)).await;
}
