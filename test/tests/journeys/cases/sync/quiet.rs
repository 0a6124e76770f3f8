//! Applications at rest, which Argo CD compares every few seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use kube::runtime::watcher::watch_object;
use serde_json::{Value, json};
use tiphys_test::installation::realm::ARGOCD;
use tokio::time::timeout;

use crate::cases::{automated, config_map, is_synced_to, text};
use crate::journey::Journey;
use crate::place::{self, EDGE, Place, Polling};
use crate::view;

const COMPARED_AT: &str = "/status/reconciledAt";
const APPLICATIONS: usize = 10;
/// The comparisons of each Application that are not counted. The first one after its sync is sent on purpose, and so is the first
/// that finds nothing. During the third, those writes arrive.
const SKIPPED: usize = 3;
/// The comparisons of each Application that are counted.
const COUNTED: usize = 20;
/// The time limit for one comparison.
const COMPARISON: Duration = Duration::from_mins(2);

/// Comparisons that find nothing are not written to the control plane, and the commands that wait for one still return.
pub(crate) async fn quiet(on: &Journey<'_>) -> anyhow::Result<()> {
    let names = Vec::from_iter((0..APPLICATIONS).map(|number| format!("quiet-{number}")));
    let mut commit = String::new();
    for name in &names {
        commit = on.git.commit_to(name, &[config_map(name, "1")]).await?;
    }
    for name in &names {
        let mut application = on.application(name, automated());
        application["spec"]["source"]["path"] = json!(name);
        on.create(application).await?;
    }
    for name in &names {
        on.until(name, "the first sync", is_synced_to(&commit)).await?;
    }

    on.each(async |place| place.restart_controller(Polling::Fast).await).await?;
    let while_polling = async {
        on.each(async |place| print_share(place, &names).await).await?;
        on.each(async |place| run_commands(place, &names[0]).await).await
    };
    let outcome = while_polling.await;
    on.each(async |place| place.restart_controller(Polling::Default).await).await?;
    outcome
}

/// Prints the share of the comparisons that are written at the control plane. Fails if it is above 2 %.
async fn print_share(place: &Place, names: &[String]) -> anyhow::Result<()> {
    let counts = try_join_all(names.iter().map(|name| writes_at_rest(place, name))).await?;
    let writes: usize = counts.iter().sum();
    let comparisons = names.len() * COUNTED;
    let percent = 100.0 * writes as f64 / comparisons as f64;
    println!(
        "  {}: {comparisons} comparisons on the cluster, {writes} writes at the control plane: {percent:.1} %",
        place.name
    );
    ensure!(percent <= 2.0, "comparisons that find nothing are written to the control plane");
    Ok(())
}

/// Returns the number of an Application's changes at the control plane during [`COUNTED`] comparisons on the cluster.
async fn writes_at_rest(place: &Place, name: &str) -> anyhow::Result<usize> {
    until_compared(place, name, SKIPPED).await?;
    let mut versions = BTreeSet::new();
    tokio::select! {
        outcome = until_compared(place, name, COUNTED) => outcome?,
        outcome = collect_versions(place, name, &mut versions) => outcome?,
    }
    // The watch begins with the version that exists already.
    versions.len().checked_sub(1).context("the watch at the control plane has shown nothing")
}

/// Waits until the cluster has compared an Application this many more times.
async fn until_compared(place: &Place, name: &str, comparisons: usize) -> anyhow::Result<()> {
    let mut states = watch_object(place::workloads(&place.cluster, "Application", ARGOCD), name).boxed();
    let mut times = BTreeSet::new();
    while times.len() <= comparisons {
        let next = timeout(COMPARISON, states.try_next()).await.context("Argo CD does not poll")?;
        let state = json!(next?.context("the watch has ended")?);
        times.insert(text(&state, COMPARED_AT).to_owned());
    }
    Ok(())
}

/// Collects the resource versions that an Application gets at the control plane. Returns only after an error.
async fn collect_versions(place: &Place, name: &str, versions: &mut BTreeSet<String>) -> anyhow::Result<()> {
    let mut states = watch_object(place.api("Application"), name).boxed();
    loop {
        let state = json!(states.try_next().await?.context("the watch has ended")?);
        versions.insert(text(&state, "/metadata/resourceVersion").to_owned());
    }
}

/// Runs the commands that wait for a comparison, on an Application for which the control plane shows an old one.
async fn run_commands(place: &Place, name: &str) -> anyhow::Result<()> {
    let found = view::on_cluster(place, name).await?;
    let unwritten = text(&found[0], COMPARED_AT);
    let refreshed = place.run(&format!("app get {EDGE}/{name} --refresh -o json")).await?;
    let refreshed: Value = serde_json::from_str(&refreshed)?;
    let compared_at = text(&refreshed, COMPARED_AT);
    ensure!(compared_at >= unwritten, "a refresh has returned the comparison of {compared_at}");

    // The Application is synced already, so the comparison after each of these syncs changes only the time.
    place.run(&format!("app sync {EDGE}/{name} --timeout 100")).await?;
    place.run(&format!("app sync {EDGE}/{name} --async")).await?;
    place.run(&format!("app wait {EDGE}/{name} --timeout 100")).await.map(drop)
}
