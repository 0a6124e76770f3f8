//! Measures the stream through NATS.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use tiphys_test::load::brokers::nats::{Plan, run};
use tiphys_test::program;

/// Compares changes through a nats-server with direct ones, kills the broker under load, and lets many agents return at once.
///
/// Run it with hack/brokers.sh. Fails if a change is lost, or if the broker reports a slow consumer.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of real agents for each of the two ways
    #[arg(long, default_value_t = 10)]
    agents: usize,
    /// Changes to Applications per second, for each way
    #[arg(long, default_value_t = 100.0)]
    rate: f64,
    /// Duration of the comparison
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of simulated agents that return at once
    #[arg(long, default_value_t = 1000)]
    returning: usize,
    /// Seed of the users' random choices; a new one each time if not given
    #[arg(long)]
    seed: Option<u64>,
    /// The program; by default next to this one
    #[arg(long, value_name = "FILE")]
    tiphys: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, async |Options { agents, rate, seconds, returning, seed, tiphys, json }| {
        let (tiphys, duration, seed) =
            (program::built(tiphys)?, Duration::from_secs(seconds), program::seed(seed));
        let report = run(&Plan { tiphys, agents, rate, duration, returning, seed }).await?;
        program::print(&report, json)?;
        ensure!(report.is_good(), "changes were lost, or the broker has cut off a client");
        Ok(())
    })
}
