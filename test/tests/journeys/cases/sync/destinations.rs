//! Destinations by name and by URL, and moves to other clusters.

use serde_json::{Value, json};

use crate::cases::{automated, config_map, has_condition, has_ended, is_compared, is_synced_to, text};
use crate::documented::LAST_OPERATION;
use crate::journey::Journey;
use crate::place::{AWAY, EDGE, SECOND, SERVER};

/// An Application gets its cluster's URL instead of the name, and back; each time a commit is deployed.
pub(crate) async fn moved(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "0")]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    for (value, destination) in
        [("1", json!({"name": null, "server": SERVER})), ("2", json!({"name": EDGE, "server": null}))]
    {
        on.change("Application", on.name, json!({"spec": {"destination": destination}})).await?;
        let next = on.git.commit(&[config_map("one", value)]).await?;
        on.refresh(on.name).await?;
        on.until(on.name, "the next commit", is_synced_to(&next)).await?;
        on.same(&format!("commit {value}"), on.name).await?;
    }
    Ok(())
}

/// An Application has its cluster's URL from the start, and is deleted with its workload.
pub(crate) async fn url(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let mut application = on.application(on.name, automated());
    application["spec"]["destination"] = json!({"server": SERVER, "namespace": on.name});
    on.create(application).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.same("deployed", on.name).await?;
    on.ask("DELETE", on.name, "?cascade=true", Value::Null).await?;
    on.until(on.name, "the deletion", crate::cases::is_gone).await?;
    on.same("deleted", on.name).await
}

/// A running Application gets a destination that no cluster has. It is mended, and mistyped again before its deletion.
pub(crate) async fn mistyped(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    let wrong = json!({"spec": {"destination": {"name": "egde"}}});
    on.change("Application", on.name, wrong.clone()).await?;
    on.until(on.name, "the refusal", has_condition("InvalidSpecError")).await?;
    on.change("Application", on.name, json!({"spec": {"destination": {"name": EDGE}}})).await?;
    let second = on.git.commit(&[config_map("one", "2")]).await?;
    on.refresh(on.name).await?;
    on.until(on.name, "the second commit", is_synced_to(&second)).await?;
    on.same("mended", on.name).await?;
    on.change("Application", on.name, wrong).await?;
    on.until(on.name, "the refusal", has_condition("InvalidSpecError")).await?;
    on.ask("DELETE", on.name, "?cascade=true", Value::Null).await?;
    on.until(on.name, "the deletion", crate::cases::is_gone).await?;
    on.same("deleted", on.name).await
}

/// Syncs two commits by hand, so that the Application has a history. Returns the first one.
async fn sync_twice(on: &Journey<'_>) -> anyhow::Result<String> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.sync(json!({})).await?;
    on.until(on.name, "the first sync", is_synced_to(&first)).await?;
    let second = on.git.commit(&[config_map("one", "2")]).await?;
    on.sync(json!({})).await?;
    on.until(on.name, "the second sync", is_synced_to(&second)).await?;
    Ok(first)
}

/// Changes the destination, and waits until the Application has this sync status and still its history.
async fn move_to(on: &Journey<'_>, cluster: &str, status: &str) -> anyhow::Result<()> {
    on.change("Application", on.name, json!({"spec": {"destination": {"name": cluster}}})).await?;
    if cluster == AWAY {
        // Without this, Argo CD alone shows the former status for three minutes.
        on.refresh(on.name).await?;
    }
    let has_history = |it: &Value| it["status"]["history"].as_array().is_some_and(|all| all.len() == 2);
    let what = format!("{status} on {cluster}, with the history");
    on.until(on.name, &what, |it| text(it, "/status/sync/status") == status && has_history(it)).await
}

/// An Application moves to a second cluster, and is rolled back there. The first cluster keeps the workload.
pub(crate) async fn relocated(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = sync_twice(on).await?;
    move_to(on, SECOND, "OutOfSync").await?;
    on.same_but("moved", on.name, LAST_OPERATION).await?;
    on.ask("POST", on.name, "/rollback", json!({"id": 0})).await?;
    let is_rolled_back = |it: &Value| text(it, "/status/operationState/syncResult/revision") == first;
    on.until(on.name, "the rollback", |it| is_rolled_back(it) && has_ended(it)).await?;
    on.same("rolled back", on.name).await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "2"}})).await
}

/// An Application moves to a cluster that is away, where it is not shown as synced, and back.
pub(crate) async fn unreachable(on: &Journey<'_>) -> anyhow::Result<()> {
    sync_twice(on).await?;
    move_to(on, AWAY, "Unknown").await?;
    // Only Argo CD alone has compared it, so the rest of the status differs, see the manual.
    move_to(on, EDGE, "Synced").await?;
    on.same_but("back", on.name, LAST_OPERATION).await
}
