//! The limit for many deletions at once.

use kube::api::PostParams;
use serde_json::json;
use tiphys_admin::held_deletion::{CONFIG_MAP, CONFIRMED, KNOWN_ORIGINALS, Reason};
use tiphys_core::model::Kind;
use tiphys_test::installation::resources;

use super::super::fleet::{Fleet, delete, merge};
use super::argocd::{CASCADE, delete_application};
use super::stage::{Stage, application_with};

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
    delete(&originals, "plain").await;
    stage.until_listed(&[Reason::TooMany]).await;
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
