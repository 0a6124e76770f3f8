//! A pause of the fleet. Argo CD alone has none, and it stops all other journeys, so this one runs before them.

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_sync::pause::Command;

use super::super::journey::Journey;
use super::super::place::project;
use super::{config_map, is_synced_to, text};

/// A pause holds a commit with its webhook's refresh, and a second one halts the retries of a bad commit. Nothing is deployed
/// until the resume, which does not wait for Argo CD's next poll. The AppProject was made on the cluster.
pub(super) async fn paused(on: &Journey<'_>) -> anyhow::Result<()> {
    on.create_on_cluster(project(on.name, json!({}))).await?;
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let retry = json!({"limit": -1, "refresh": true, "backoff": {"duration": "1s", "factor": 1}});
    // Argo CD goes on with the results of the attempt before the window, and so skips the ConfigMap until it heals it.
    let spec = json!({"project": on.name, "syncPolicy": {"automated": {"selfHeal": true}, "retry": retry}});
    on.create(on.application(on.name, spec)).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;

    // This pause comes first, so that no refresh for an earlier one can deploy the commit.
    on.command(Command::Pause, "paused").await?;
    let held = on.git.commit(&[config_map("one", "2")]).await?;
    on.refresh(on.name).await?;
    on.command(Command::Running, "running").await?;
    on.until(on.name, "the held commit", is_synced_to(&held)).await?;

    on.git.commit(&[config_map("one", "2"), config_map("Not_A_Name", "1")]).await?;
    let has_retried = |it: &Value| it["status"]["operationState"]["retryCount"].is_number();
    on.refresh_until(on.name, "a retry", has_retried).await?;

    on.command(Command::Pause, "paused").await?;
    let next = on.git.commit(&[config_map("one", "3")]).await?;
    on.refresh_on_cluster().await?;
    let is_halted = |it: &Value| {
        text(it, "/status/sync/revision") == next
            && text(it, "/status/operationState/message").contains("blocked")
    };
    on.until(on.name, "the halted sync", is_halted).await?;
    let deployed = on.deployed("ConfigMap").await?;
    ensure!(
        deployed.iter().all(|it| *it == json!({"one": {"a": "2"}})),
        "deployed in the pause: {deployed:?}"
    );

    on.command(Command::Running, "running").await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "3"}})).await
}
