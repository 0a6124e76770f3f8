//! Measures the edge catalog.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use tiphys_test::installation::Servers;
use tiphys_test::load::catalog::{Plan, run};
use tiphys_test::program;

/// Starts a catalog, and measures its answers, beside a Consul agent if one is given. Then fills it, and reports its memory.
#[derive(Args)]
pub(crate) struct Options {
    /// The program tiphys; by default the one beside this program
    #[arg(long)]
    tiphys: Option<PathBuf>,
    /// The program consul, which then runs on loopback as a server and an agent
    #[arg(long)]
    consul: Option<PathBuf>,
    /// Use the new cluster that hack/kube.sh names in KUBECONFIG, instead of an embedded API server
    #[arg(long)]
    real: bool,
    /// Number of entries: a third each of endpoints, registered services and keys
    #[arg(long, default_value_t = 10_000)]
    entries: usize,
    /// Number of blocked queries
    #[arg(long, default_value_t = 1000)]
    blocked: usize,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, async |Options { tiphys, consul, real, entries, blocked, json }| {
        let plan = Plan { tiphys: program::built(tiphys)?, consul, entries, blocked };
        program::print(&run(&plan, Servers::chosen(real)?).await?, json)
    })
}
