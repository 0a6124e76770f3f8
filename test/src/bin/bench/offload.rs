//! Measures how much load the clusters' catalogs keep from the control plane.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tiphys_test::installation::Servers;
use tiphys_test::load::catalog::offload::{Plan, run};
use tiphys_test::program;

/// Sends the same queries to each cluster's catalog and to one at the control plane, and compares the load on the control plane.
#[derive(Args)]
pub(crate) struct Options {
    /// The program tiphys; by default the one beside this program
    #[arg(long)]
    tiphys: Option<PathBuf>,
    /// Use the new cluster that hack/kube.sh names in KUBECONFIG as the control plane, instead of an embedded API server
    #[arg(long)]
    real: bool,
    /// Number of clusters
    #[arg(long, default_value_t = 10)]
    clusters: usize,
    /// Number of services on each cluster
    #[arg(long, default_value_t = 100)]
    services: usize,
    /// Queries per second, over all clusters
    #[arg(long, default_value_t = 10_000)]
    rate: u32,
    /// Seconds between two changes of an instance, over all clusters
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    change_interval: u64,
    /// Duration of each measurement
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let plan = Plan {
        tiphys: program::built(options.tiphys)?,
        clusters: options.clusters,
        services: options.services,
        rate: options.rate,
        change_interval: Duration::from_secs(options.change_interval),
        duration: Duration::from_secs(options.seconds),
    };
    let report = Box::pin(run(&plan, Servers::chosen(options.real)?)).await?;
    program::print(&report, options.json)
}
