//! Measures what clusters without Git access cost the principal.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tiphys_test::load::manifests::{Plan, monorepo, run};
use tiphys_test::program;

/// Polls for the unchanged manifests of all Applications, and reports the principal's CPU time and memory.
///
/// Starts the principal as a process, and simulated agents and a simulated repo-server.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of agents
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Number of Applications of each
    #[arg(long, default_value_t = 10)]
    applications: usize,
    /// Seconds between two polls of an Application; Argo CD's default is 120 to 180
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Polls of each Application that are measured
    #[arg(long, default_value_t = 2)]
    polls: u32,
    /// Count the renderings after a commit to the directory of one Application, in place of polling
    #[arg(long)]
    commit: bool,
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
    let Options { agents, applications, interval, polls, commit, tiphys, json } = options;
    let plan = Plan { agents, applications, interval: Duration::from_secs(interval), polls };
    let tiphys = program::built(tiphys)?;
    if commit {
        return program::print(&monorepo::run(&tiphys, plan).await?, json);
    }
    program::print(&run(&tiphys, plan).await?, json)
}
