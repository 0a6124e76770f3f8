//! The label `ignore-sync`, which excludes a resource from synchronisation.

use serde_json::{Value, json};
use tiphys_admin::held_deletion::Reason;
use tiphys_kube::kinds;
use tiphys_model::Kind;

use super::stage::{AGENT, APPLICATIONS, RESOURCES, Stage};
use crate::harness::fleet::merge;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignore_sync_label_holds_resources_until_removed() {
    let mut stage = Stage::managed().await;
    let mut resources: Vec<(Kind, &str)> =
        vec![(Kind::AppProject, "shop"), (Kind::Repository, "repo"), (Kind::GpgKey, kinds::GPG_KEYS)];
    resources.extend(APPLICATIONS.map(|(name, _)| (Kind::Application, name)));
    let label = async |fleet: &crate::harness::fleet::Fleet, value: Value| {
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
