//! The limit for many deletions at once.

use kube::ResourceExt as _;
use kube::api::{DynamicObject, PostParams};
use serde_json::{Value, json};
use tiphys_admin::held_deletion::{CONFIG_MAP, CONFIRMED, KNOWN_ORIGINALS, Reason};
use tiphys_model::Kind;
use tiphys_model::argocd::{annotation, label};
use tiphys_test::installation::resources;

use super::argocd::{CASCADE, delete_application};
use super::stage::{AGENT, Stage, application_with, project};
use crate::harness::fleet::{Cluster, Fleet, create_namespace, delete, merge};

/// The default of `--deletion-limit`.
const LIMIT: usize = 25;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_above_limit_wait_for_confirmation() {
    const MANY: usize = LIMIT + 5;
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.deletion_limit = Some(LIMIT)).await;
    let originals = stage.originals();
    for number in 0..MANY {
        let application = application_with(&format!("many-{number}"), &[CASCADE]);
        originals.create(&PostParams::default(), &application).await.unwrap();
    }
    for number in 0..MANY {
        Fleet::until_is(&stage.copies(), &format!("many-{number}"), "the copy", |_| true).await;
    }
    for number in 0..MANY {
        delete_application(&originals, &format!("many-{number}"), Some(CASCADE)).await;
    }
    let listing = Fleet::until("every deletion carried out or held", async || {
        let listing = stage.held().await;
        (listing.total + stage.controller.deleted_workloads().len() == MANY).then_some(listing)
    })
    .await;
    assert!(stage.controller.deleted_workloads().len() <= LIMIT, "no deletion was held");
    assert!(listing.held.iter().all(|held| held.reason == Reason::TooMany && held.kind == Kind::Application));

    let uids: Vec<&str> = listing.held.iter().map(|held| held.uid.0.as_str()).collect();
    // GPG keys are in a ConfigMap, so this API also serves other ConfigMaps.
    let maps = resources(&stage.fleet.control.client(), Kind::GpgKey, Some(&stage.fleet.namespace));
    merge(&maps, CONFIG_MAP, json!({"data": {CONFIRMED: uids.join("\n")}})).await;
    for number in 0..MANY {
        Fleet::until_gone(&originals, &format!("many-{number}")).await;
    }
    assert_eq!(stage.controller.deleted_workloads().len(), MANY);
    assert_eq!(stage.held().await.total, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_new_original_leaves_an_outdated_list() {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.deletion_limit = Some(0)).await;
    let originals = stage.originals();
    delete_application(&originals, "plain", Some(CASCADE)).await;
    stage.until_listed(&[Reason::TooMany]).await;
    merge(&originals, "plain", json!({"metadata": {"finalizers": null}})).await;
    let maps = resources(&stage.fleet.control.client(), Kind::GpgKey, Some(&stage.fleet.namespace));
    let (list, record) =
        (maps.get(CONFIG_MAP).await.unwrap().data, maps.get(KNOWN_ORIGINALS).await.unwrap().data);
    originals.create(&PostParams::default(), &application_with("plain", &[])).await.unwrap();
    stage.until_listed(&[]).await;
    stage.fleet.until_quiet().await;
    // As if the principal had been killed before it wrote them.
    stage.fleet.kill_principal();
    merge(&maps, CONFIG_MAP, list).await;
    merge(&maps, KNOWN_ORIGINALS, record).await;
    stage.fleet.start_principal().await;
    stage.until_listed(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_brings_only_open_holds_to_another_principal() {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    fleet.deletion_limit = Some(0);
    let mut stage = Stage::start(fleet).await;
    let originals = stage.originals();
    for name in ["plain", "background"] {
        delete_application(&originals, name, Some(CASCADE)).await;
    }
    stage.until_listed(&[Reason::TooMany, Reason::TooMany]).await;

    // Both principals hold the deletions.
    stage.fleet.kill_agent(AGENT);
    let first_address = stage.fleet.address();
    let first = stage.fleet.start_next_principal().await;
    let second_address = stage.fleet.address();
    let maps = resources(&stage.fleet.control.client(), Kind::GpgKey, Some(&stage.fleet.namespace));
    let until_recorded = async |before: &DynamicObject| {
        Fleet::until_is(&maps, KNOWN_ORIGINALS, "a new record", |map| map.data != before.data).await
    };
    let record = maps.get(KNOWN_ORIGINALS).await.unwrap();
    merge(&originals, "plain", json!({"metadata": {"finalizers": null}})).await;
    originals.create(&PostParams::default(), &application_with("plain", &[])).await.unwrap();
    let record = until_recorded(&record).await;

    // Only the first one hears that the agent has got the new original, which ends that hold.
    stage.fleet.choose_principal(first_address);
    stage.fleet.start_agent(AGENT);
    until_recorded(&record).await;
    drop(first);

    assert_eq!(stage.restart_agent(|fleet| fleet.choose_principal(second_address)).await, None);
    stage.until_followed().await;
    stage.until_listed(&[Reason::TooMany]).await;
    assert_eq!(stage.held().await.held[0].name, "background");
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_original_leaves_the_list_without_its_agent() {
    restore_held_original(json!({})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_original_leaves_the_list_although_it_is_ignored() {
    restore_held_original(json!({label::IGNORE_SYNC: "true"})).await;
}

/// Brings back an original whose deletion is held, with these labels, and expects that the hold ends.
async fn restore_held_original(labels: Value) {
    let folder = tempfile::tempdir().unwrap();
    let (file, backup) = (folder.path().join("control"), folder.path().join("backup"));
    let mut fleet = Stage::prepare(Cluster::on_disk(&file).await.unwrap(), &[]).await;
    fleet.deletion_limit = Some(0);
    let mut stage = Stage::start(fleet).await;
    stage.fleet.until_quiet().await;
    std::fs::copy(&file, &backup).unwrap();
    delete_application(&stage.originals(), "plain", Some(CASCADE)).await;
    stage.until_listed(&[Reason::TooMany]).await;
    stage.fleet.kill_agent(AGENT);
    stage.fleet.kill_principal();

    // As if the deletion had been decided just after the restore.
    let restored = Cluster::on_disk(&backup).await.unwrap();
    let maps = |control: &Cluster| resources(&control.client(), Kind::GpgKey, Some(&stage.fleet.namespace));
    for name in [CONFIG_MAP, KNOWN_ORIGINALS] {
        let decided = maps(&stage.fleet.control).get(name).await.unwrap();
        merge(&maps(&restored), name, decided.data).await;
    }
    stage.fleet.control = restored;
    merge(&stage.originals(), "plain", json!({"metadata": {"labels": labels}})).await;
    assert_eq!(stage.held().await.total, 1);
    stage.fleet.start_principal().await;
    stage.until_listed(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_destroying_deletions_of_limited_projects_wait() {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.deletion_limit = Some(0)).await;
    let (originals, projects) = (stage.originals(), stage.fleet.at_control(Kind::AppProject, AGENT));
    let mut previews = project();
    previews.metadata.name = Some("previews".to_owned());
    previews.annotations_mut().insert(annotation::DELETION_LIMIT.to_owned(), "0".to_owned());
    projects.create(&PostParams::default(), &previews).await.unwrap();
    Fleet::until_is(&stage.fleet.at_cluster(Kind::AppProject, AGENT), "previews", "its copy", |_| true).await;
    let mut preview = application_with("preview", &[CASCADE]);
    preview.data["spec"]["project"] = "previews".into();
    for application in [preview, application_with("shop", &[CASCADE]), application_with("orphan", &[])] {
        originals.create(&PostParams::default(), &application).await.unwrap();
        Fleet::until_is(&stage.copies(), &application.name_any(), "the copy", |_| true).await;
    }
    for name in ["shop", "preview", "orphan"] {
        delete(&originals, name).await;
    }
    for name in ["preview", "orphan"] {
        Fleet::until_gone(&stage.copies(), name).await;
    }
    stage.until_listed(&[Reason::TooMany]).await;
    let says_so = |it: &DynamicObject| it.data["status"]["conditions"][0]["type"] == "DeletionHeldWarning";
    Fleet::until_is(&originals, "shop", "the condition", says_so).await;
    merge(&stage.copies(), "shop", json!({"status": {"health": {"status": "Degraded"}}})).await;
    let next = Fleet::until_is(&originals, "shop", "the next status", |it| {
        it.data["status"]["health"]["status"] == "Degraded"
    });
    assert!(says_so(&next.await), "the cluster's status has replaced the condition");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_project_keeps_its_own_limit() {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.deletion_limit = Some(0)).await;
    let projects = stage.fleet.at_control(Kind::AppProject, AGENT);
    merge(&projects, "shop", json!({"metadata": {"annotations": {annotation::DELETION_LIMIT: "0"}}})).await;
    delete(&projects, "shop").await;
    // The principal has seen that when it holds the AppProject's copy back.
    Fleet::until("the AppProject in the list", async || {
        stage.held().await.held.into_iter().find(|held| held.kind == Kind::AppProject)
    })
    .await;
    delete(&stage.originals(), "cascade").await;
    Fleet::until_gone(&stage.copies(), "cascade").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_of_direct_cluster_is_not_counted() {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.deletion_limit = Some(1)).await;
    let control = stage.fleet.control.client();
    create_namespace(&control, "team-local").await;
    let local = resources(&control, Kind::Application, Some("team-local"));
    for name in ["first", "second"] {
        let mut application = application_with(name, &[CASCADE]);
        application.data["spec"]["destination"] = json!({"server": "https://kubernetes.default.svc"});
        local.create(&PostParams::default(), &application).await.unwrap();
        delete(&local, name).await;
    }
    delete(&stage.originals(), "cascade").await;
    Fleet::until_gone(&stage.copies(), "cascade").await;
    assert_eq!(stage.held().await.total, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn original_with_new_uid_deletes_workload_of_old_copy() {
    let mut stage = Stage::managed().await;
    let originals = stage.originals();
    stage.fleet.kill_agent(AGENT);
    stage.fleet.kill_principal();
    delete(&originals, "plain").await;
    originals.create(&PostParams::default(), &application_with("plain", &[CASCADE])).await.unwrap();
    delete(&originals, "plain").await;
    stage.fleet.start_principal().await;
    stage.fleet.start_agent(AGENT);
    Fleet::until_gone(&originals, "plain").await;
    assert_eq!(stage.controller.deleted_workloads().len(), 1);
}
