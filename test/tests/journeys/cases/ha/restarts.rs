//! Syncs that users request around a crash of the principal.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cases::{CALM, config_map, has_ended, phase, rounds, text};
use crate::journey::Journey;
use crate::place::{EDGE, Place};
use crate::view;

#[derive(Clone, Copy, Debug)]
enum Crash {
    /// The only principal is killed right after the request, and started again.
    AfterRequest,
    /// The only principal is killed before the request, and started again after it.
    BeforeRequest,
    /// The agent's principal is killed right after the request, while another replica runs.
    WithSecondReplica,
}

const CRASHES: [Crash; 3] = [Crash::AfterRequest, Crash::BeforeRequest, Crash::WithSecondReplica];
/// Over a slow link, the request or its answer is still on its way when the principal is killed.
const ROUND_TRIPS: [Duration; 2] = [Duration::ZERO, Duration::from_millis(400)];

/// Each sync runs exactly once on the cluster, and the control plane shows its success.
pub(crate) async fn restarts(on: &Journey<'_>) -> anyhow::Result<()> {
    let syncs = rounds().unwrap_or(6);
    on.git.commit(&[config_map("one", "first")]).await?;
    on.create(on.application(on.name, json!({"revisionHistoryLimit": 2 * syncs + 10}))).await?;
    on.click(on.name).await?;

    let mut commits = Vec::new();
    let mut unconfirmed = Vec::new();
    for round in 0..syncs as usize {
        let crash = CRASHES[round % CRASHES.len()];
        let round_trip = ROUND_TRIPS[round % ROUND_TRIPS.len()];
        let commit = on.git.commit(&[config_map("one", &round.to_string())]).await?;
        let request = format!("app sync {EDGE}/{} --async --revision {commit}", on.name);
        on.each(async |place| request_during(place, &request, crash, round_trip).await).await?;
        let has_succeeded = |it: &Value| {
            let revision = text(it, "/status/operationState/syncResult/revision");
            has_ended(it) && phase(it) == "Succeeded" && revision == commit
        };
        if let Err(error) = on.until(on.name, "the sync's success", has_succeeded).await {
            println!("  {crash:?}, with round trips of {round_trip:?}: {error:#}");
            unconfirmed.push(commit.clone());
        }
        commits.push(commit);
    }

    sleep(CALM).await;
    let history = on.all(async |place| synced_commits(place, on.name).await).await?.concat();
    let runs = |commit: &str| history.iter().filter(|synced| *synced == commit).count();
    let lost = commits.iter().filter(|commit| runs(commit) == 0 || unconfirmed.contains(commit)).count();
    let repeated = commits.iter().filter(|commit| runs(commit) > 1).count();
    println!("  {lost} of {syncs} syncs lost");
    println!("  {repeated} of {syncs} syncs ran more than once");
    ensure!(lost == 0, "a sync was lost");
    ensure!(repeated == 0, "a sync ran more than once");
    Ok(())
}

/// Runs the `argocd` command `request` around a crash. One principal runs before and afterwards.
async fn request_during(
    place: &Place,
    request: &str,
    crash: Crash,
    round_trip: Duration,
) -> anyhow::Result<()> {
    let replicas = place.replicas()?;
    replicas.link.set_round_trip(round_trip);
    match crash {
        Crash::AfterRequest => {
            place.run(request).await?;
            replicas.kill_oldest().await?;
            replicas.start_one().await
        }
        Crash::BeforeRequest => {
            replicas.kill_oldest().await?;
            place.run(request).await?;
            replicas.start_one().await
        }
        Crash::WithSecondReplica => {
            replicas.start_one().await?;
            place.run(request).await?;
            replicas.kill_oldest().await
        }
    }
}

/// Returns the commit of each successful sync, from the Application's history on the cluster.
async fn synced_commits(place: &Place, name: &str) -> anyhow::Result<Vec<String>> {
    let found = view::on_cluster(place, name).await?;
    let history = found[0]["status"]["history"].as_array().into_iter().flatten();
    Ok(history.map(|entry| text(entry, "/revision").to_owned()).collect())
}
