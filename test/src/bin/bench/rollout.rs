//! Measures a gated rollout over many agents.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use tiphys_test::installation::Servers;
use tiphys_test::load::rollout::run;
use tiphys_test::program;

/// Takes one commit through ten waves and undoes it. Reports the times, the writes and the memory.
///
/// Starts the principal as a process, and simulated agents.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of agents
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Use the kube-apiserver of hack/kube.sh instead of an embedded one
    #[arg(long)]
    real: bool,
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
    let servers = Servers::chosen(options.real)?;
    program::print(&run(servers, &program::built(options.tiphys)?, options.agents).await?, options.json)
}
