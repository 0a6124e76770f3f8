//! Syncs: automated, requested, with hooks, ended by people.

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::cases::{
    annotated, config_map, has_condition, has_ended, hook, is_compared, is_synced_to, phase, text,
};
use crate::journey::Journey;

/// Commits and changes by hand with automated sync; a manifest that cannot be read, and its mend.
pub(crate) async fn automated(on: &Journey<'_>) -> anyhow::Result<()> {
    let one = config_map("one", "1");
    let first = on.git.commit(&[one.clone(), config_map("two", "1")]).await?;
    on.create(on.application(on.name, crate::cases::automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.same("deployed", on.name).await?;

    let second = on.git.commit(&[one.clone(), config_map("three", "1")]).await?;
    on.refresh(on.name).await?;
    on.until(on.name, "the second commit", is_synced_to(&second)).await?;
    on.same("pruned", on.name).await?;

    on.change_workload("ConfigMap", "one", json!({"data": {"a": "by hand"}})).await?;
    let healed = json!({"one": {"a": "1"}, "three": {"a": "1"}});
    on.until_deployed("ConfigMap", healed).await?;
    on.same("healed", on.name).await?;

    on.git.commit(&[one.clone(), json!("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: [}\n")]).await?;
    on.refresh(on.name).await?;
    on.until(on.name, "the error", has_condition("ComparisonError")).await?;
    on.same("a manifest that cannot be read", on.name).await?;

    let mended = on.git.commit(&[one]).await?;
    on.refresh(on.name).await?;
    on.until(on.name, "the mend", is_synced_to(&mended)).await?;
    on.same("mended", on.name).await
}

/// Waves, hooks of each phase and their deletion; a sync that fails.
pub(crate) async fn hooks(on: &Journey<'_>) -> anyhow::Result<()> {
    let manifests = [
        annotated(config_map("early", "1"), &[("sync-wave", "-1")]),
        annotated(config_map("late", "1"), &[("sync-wave", "2")]),
        annotated(config_map("pre", "1"), &[("hook", "PreSync")]),
        annotated(config_map("during", "1"), &[("hook", "Sync"), ("hook-delete-policy", "HookSucceeded")]),
        annotated(config_map("post", "1"), &[("hook", "PostSync")]),
        annotated(config_map("failed", "1"), &[("hook", "SyncFail")]),
    ];
    let first = on.git.commit(&manifests).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.same("compared", on.name).await?;
    on.sync(json!({})).await?;
    on.until(on.name, "the sync", is_synced_to(&first)).await?;
    on.same("synced", on.name).await?;

    let refused = annotated(config_map("Not_A_Name", "1"), &[("sync-wave", "1")]);
    on.git.commit(&[&manifests[..], &[refused]].concat()).await?;
    on.sync(json!({})).await?;
    on.until(on.name, "the failure", |it| phase(it) == "Failed" && has_ended(it)).await?;
    on.same("failed", on.name).await
}

/// The reason of a failed sync is in the status, and in an Event on the cluster.
pub(crate) async fn failed(on: &Journey<'_>) -> anyhow::Result<()> {
    const REASON: &str = "Not_A_Name";
    on.git.commit(&[config_map(REASON, "1")]).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.sync(json!({})).await?;
    let has_reason = |it: &Value| text(it, "/status/operationState/message").contains(REASON);
    on.until(on.name, "the reason", |it| phase(it) == "Failed" && has_ended(it) && has_reason(it)).await?;
    on.same("failed", on.name).await?;
    on.until_event_on_cluster("OperationCompleted", REASON).await
}

/// Starts a sync whose hook hangs.
async fn start_hanging(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("one", "1"), hook("migrate", "PreSync")]).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.sync(json!({})).await?;
    on.until_deployed("Pod", json!({"migrate": null})).await?;
    on.until_hanging().await
}

/// A sync whose hook hangs is terminated.
pub(crate) async fn terminated(on: &Journey<'_>) -> anyhow::Result<()> {
    start_hanging(on).await?;
    on.same("hangs", on.name).await?;
    on.ask("DELETE", on.name, "/operation", Value::Null).await?;
    on.until(on.name, "the end", has_ended).await?;
    on.same("terminated", on.name).await
}

/// A sync whose hook hangs is taken back by removing the field `operation`.
pub(crate) async fn withdrawn(on: &Journey<'_>) -> anyhow::Result<()> {
    start_hanging(on).await?;
    on.change("Application", on.name, json!({"operation": null})).await?;
    // Until the cluster has heard of it, it reports the operation, which is then shown again.
    on.until_on_cluster(on.name, "the withdrawal", |found| found[0]["operation"].is_null()).await?;
    // The next sync is no part of this: Argo CD alone, too, sometimes goes on with the state of the removed one.
    on.until(on.name, "the withdrawal", |it| it["operation"].is_null()).await
}

/// Rollback, and syncs to a revision, of one resource, and without effect.
pub(crate) async fn rollback(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.sync(json!({})).await?;
    on.until(on.name, "the first sync", is_synced_to(&first)).await?;
    let second = on.git.commit(&[config_map("one", "2"), config_map("two", "2")]).await?;
    on.sync(json!({})).await?;
    on.until(on.name, "the second sync", is_synced_to(&second)).await?;
    on.same("synced twice", on.name).await?;

    on.ask("POST", on.name, "/rollback", json!({"id": 0, "prune": true})).await?;
    let deployed = |revision: String| {
        move |it: &Value| text(it, "/status/operationState/syncResult/revision") == revision && has_ended(it)
    };
    on.until(on.name, "the rollback", deployed(first.clone())).await?;
    on.same("rolled back", on.name).await?;

    let two = json!([{"group": "", "kind": "ConfigMap", "name": "two", "namespace": on.name}]);
    on.sync(json!({"resources": two})).await?;
    on.until(on.name, "the sync of one resource", deployed(second.clone())).await?;
    on.same("one resource", on.name).await?;

    on.sync(json!({"revision": first, "dryRun": true})).await?;
    on.until(on.name, "the dry run", deployed(first)).await?;
    on.same("dry run", on.name).await?;

    on.sync(json!({"revision": second})).await?;
    on.until(on.name, "the sync to a revision", is_synced_to(&second)).await.context("second")?;
    on.same("a revision", on.name).await
}
