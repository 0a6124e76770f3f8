//! Measures how long agents are cut off when principals are replaced or freeze.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use tiphys_test::load::principals::{Plan, run};
use tiphys_test::program;

/// Replaces several principals one after the other while users change Applications, then freezes one, and reports how
/// long agents and changes had to wait.
///
/// Starts the principals as processes, and the agents with their clusters in this process.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of agents
    #[arg(long, default_value_t = 100)]
    agents: usize,
    /// Number of principals
    #[arg(long, default_value_t = 3)]
    principals: usize,
    /// Changes to Applications per second, over all agents
    #[arg(long, default_value_t = 100.0)]
    rate: f64,
    /// Seed of the users' random choices; a new one each time if not given
    #[arg(long)]
    seed: Option<u64>,
    /// Connect the agents over WebSocket
    #[arg(long)]
    websocket: bool,
    /// The program; by default next to this one
    #[arg(long, value_name = "FILE")]
    tiphys: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let Options { agents, principals, rate, seed, websocket, tiphys, json } = options;
    let plan = Plan {
        tiphys: program::built(tiphys)?,
        agents,
        principals,
        rate,
        seed: program::seed(seed),
        websocket,
    };
    let report = run(&plan).await?;
    program::print(&report, json)?;
    ensure!(report.update.changes.lost.is_empty(), "changes were lost");
    Ok(())
}
