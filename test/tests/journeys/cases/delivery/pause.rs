//! A pause of the fleet. Argo CD alone has none, and it stops all other journeys, so this one runs before them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_rules::pause::Command;
use tokio::time::{Instant, sleep};

use crate::cases::{automated, config_map, is_synced_to, rounds, text};
use crate::journey::{Journey, wait};
use crate::place::{Place, project};
use crate::view;

/// A pause holds a commit with its webhook's refresh, and a second one halts the retries of a bad commit. Nothing is deployed
/// until the resume, which does not wait for Argo CD's next poll. The AppProject was made on the cluster.
pub(crate) async fn paused(on: &Journey<'_>) -> anyhow::Result<()> {
    on.create_on_cluster(project(on.name, json!({}))).await?;
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let retry = json!({"limit": -1, "refresh": true, "backoff": {"duration": "1s", "factor": 1}});
    // Argo CD goes on with the results of the attempt before the window, and so skips the ConfigMap until it heals it.
    let spec = json!({"project": on.name, "syncPolicy": {"automated": {"selfHeal": true}, "retry": retry}});
    on.create(on.application(on.name, spec)).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;

    // These pauses come first, so that no refresh for one with a bad commit can deploy theirs.
    let held = time_resumes(on).await?;

    on.git.commit(&[config_map("one", &held), config_map("Not_A_Name", "1")]).await?;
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
        deployed.iter().all(|it| *it == json!({"one": {"a": held}})),
        "deployed in the pause: {deployed:?}"
    );

    on.command(Command::Running, "running").await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "3"}})).await
}

/// Syncs of a bad commit wait for a pause. One is terminated, and the other must not deploy the commit after its revert.
pub(crate) async fn abandoned(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;

    let has_message =
        |wanted: &'static str| move |it: &Value| text(it, "/status/operationState/message").contains(wanted);
    on.command(Command::Pause, "paused").await?;
    on.git.commit(&[config_map("one", "bad")]).await?;
    on.argocd("app sync APP --async").await?;
    on.until(on.name, "the queued sync", has_message("is paused")).await?;
    on.argocd("app terminate-op APP").await?;
    on.until(on.name, "its termination", has_message("terminated")).await?;
    on.argocd("app get APP --refresh").await?;

    let waited = on.argocd("app sync APP --timeout 6").await;
    ensure!(waited.is_err(), "a sync has succeeded during the pause");
    on.until(on.name, "the second queued sync", has_message("is paused")).await?;
    on.git.commit(&[config_map("one", "1")]).await?;
    on.command(Command::Running, "running").await?;
    on.until(on.name, "the end of the late sync", has_message("superseded")).await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "1"}})).await
}

/// Lets pauses hold a commit each, and prints the times from the resume until the cluster has it. Returns the last value of the
/// ConfigMap.
async fn time_resumes(on: &Journey<'_>) -> anyhow::Result<String> {
    let mut times: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    let mut value = String::new();
    for trial in 0..rounds().unwrap_or(1).max(1) {
        value = format!("held-{trial}");
        let wanted = json!({"one": {"a": value}});
        on.command(Command::Pause, "paused").await?;
        let held = on.git.commit(&[config_map("one", &value)]).await?;
        on.refresh(on.name).await?;
        sleep(Duration::from_secs(u64::from(trial % 5))).await;
        ensure!(!on.deployed("ConfigMap").await?.contains(&wanted), "{value} was deployed in the pause");

        let resumed = Instant::now();
        let deployment = async |place: &Place| {
            let look = async || view::workloads(&place.cluster, "ConfigMap", on.name).await;
            wait("the held commit on the cluster", look, |found| *found == wanted).await?;
            Ok((place.name, resumed.elapsed()))
        };
        let ((), measured) = tokio::try_join!(on.command(Command::Running, "running"), on.all(deployment))?;
        for (place, time) in measured {
            times.entry(place).or_default().push(time);
        }
        on.until(on.name, "the held commit", is_synced_to(&held)).await?;
    }
    for (place, mut times) in times {
        times.sort();
        println!("  {place}: from the resume until the held commit is deployed, sorted: {times:.1?}");
    }
    Ok(value)
}
