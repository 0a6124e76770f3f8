//! The statuses of Applications whose edits and requests wait although their cluster is connected.

use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::DeleteParams;
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::argocd::annotation::REFRESH;
use tiphys_rules::pause::Command;

use super::outages::{APP, compared, fleet, has_sync_message, healthy, request_sync, sync_state};
use crate::api;
use crate::delivery::pause::command;
use crate::harness::fleet::{Fleet, merge, revision};

const MINUTE: Duration = Duration::from_secs(60);

/// Pauses the fleet, and returns the reason that the list of Applications gives then.
async fn pause(fleet: &Fleet) -> String {
    command(fleet, Command::Pause).await;
    Fleet::until("the pause in the list", async || {
        let list: Value = api::ask(fleet, "GET", "/api/applications", "").await.json();
        list["items"][0]["waiting"][0].as_str().map(str::to_owned)
    })
    .await
}

fn has_condition(text: &str) -> impl Fn(&DynamicObject) -> bool {
    move |it| it.data["status"]["conditions"].to_string().contains(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_in_a_pause_is_out_of_sync_until_compared() {
    let (mut fleet, control, cluster) = fleet(false, MINUTE).await;
    let old = compared(&cluster.get(APP).await.unwrap());
    merge(&cluster, APP, json!({"status": old})).await;
    Fleet::until_is(&control, APP, "the comparison", |it| it.data["status"] == old).await;
    let reason = pause(&fleet).await;
    assert_eq!(reason, "cluster is paused (bad images); `tiphys fleet resume` ends that");

    // No principal sees the edit happen.
    fleet.kill_principal();
    merge(&control, APP, json!({"spec": {"source": {"targetRevision": "next"}}})).await;
    fleet.start_principal().await;
    let held = Fleet::until_is(&control, APP, "the hold", has_condition(&reason)).await;
    assert_eq!(held.data["status"]["sync"]["status"], "OutOfSync");
    let explained: Value =
        api::ask(&fleet, "GET", "/api/explain?agent=edge&kind=Application&name=shop", "").await.json();
    assert_eq!(explained["notes"], json!([reason]));

    command(&fleet, Command::Running).await;
    let copy = Fleet::until_is(&cluster, APP, "the edit", |it| revision(it) == "next").await;
    assert_eq!(control.get(APP).await.unwrap().data["status"]["sync"]["status"], "OutOfSync");
    let new = compared(&copy);
    merge(&cluster, APP, json!({"status": new})).await;
    Fleet::until_is(&control, APP, "the new comparison", |it| it.data["status"] == new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_in_a_pause_is_queued_and_can_be_terminated() {
    let paused = async |is_autonomous| {
        let (fleet, control, cluster) = fleet(is_autonomous, MINUTE).await;
        let reason = pause(&fleet).await;
        request_sync(&control, "given-up", None).await;
        Fleet::until_is(&control, APP, "the queue", has_sync_message(&reason)).await;
        merge(&control, APP, json!({"status": {"operationState": {"phase": "Terminating"}}})).await;
        Fleet::until_is(&control, APP, "its end", has_sync_message("Operation terminated")).await;

        request_sync(&control, "wanted", None).await;
        Fleet::until_is(&control, APP, "the queue", has_sync_message(&reason)).await;
        command(&fleet, Command::Running).await;
        let copy = Fleet::until_is(&cluster, APP, "a sync", |it| it.data["operation"].is_object()).await;
        assert_eq!(copy.data["operation"]["sync"]["revision"], "wanted");
        Fleet::operate(&cluster, APP, "Succeeded").await;
        let has_ended =
            |it: &DynamicObject| sync_state(it)["phase"] == "Succeeded" && it.data["operation"].is_null();
        Fleet::until_is(&control, APP, "its result", has_ended).await;
    };
    tokio::join!(paused(false), paused(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_that_no_controller_starts_can_be_terminated() {
    let unwatched = async |is_autonomous| {
        let (_fleet, control, cluster) = fleet(is_autonomous, Duration::from_secs(1)).await;
        request_sync(&control, "a1", None).await;
        Fleet::until_is(&cluster, APP, "the sync", |it| it.data["operation"].is_object()).await;
        Fleet::until_is(&control, APP, "the queue", has_sync_message("has not started it")).await;
        merge(&control, APP, json!({"status": {"operationState": {"phase": "Terminating"}}})).await;
        Fleet::until_is(&cluster, APP, "the withdrawal", |it| it.data["operation"].is_null()).await;
        let has_ended =
            |it: &DynamicObject| sync_state(it)["phase"] == "Failed" && it.data["operation"].is_null();
        Fleet::until_is(&control, APP, "its end", has_ended).await;
    };
    tokio::join!(unwatched(false), unwatched(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_in_a_pause_is_answered_and_done_later() {
    let paused = async |is_autonomous| {
        let (fleet, control, cluster) = fleet(is_autonomous, MINUTE).await;
        let has_refresh = |it: &DynamicObject| it.annotations().contains_key(REFRESH);
        pause(&fleet).await;
        merge(&control, APP, json!({"metadata": {"annotations": {REFRESH: "hard"}}})).await;
        let answered = Fleet::until_is(&control, APP, "the answer", |it| !has_refresh(it)).await;
        assert_eq!(answered.data["status"]["sync"]["status"], "Unknown");

        command(&fleet, Command::Running).await;
        Fleet::until("the new commit", async || {
            if has_refresh(&cluster.get(APP).await.unwrap()) {
                merge(
                    &cluster,
                    APP,
                    json!({"metadata": {"annotations": {REFRESH: null}}, "status": healthy("b2")}),
                )
                .await;
            }
            (control.get(APP).await.unwrap().data["status"] == healthy("b2")).then_some(())
        })
        .await;
    };
    tokio::join!(paused(false), paused(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_on_an_autonomous_cluster_is_shown() {
    let (_fleet, control, cluster) = fleet(true, MINUTE).await;
    merge(&cluster, APP, json!({"metadata": {"finalizers": ["resources-finalizer.argocd.argoproj.io"]}}))
        .await;
    cluster.delete(APP, &DeleteParams::default()).await.unwrap();
    Fleet::until_is(&control, APP, "the condition", has_condition("DeletionInProgress")).await;
}
