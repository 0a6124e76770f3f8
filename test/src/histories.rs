//! Carries out the scripts of [`tiphys_histories`] on a [`ProcessFleet`](crate::process_fleet::ProcessFleet), and records their histories.
//!
//! The scripts of a round share a fresh fleet, with its faults and pauses. Each has a team with a repository and Applications
//! of its own. Tiphys is a black box: teams use its commands and its operator API, and Argo CD's.

mod commands;
mod fleet;
mod manifests;
mod observer;
mod pods;
mod recorder;
mod team;

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use futures::future::try_join_all;
use tiphys_histories::history::History;
use tiphys_histories::script::Script;

use self::fleet::Fleet;
use self::recorder::Recorders;
use self::team::Team;

pub struct Scenario {
    /// Where the script has come from, as in [`History::origin`].
    pub origin: String,
    pub script: Script,
}

pub struct Round {
    /// The histories, in the order of the scenarios. After an error they can be incomplete.
    pub histories: Vec<History>,
    /// An error if a step could not be taken, or a process has ended by itself or has panicked.
    pub outcome: anyhow::Result<()>,
}

/// Runs scenarios side by side. The first decides the mapping, the rendering, the faults and the pauses. The logs go to `directory`.
///
/// # Errors
/// If the fleet does not start.
pub async fn run_round(binary: &Path, scenarios: &[Scenario], directory: &Path) -> anyhow::Result<Round> {
    let shared = &scenarios.first().context("a round needs a scenario")?.script;
    let fleet = Fleet::start(binary, directory, &shared.features).await?;
    let recorders = Arc::new(Recorders::new(scenarios));
    let outcome = tokio::select! {
        outcome = play(&fleet, scenarios, shared, &recorders) => outcome,
        Err(error) = observer::observe(&fleet, &recorders) => Err(error),
    };
    let histories = recorders.iter().map(|recorder| recorder.history()).collect();
    // A process that has died is the likelier cause, so its error comes first.
    Ok(Round { histories, outcome: fleet.end().await.and(outcome) })
}

async fn play(
    fleet: &Fleet,
    scenarios: &[Scenario],
    shared: &Script,
    recorders: &Recorders,
) -> anyhow::Result<()> {
    fleet.until_ready().await?;
    let pairs = scenarios.iter().zip(recorders.iter());
    let setups = pairs.map(|(scenario, recorder)| Team::set_up(fleet, &scenario.script, recorder));
    let mut teams = try_join_all(setups).await?;
    observer::list_applications(fleet, recorders).await?;

    println!("  the Applications are healthy, and the steps begin");
    recorders.clock.start();
    tokio::try_join!(fleet.play(shared, recorders), try_join_all(teams.iter_mut().map(Team::play)))?;

    println!("  the steps have ended, and the clusters catch up");
    try_join_all(teams.iter_mut().map(Team::converge)).await.map(drop)
}
