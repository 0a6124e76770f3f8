//! Measures the cost of traces.

use std::process::ExitCode;

use clap::Args;
use tiphys_test::installation::Servers;
use tiphys_test::load::traces::{Plan, flow, run};
use tiphys_test::program;

/// Sends Applications through a principal and an agent as fast as possible: without tracing, with a sampler that
/// selects no traces, and with every change traced and sent to a collector.
///
/// Each setting is compared with a process without tracing that runs at the same time. Each process has its own
/// processor and API servers; then the two swap processors. The collector is part of this program, on loopback, and
/// decodes all spans.
#[derive(Args)]
pub(crate) struct Options {
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of comparisons of each setting
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// Use real kube-apiservers from hack/kube.sh, two for each process, instead of embedded ones
    #[arg(long)]
    real: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Run as one of the measured processes, for this number of seconds
    #[arg(long, hide = true)]
    flow: Option<u64>,
    /// Address of the collector for this process
    #[arg(long, hide = true, requires = "flow")]
    collector: Option<String>,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    if let Some(seconds) = options.flow {
        let servers = Servers::chosen(options.real)?;
        println!("{}", serde_json::to_string(&flow(seconds, servers, options.collector.as_deref()).await?)?);
        return Ok(());
    }
    let report = run(&Plan { seconds: options.seconds, rounds: options.rounds, real: options.real }).await?;
    program::print(&report, options.json)
}
