//! Measures how fast agents change to another principal.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use tiphys_test::load::failover::run;
use tiphys_test::program;

/// Kills one of several principals, and reports how long its agents need to be connected to another one.
///
/// Starts the principals as processes, and simulated agents.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of agents
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Number of principals
    #[arg(long, default_value_t = 3)]
    principals: usize,
    /// Changes to Applications per second meanwhile; 0 for none
    #[arg(long, default_value_t = 100)]
    rate: u32,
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
    let tiphys = program::built(options.tiphys)?;
    program::print(&run(&tiphys, options.agents, options.principals, options.rate).await?, options.json)
}
