//! Checks and measures remote commands.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Args, Subcommand};
use tiphys_test::load::runs::{faults, figures, fleet, keeper};
use tiphys_test::program;

/// Starts two principals, agents and runners, and runs commands through them.
#[derive(Args)]
pub(crate) struct Options {
    /// The program tiphys; by default the one beside this program
    #[arg(long, global = true)]
    tiphys: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    part: Part,
}

#[derive(Subcommand)]
enum Part {
    /// Kill processes and cut links; fail if a command starts twice, or an outcome or a byte of output is wrong
    Faults {
        #[arg(long, default_value_t = 1000)]
        runs: usize,
        /// Downloads of 15 MB while the link breaks every two seconds
        #[arg(long, default_value_t = 100)]
        downloads: usize,
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Compare with kubectl exec; run it in hack/kube.sh up --clusters 3 --nodes target/images
    Figures {
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=2000))]
        megabytes: u64,
    },
    /// One run on many agents
    Fleet {
        #[arg(long, default_value_t = 200)]
        agents: usize,
        /// Agents that come back after the others have ended
        #[arg(long, default_value_t = 12)]
        away: usize,
    },
    /// Time and memory of tiphys-keeper
    Keeper,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, measure)
}

async fn measure(Options { tiphys, json, part }: Options) -> anyhow::Result<()> {
    let tiphys = program::built(tiphys)?;
    match part {
        Part::Faults { runs, downloads, seed } => {
            let report = faults::run(&tiphys, runs, downloads, program::seed(seed)).await?;
            program::print(&report, json)?;
            ensure!(report.is_right(), "a promise is broken");
            Ok(())
        }
        Part::Figures { megabytes } => program::print(&figures::run(&tiphys, megabytes).await?, json),
        Part::Fleet { agents, away } => program::print(&fleet::run(&tiphys, agents, away).await?, json),
        Part::Keeper => program::print(&keeper::run(&tiphys).await?, json),
    }
}
