//! Revokes certificates under load.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use tiphys_test::program;
use tiphys_test::rotation::{RevocationPlan, revoke};

/// Starts a principal and agents, and puts the certificates of some agents on the blocklist, one at a time, while users
/// change Applications. In the end, all agents are admitted again.
///
/// Measures the time from the acknowledged write of the blocklist until the agent's stream ends. Fails if this takes
/// longer than a second, if a revoked agent reconnects, if another agent is disconnected, or if a change is lost.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of agents, each with its own cluster
    #[arg(long, default_value_t = 100)]
    agents: usize,
    /// Number of agents that are revoked
    #[arg(long, default_value_t = 50)]
    revoked: usize,
    /// Milliseconds before each revocation
    #[arg(long, default_value_t = 200)]
    pause: u64,
    /// Changes per second, over all agents
    #[arg(long, default_value_t = 100.0)]
    rate: f64,
    /// Seed of the users' random choices; a new one each time if not given
    #[arg(long)]
    seed: Option<u64>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let plan = RevocationPlan {
        agents: options.agents,
        revoked: options.revoked,
        pause: Duration::from_millis(options.pause),
        rate: options.rate,
        seed: program::seed(options.seed),
    };
    let report = revoke(&plan).await?;
    program::print(&report, options.json)?;
    ensure!(
        report.all_well(),
        "a stream ended late, or somebody came back or was cut off, or a change was lost"
    );
    Ok(())
}
