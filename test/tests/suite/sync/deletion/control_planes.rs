//! Control planes that lack resources of their agents: new ones, and ones restored from a backup.

use kube::ResourceExt as _;
use kube::api::PostParams;
use serde_json::json;
use tiphys_admin::held_deletion::Reason;
use tiphys_model::Kind;
use tiphys_model::object::SOURCE_UID;

use super::argocd::{CASCADE, delete_application};
use super::stage::{AGENT, OTHER, RESOURCES, Stage, application_with, create_resources, project};
use crate::fleet::registry::follow_remedy;
use crate::harness::fleet::{Cluster, Fleet, create_namespace, delete, merge, source_uid};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_empty_control_plane_deletes_nothing() {
    let mut stage = Stage::managed().await;
    let control = Cluster::embedded();
    for namespace in [stage.fleet.namespace.as_str(), AGENT] {
        create_namespace(&control.client(), namespace).await;
    }
    stage.restart_principal(|fleet| fleet.control = control.clone()).await;
    let refusal = stage.fleet.refusal(AGENT).await.expect("another control plane is accepted");
    follow_remedy(&stage.fleet, AGENT, &refusal).await;
    stage.until_held(RESOURCES, Reason::UnknownOriginal).await;
    // GitOps creates the resources later. The copies then follow the new originals.
    create_resources(&control, AGENT, &stage.fleet.namespace).await;
    for original in stage.originals().list(&Default::default()).await.unwrap() {
        let uid = original.uid().unwrap();
        Fleet::until_is(&stage.copies(), &original.name_any(), "the new source", |app| {
            source_uid(app) == uid
        })
        .await;
    }
    stage.until_held(0, Reason::UnknownOriginal).await;
    stage.until_followed().await;
    stage.assert_cluster_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_adopted_by_another_replica_is_held_without_original() {
    let mut stage = Stage::managed().await;
    stage.copies().create(&PostParams::default(), &application_with("adopted", &[])).await.unwrap();
    let adoption = json!({"metadata": {"annotations": {SOURCE_UID: "lost"}}});
    merge(&stage.copies(), "adopted", adoption).await;
    stage.fleet.until_quiet().await;

    // The agent keeps running, because at its start it takes over all copies anyway.
    stage.fleet.kill_principal();
    stage.fleet.start_principal().await;
    stage.until_listed(&[Reason::UnknownOriginal]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_control_plane_deletes_no_newer_copies() {
    let folder = tempfile::tempdir().unwrap();
    let (file, copy) = (folder.path().join("control"), folder.path().join("copy"));
    let mut fleet = Stage::prepare(Cluster::on_disk(&file).await.unwrap(), &[]).await;
    fleet.start_all().await;
    let early = application_with("early", &[CASCADE]);
    fleet.at_control(Kind::Application, AGENT).create(&PostParams::default(), &early).await.unwrap();
    Fleet::until_is(&fleet.at_cluster(Kind::Application, AGENT), "early", "the copy", |_| true).await;
    fleet.until_quiet().await;
    std::fs::copy(&file, &copy).unwrap();
    let mut stage = Stage::fill(fleet).await;
    let control = Cluster::on_disk(&copy).await.unwrap();
    stage.restart_principal(|fleet| fleet.control = control).await;
    stage.until_held(RESOURCES, Reason::UnknownOriginal).await;
    // Deletions after the restore are carried out as usual.
    delete_application(&stage.originals(), "early", Some(CASCADE)).await;
    Fleet::until_gone(&stage.originals(), "early").await;
    assert_eq!(stage.controller.deleted_workloads(), ["early"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_moves_here_under_a_new_name() {
    let mut stage = Stage::managed().await;
    let control = Cluster::embedded();
    create_namespace(&control.client(), &stage.fleet.namespace).await;
    stage
        .restart_principal(|fleet| {
            fleet.control = control;
            fleet.certificates.insert(AGENT.to_owned(), "renamed".to_owned());
        })
        .await;
    let refusal = stage.fleet.refusal(AGENT).await.expect("another control plane is accepted");
    follow_remedy(&stage.fleet, "renamed", &refusal).await;
    Fleet::until("its copies in the list", async || (stage.held().await.total == RESOURCES).then_some(()))
        .await;
    stage.assert_cluster_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_under_wrong_name_reaches_the_right_copy() {
    let mut stage = Stage::autonomous().await;
    let own = stage.fleet.at_cluster(Kind::AppProject, AGENT);
    let shown = stage.fleet.at_control(Kind::AppProject, AGENT);
    let (right, wrong) = (format!("{AGENT}-spare"), format!("{OTHER}-spare"));
    let mut spare = project();
    spare.metadata.name = Some("spare".to_owned());
    own.create(&PostParams::default(), &spare).await.unwrap();
    Fleet::until_is(&shown, &right, "the copy", |_| true).await;
    create_namespace(&stage.fleet.control.client(), OTHER).await;
    stage.restart_principal(|fleet| _ = fleet.certificates.insert(AGENT.to_owned(), OTHER.to_owned())).await;
    Fleet::until_is(&shown, &wrong, "the copy under the wrong name", |_| true).await;
    delete(&own, "spare").await;
    Fleet::until_gone(&shown, &wrong).await;
    stage.restart_agent(|fleet| fleet.certificates.clear()).await;
    Fleet::until_gone(&shown, &right).await;
}
