//! Finalizers of other operators, of Argo CD's hooks and of AppProjects.

use std::collections::BTreeMap;

use kube::ResourceExt as _;
use kube::api::PostParams;
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_admin::held_deletion::Reason;
use tiphys_model::Kind;
use tiphys_model::argocd::annotation::REFRESH;
use tiphys_model::argocd::label;

use super::argocd::{CASCADE, HOOKS, confirm_deletion, delete_application};
use super::stage::{AGENT, Stage, application_with};
use crate::harness::fleet::{Cluster, Fleet, delete, merge, revision};

const FOREIGN: &str = "dns.example.com/records";

fn is_deleting(object: &DynamicObject) -> bool {
    object.metadata.deletion_timestamp.is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_finalizer_stays_on_original() {
    let stage = Stage::managed().await;
    let (originals, copies) = (stage.originals(), stage.copies());
    originals.create(&PostParams::default(), &application_with("dns", &[FOREIGN, CASCADE])).await.unwrap();
    let copy = Fleet::until_is(&copies, "dns", "the copy", |_| true).await;
    assert_eq!(copy.finalizers(), [CASCADE]);
    delete(&originals, "dns").await;
    Fleet::until_gone(&copies, "dns").await;
    assert_eq!(stage.controller.deleted_workloads(), ["dns"]);
    Fleet::until_is(&originals, "dns", "the original with the operator's finalizer", |app| {
        app.finalizers() == [FOREIGN]
    })
    .await;
    merge(&originals, "dns", json!({"metadata": {"finalizers": null}})).await;
    Fleet::until_gone(&originals, "dns").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalizers_set_on_cluster_stay() {
    let stage = Stage::managed().await;
    let (originals, copies) = (stage.originals(), stage.copies());
    let mut finalizers = vec![CASCADE, FOREIGN];
    finalizers.extend(HOOKS);
    merge(&copies, "cascade", json!({"metadata": {"finalizers": finalizers}})).await;
    merge(&originals, "cascade", json!({"spec": {"source": {"targetRevision": "next"}}})).await;
    let copy = Fleet::until_is(&copies, "cascade", "a change", |app| revision(app) == "next").await;
    stage.fleet.until_quiet().await;
    let sorted = |finalizers: &[String]| {
        let mut finalizers = finalizers.to_vec();
        finalizers.sort();
        finalizers
    };
    let expected = sorted(&finalizers.iter().map(ToString::to_string).collect::<Vec<_>>());
    assert_eq!(sorted(copy.finalizers()), expected);
    assert_eq!(sorted(copies.get("cascade").await.unwrap().finalizers()), expected);

    delete(&originals, "cascade").await;
    Fleet::until_is(&copies, "cascade", "the copy with the operator's finalizer", |app| {
        is_deleting(app) && app.finalizers() == [FOREIGN]
    })
    .await;
    let [pre_delete, pre_delete_cleanup, post_delete, post_delete_cleanup] = HOOKS;
    let steps = [pre_delete, CASCADE, post_delete, pre_delete_cleanup, post_delete_cleanup];
    assert_eq!(stage.controller.steps("cascade"), steps);
    assert!(originals.get_opt("cascade").await.unwrap().is_some(), "the cluster has not finished");
    merge(&copies, "cascade", json!({"metadata": {"finalizers": null}})).await;
    Fleet::until_gone(&originals, "cascade").await;
}

/// Removes the finalizers of the copy `cascade`, and returns when the agent has written that copy since.
async fn remove_finalizers_on_cluster(stage: &Stage) {
    let copies = stage.copies();
    merge(&copies, "cascade", json!({"metadata": {"finalizers": null}})).await;
    merge(&stage.originals(), "cascade", json!({"spec": {"source": {"targetRevision": "next"}}})).await;
    Fleet::until_is(&copies, "cascade", "a change", |app| revision(app) == "next").await;
    stage.fleet.until_quiet().await;
}

/// `argocd app delete --cascade=false` makes the same two requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_deleted_without_finalizer_keeps_its_workload() {
    let stage = Stage::managed().await;
    let copies = stage.copies();
    let first = copies.get("cascade").await.unwrap().uid();
    remove_finalizers_on_cluster(&stage).await;

    delete(&copies, "cascade").await;

    let copy = Fleet::until_is(&copies, "cascade", "a new copy", |app| app.uid() != first).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
    assert_eq!(copy.finalizers(), [CASCADE]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn original_cascades_although_copy_lost_its_finalizer() {
    let stage = Stage::managed().await;
    remove_finalizers_on_cluster(&stage).await;

    delete(&stage.originals(), "cascade").await;

    Fleet::until_gone(&stage.originals(), "cascade").await;
    assert_eq!(stage.controller.deleted_workloads(), ["cascade"]);
}

/// Adds a resource whose deletion must be confirmed.
async fn require_confirmation(stage: &Stage) {
    let resources = json!([{"kind": "Namespace", "name": "guests", "requiresDeletionConfirmation": true}]);
    merge(&stage.copies(), "cascade", json!({"status": {"resources": resources}})).await;
    Fleet::until_is(&stage.originals(), "cascade", "the status", |app| {
        app.data["status"]["resources"] == resources
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_waits_for_confirmation_if_required() {
    let stage = Stage::managed().await;
    require_confirmation(&stage).await;
    delete_application(&stage.originals(), "cascade", Some(CASCADE)).await;
    Fleet::until_is(&stage.copies(), "cascade", "its deletion", is_deleting).await;
    stage.fleet.until_quiet().await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
    confirm_deletion(&stage.originals(), "cascade").await;
    Fleet::until_gone(&stage.originals(), "cascade").await;
    assert_eq!(stage.controller.deleted_workloads(), ["cascade"]);
}

/// Argo CD needs a refresh to see a commit that corrects a failing delete hook.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_reaches_a_copy_that_is_being_deleted() {
    let stage = Stage::managed().await;
    require_confirmation(&stage).await;
    delete_application(&stage.originals(), "cascade", Some(CASCADE)).await;
    Fleet::until_is(&stage.copies(), "cascade", "its deletion", is_deleting).await;
    let has_refresh = |application: &DynamicObject| application.annotations().contains_key(REFRESH);

    merge(&stage.originals(), "cascade", json!({"metadata": {"annotations": {REFRESH: "normal"}}})).await;
    Fleet::until_is(&stage.copies(), "cascade", "the refresh", has_refresh).await;
    stage.fleet.until_quiet().await;
    assert!(has_refresh(&stage.originals().get("cascade").await.unwrap()));

    merge(&stage.copies(), "cascade", json!({"metadata": {"annotations": {REFRESH: null}}})).await;
    Fleet::until_is(&stage.originals(), "cascade", "the end of the refresh", |it| !has_refresh(it)).await;
}

/// Argo CD compares the time of the confirmation with the time at which the copy's deletion began.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmation_counts_if_cluster_clock_is_ahead() {
    let clusters = BTreeMap::from([(AGENT.to_owned(), Cluster::ahead_by(90))]);
    let fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    let mut stage = Stage::start(fleet).await;
    require_confirmation(&stage).await;
    // The deletion on the cluster begins later than the confirmation, as after an outage of the agent.
    stage.fleet.kill_agent(AGENT);
    delete_application(&stage.originals(), "cascade", Some(CASCADE)).await;
    confirm_deletion(&stage.originals(), "cascade").await;
    stage.fleet.start_agent(AGENT);
    Fleet::until_gone(&stage.originals(), "cascade").await;
    assert_eq!(stage.controller.deleted_workloads(), ["cascade"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deleted_project_stays_while_in_use() {
    let stage = Stage::managed().await;
    let projects = stage.fleet.at_control(Kind::AppProject, AGENT);
    let copies = stage.fleet.at_cluster(Kind::AppProject, AGENT);
    merge(&projects, "shop", json!({"metadata": {"finalizers": [CASCADE]}})).await;
    delete(&projects, "shop").await;
    stage.until_followed().await;
    let copy = copies.get_opt("shop").await.unwrap().expect("Applications still name the project");
    assert!(!is_deleting(&copy), "Applications still name the project");
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
    for (name, _) in super::stage::APPLICATIONS {
        delete_application(&stage.originals(), name, Some(CASCADE)).await;
    }
    Fleet::until_gone(&projects, "shop").await;
    Fleet::until_gone(&copies, "shop").await;
    assert_eq!(stage.controller.deleted_workloads().len(), super::stage::APPLICATIONS.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluding_project_stays_while_in_use() {
    let stage = Stage::managed().await;
    let projects = stage.fleet.at_control(Kind::AppProject, AGENT);
    let copies = stage.fleet.at_cluster(Kind::AppProject, AGENT);
    let destinations = |copy: &DynamicObject| copy.data["spec"]["destinations"].clone();
    let allowed = destinations(&copies.get("shop").await.unwrap());
    let exclude = json!({"spec": {"destinations": [{"name": "elsewhere", "namespace": "*"}]}});
    merge(&projects, "shop", exclude.clone()).await;
    Fleet::until_is(&copies, "shop", "without destinations", |copy| destinations(copy) == json!([])).await;
    stage.until_listed(&[Reason::InUse]).await;
    let include = json!({"spec": {"destinations": [{"name": AGENT, "server": "*", "namespace": "*"}]}});
    merge(&projects, "shop", include).await;
    Fleet::until_is(&copies, "shop", "with its destinations", |copy| destinations(copy) == allowed).await;
    stage.until_listed(&[]).await;
    merge(&projects, "shop", exclude).await;
    for (name, _) in super::stage::APPLICATIONS {
        delete_application(&stage.originals(), name, Some(CASCADE)).await;
    }
    Fleet::until_gone(&copies, "shop").await;
    stage.until_listed(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repository_of_held_application_outlasts_a_restart() {
    let mut stage = Stage::managed().await;
    merge(&stage.originals(), "plain", json!({"metadata": {"labels": {label::IGNORE_SYNC: "true"}}})).await;
    stage.until_listed(&[Reason::Ignored]).await;

    // The new principal knows no hold, and finds all of them in one resync.
    stage.fleet.kill_principal();
    let exclude = json!({"spec": {"destinations": [{"name": "elsewhere", "namespace": "*"}]}});
    merge(&stage.fleet.at_control(Kind::AppProject, AGENT), "shop", exclude).await;
    stage.fleet.start_principal().await;
    Fleet::until("the holds of the Application, its project and its repository", async || {
        (stage.held().await.total == 3).then_some(())
    })
    .await;
    stage.fleet.until_quiet().await;
    assert!(stage.fleet.at_cluster(Kind::Repository, AGENT).get_opt("repo").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_project_allows_only_deletions() {
    let stage = Stage::managed().await;
    let (originals, here) = (stage.originals(), stage.copies());
    let copies = stage.fleet.at_cluster(Kind::AppProject, AGENT);
    // Argo CD deletes only what the project allows.
    let mut allowed = copies.get("shop").await.unwrap().data["spec"].clone();
    allowed["sourceRepos"] = json!(["!**"]);
    delete(&stage.fleet.at_control(Kind::AppProject, AGENT), "shop").await;
    Fleet::until_is(&copies, "shop", "a project without sources", |copy| copy.data["spec"] == allowed).await;
    merge(&originals, "plain", json!({"operation": {"sync": {}}})).await;
    let failed = Fleet::until_is(&originals, "plain", "the end of the sync", |app| {
        app.data["status"]["operationState"]["phase"] == "Error" && app.data["operation"].is_null()
    })
    .await;
    let message = failed.data["status"]["operationState"]["message"].to_string();
    assert!(message.contains("AppProject shop"), "{message}");
    // Argo CD would go on with automated syncs until its next comparison.
    Fleet::until_is(&here, "cascade", "the comparison", |app| {
        app.annotations().contains_key("argocd.argoproj.io/refresh")
    })
    .await;
    // Its repository is kept, too.
    stage.until_listed(&[Reason::InUse, Reason::NoProject]).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
    for (name, _) in super::stage::APPLICATIONS {
        delete_application(&originals, name, Some(CASCADE)).await;
    }
    Fleet::until_gone(&copies, "shop").await;
    stage.until_listed(&[Reason::NoProject]).await;
    assert_eq!(stage.controller.deleted_workloads().len(), super::stage::APPLICATIONS.len());
}
