//! Measures what Applications with ordinary statuses cost.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use tiphys_model::Mode;
use tiphys_test::installation::Servers;
use tiphys_test::load::pace::Pace;
use tiphys_test::load::statuses::{Plan, run};
use tiphys_test::program;

/// Starts a principal and an agent, gives them Applications whose statuses list 30 resources, updates the statuses, and
/// restarts both. Reports their memory and CPU time, and how many statuses the agent delivers per second. Fails if one needs
/// more memory than its chart allows, or too much for each Application.
#[derive(Args)]
pub(crate) struct Options {
    /// The program tiphys; by default the one beside this program
    #[arg(long)]
    tiphys: Option<PathBuf>,
    /// Use the two new clusters that hack/kube.sh names in KUBECONFIG, instead of embedded API servers
    #[arg(long)]
    real: bool,
    /// Run the agent in autonomous mode
    #[arg(long)]
    autonomous: bool,
    /// Number of Applications
    #[arg(long, default_value_t = 3500)]
    applications: usize,
    /// Number of resources that each status lists
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u8).range(1..=30))]
    resources: u8,
    /// Number of status updates whose CPU time is measured, and of those in the backlog
    #[arg(long, default_value_t = 1000)]
    updates: usize,
    /// Status updates per second
    #[arg(long, default_value_t = 30.0)]
    rate: f64,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let plan = Plan {
        tiphys: program::built(options.tiphys)?,
        mode: if options.autonomous { Mode::Autonomous } else { Mode::Managed },
        applications: options.applications,
        resources: options.resources.into(),
        updates: options.updates,
        pace: Pace::new(Some(options.rate), 1)?,
    };
    let servers = Servers::chosen(options.real)?;
    program::print(&run(&plan, servers).await?, options.json)
}
