//! The label `ignore-sync`, which excludes a resource from synchronisation.

use std::time::Duration;

use serde_json::{Value, json};
use tiphys_admin::held_deletion::Reason;
use tiphys_kube::kinds;
use tiphys_model::Kind;
use tiphys_model::argocd::label;
use tiphys_rules::sync::operations;
use tiphys_rules::sync::ownership::Decision;

use super::stage::{AGENT, APPLICATIONS, RESOURCES, Stage};
use crate::harness::fleet::{Fleet, merge};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignore_sync_label_holds_resources_until_removed() {
    let mut stage = Stage::managed().await;
    let mut resources: Vec<(Kind, &str)> =
        vec![(Kind::AppProject, "shop"), (Kind::Repository, "repo"), (Kind::GpgKey, kinds::GPG_KEYS)];
    resources.extend(APPLICATIONS.map(|(name, _)| (Kind::Application, name)));
    let label = async |fleet: &Fleet, value: Value| {
        let patch = json!({"metadata": {"labels": {"argocd-agent.argoproj-labs.io/ignore-sync": value}}});
        for (kind, name) in &resources {
            merge(&fleet.at_control(*kind, AGENT), name, patch.clone()).await;
        }
    };
    label(&stage.fleet, json!("true")).await;
    stage.until_held(RESOURCES, Reason::Ignored).await;
    // After a restart the principal compares all resources, which must have the same result.
    stage.restart_principal(|_| ()).await;
    stage.fleet.until_quiet().await;
    stage.until_held(RESOURCES, Reason::Ignored).await;
    label(&stage.fleet, Value::Null).await;
    stage.until_held(0, Reason::Ignored).await;
    stage.until_followed().await;
    stage.assert_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_of_excluded_application_waits_until_it_is_sent() {
    assert_sync_waits_for_label(json!({"sync": {"revision": "requested"}})).await;
}

/// A request gets its ID before it is sent, so the label can come in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_of_excluded_application_waits_even_with_an_id() {
    let requested = json!({"metadata": {"name": "plain"}, "operation": {"sync": {"revision": "requested"}}});
    let decision = operations::assign_id(&serde_json::from_value(requested).unwrap(), None, "one");
    let Decision::Replace(with_id) = decision else { panic!("the request got no ID: {decision:?}") };
    assert_sync_waits_for_label(with_id.data["operation"].clone()).await;
}

/// Asserts that an `operation` on an excluded Application outlasts its statuses, and is sent when the label is removed.
async fn assert_sync_waits_for_label(operation: Value) {
    let stage = Stage::managed().await;
    let (originals, copies) = (stage.originals(), stage.copies());
    merge(&originals, "plain", json!({"metadata": {"labels": {label::IGNORE_SYNC: "true"}}})).await;
    stage.until_listed(&[Reason::Ignored]).await;
    merge(&originals, "plain", json!({"operation": operation})).await;

    for health in ["Degraded", "Healthy"] {
        merge(&copies, "plain", json!({"status": {"health": {"status": health}}})).await;
        let shown = Fleet::until_is(&originals, "plain", "the status", |app| {
            app.data["status"]["health"]["status"] == health
        })
        .await;
        assert_eq!(shown.data["operation"]["sync"]["revision"], "requested", "{health}");
        // A second after a status that lacks a request, the principal looks at that request again.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    merge(&originals, "plain", json!({"metadata": {"labels": {label::IGNORE_SYNC: null}}})).await;
    Fleet::until_is(&copies, "plain", "the sync", |app| {
        app.data["operation"]["sync"]["revision"] == "requested"
    })
    .await;
}
