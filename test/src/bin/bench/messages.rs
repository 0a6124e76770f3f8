//! Measures messages between clusters.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use tiphys_test::load::messages::{Plan, run};
use tiphys_test::program;

/// Measures the latency and the throughput of messages between clusters, and the effects of a flood and of broken links.
///
/// Run it with hack/brokers.sh. Fails if a message is lost or reordered.
#[derive(Args)]
pub(crate) struct Options {
    /// Number of senders for the throughput, each with a receiver of its own
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=50))]
    pairs: u8,
    /// Duration of each measurement
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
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
    program::run(options, async |Options { pairs, seconds, seed, tiphys, json }| {
        let plan = Plan {
            tiphys: program::built(tiphys)?,
            pairs: pairs.into(),
            duration: Duration::from_secs(seconds),
            seed: program::seed(seed),
        };
        let report = Box::pin(run(&plan)).await?;
        program::print(&report, json)?;
        ensure!(report.is_good(), "messages were lost or reordered");
        Ok(())
    })
}
