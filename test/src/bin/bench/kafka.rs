//! Measures the feed to Kafka.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use tiphys_test::load::brokers::kafka::{Plan, run};
use tiphys_test::program;

/// Publishes records to two Kafka brokers: steadily, while the partitions' leader is killed, while both are, and without Kafka.
///
/// Run it with hack/brokers.sh. Fails if a record is lost that had room in the principal's buffer.
#[derive(Args)]
pub(crate) struct Options {
    /// Records per second
    #[arg(long, default_value_t = 12_000)]
    rate: usize,
    /// Duration of the steady phase, and of that without Kafka
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// The program; by default next to this one
    #[arg(long, value_name = "FILE")]
    tiphys: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, async |Options { rate, seconds, tiphys, json }| {
        let report =
            run(&Plan { tiphys: program::built(tiphys)?, rate, duration: Duration::from_secs(seconds) })
                .await?;
        program::print(&report, json)?;
        ensure!(!report.has_lost(), "records were lost");
        Ok(())
    })
}
