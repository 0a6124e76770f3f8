//! Options of the principal that exclude Applications.

use tiphys_admin::held_deletion::Reason;
use tiphys_model::pattern::NamePattern;

use super::stage::{APPLICATIONS, RESOURCES, Stage};

fn patterns(patterns: &[&str]) -> Vec<NamePattern> {
    patterns.iter().map(|pattern| NamePattern::new(pattern).unwrap()).collect()
}

/// Restarts the principal with wrong `--allowed-namespaces`, then with correct ones.
async fn lose_namespaces(mut stage: Stage, wrong: &[&str]) {
    stage.restart_principal(|fleet| fleet.allowed_namespaces = patterns(wrong)).await;
    stage.until_held(APPLICATIONS.len(), Reason::NotServed).await;
    stage.restart_principal(|fleet| fleet.allowed_namespaces = patterns(&["*"])).await;
    stage.until_held(0, Reason::NotServed).await;
    stage.until_followed().await;
    stage.assert_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_allowed_namespaces_delete_nothing() {
    lose_namespaces(Stage::managed().await, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_allowed_namespace_deletes_nothing() {
    lose_namespaces(Stage::managed().await, &["taem-*"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_namespace_with_mapping_deletes_nothing() {
    lose_namespaces(Stage::by_destination().await, &["taem-*"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_label_selector_deletes_nothing() {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.label_selector = Some("tier=gold".to_owned())).await;
    stage.until_held(RESOURCES, Reason::NotSelected).await;
    stage.restart_principal(|fleet| fleet.label_selector = None).await;
    stage.until_held(0, Reason::NotSelected).await;
    stage.until_followed().await;
    stage.assert_unchanged().await;
}
