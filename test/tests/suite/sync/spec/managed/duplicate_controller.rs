//! An application controller at the control plane writes the status of an agent's Application.

use kube::api::{Patch, PatchParams, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_model::Kind;
use tiphys_model::argocd::{DUPLICATE_CONTROLLER, IN_CLUSTER_SERVER};

use crate::harness::fleet::{Fleet, application, merge};

const NAME: &str = "shop";

fn has_condition(application: &DynamicObject) -> bool {
    application.data["status"]["conditions"][0]["type"] == DUPLICATE_CONTROLLER
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_controller_is_shown_until_destination_changes() {
    let fleet = Fleet::embedded(&["edge"]).await;
    let originals = fleet.at_control(Kind::Application, "edge");
    let copies = fleet.at_cluster(Kind::Application, "edge");
    let mut shop = application(NAME, "main");
    shop.data["spec"]["destination"] = json!({"server": IN_CLUSTER_SERVER, "namespace": "guests"});
    originals.create(&PostParams::default(), &shop).await.unwrap();
    let copy = Fleet::until_is(&copies, NAME, "the copy", |_| true).await;
    let report = async |health: &str| {
        merge(&copies, NAME, json!({"status": {"health": {"status": health}}})).await;
        let has_health = |it: &DynamicObject| it.data["status"]["health"]["status"] == health;
        Fleet::until_is(&originals, NAME, health, has_health).await
    };
    assert!(!has_condition(&report("Progressing").await));

    // The agent's status may replace a single write before the principal has read who made it.
    let manager = Some("argocd-application-controller".to_owned());
    let as_controller = PatchParams { field_manager: manager, ..PatchParams::default() };
    let comparison = Patch::Merge(json!({"status": {"reconciledAt": "2026-01-01T00:00:00Z"}}));
    Fleet::until("the condition", async || {
        let written = originals.patch(NAME, &as_controller, &comparison).await.unwrap();
        has_condition(&written).then_some(())
    })
    .await;
    assert!(has_condition(&report("Healthy").await));

    merge(&originals, NAME, json!({"spec": {"destination": {"server": null, "name": "edge"}}})).await;
    Fleet::until_is(&originals, NAME, "the end of the condition", |it| !has_condition(it)).await;
    assert_eq!(copies.get(NAME).await.unwrap().metadata.uid, copy.metadata.uid);
}
