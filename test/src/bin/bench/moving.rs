//! Moves a running fleet from argocd-agent to Tiphys and back.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use tiphys_test::moving::{Order, Plan, run};
use tiphys_test::program;

/// Moves a fleet from argocd-agent to Tiphys and back, one process after the other, and lists the changed fields of all
/// objects.
///
/// Needs three real kube-apiservers, which hack/kube.sh starts, and the program argocd-agent. Fails if an object is
/// deleted or recreated, if an original is written, if a restart writes anything, or if changes do not arrive after a
/// step.
#[derive(Args)]
pub(crate) struct Options {
    /// The program argocd-agent
    #[arg(long, value_name = "FILE")]
    argocd_agent: PathBuf,
    /// The program tiphys
    #[arg(long, value_name = "FILE", default_value = "target/debug/tiphys")]
    tiphys: PathBuf,
    /// Order in which processes are replaced
    #[arg(long, value_enum, default_value = "principal-first")]
    order: Order,
    /// Start principal and managed agent with --destination-based-mapping
    #[arg(long)]
    by_destination: bool,
    /// Kubeconfig file with the contexts cluster-0 to cluster-2
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: PathBuf,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, async |options: Options| {
        let absolute =
            |path: &PathBuf| path.canonicalize().with_context(|| format!("there is no {}", path.display()));
        let folder = tempfile::Builder::new().prefix("tiphys-moving-").tempdir()?;
        let plan = Plan {
            kubeconfig: absolute(&options.kubeconfig)?,
            argocd_agent: absolute(&options.argocd_agent)?,
            tiphys: absolute(&options.tiphys)?,
            order: options.order,
            by_destination: options.by_destination,
            folder: folder.path().to_owned(),
        };
        let outcome = run(&plan).await;
        if outcome.is_err() {
            println!("logs are in {}", folder.keep().display());
        }
        outcome
    })
}
