//! Measures pauses of the fleet.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tiphys_test::installation::Servers;
use tiphys_test::load::pauses::{Plan, run};
use tiphys_test::program;

/// Pauses and resumes a fleet of simulated agents, at rest and during bursts of changes, and then one of real agents.
///
/// Compares the time until the last agent has confirmed a pause with one create at the same API server, and resuming
/// with the same changes without a pause. Also counts requests, messages and outbox entries during a pause.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of simulated agents
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Number of real agents that receive the held changes, each with its own cluster
    #[arg(long, default_value_t = 2)]
    clusters: usize,
    /// Number of pauses at rest, during a burst, and with held changes
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Number of changes in a burst
    #[arg(long, default_value_t = 10_000)]
    changes: usize,
    /// Number of Applications that change before the fleet resumes
    #[arg(long, default_value_t = 1000)]
    applications: usize,
    /// Seconds for which requests and messages are counted while nothing changes
    #[arg(long, default_value_t = 40)]
    idle: u64,
    /// Use real kube-apiservers from hack/kube.sh, one for the control plane and one for each cluster
    #[arg(long)]
    real: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let servers = if options.real {
        Servers::real(std::env::var_os("KUBECONFIG").context("there is no KUBECONFIG")?.into())
    } else {
        Servers::Embedded
    };
    let plan = Plan {
        agents: options.agents,
        clusters: options.clusters,
        rounds: options.rounds,
        changes: options.changes,
        applications: options.applications,
        idle: Duration::from_secs(options.idle),
    };
    program::print(&run(&plan, servers).await?, options.json)
}
