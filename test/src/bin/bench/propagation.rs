//! Measures how long Applications take from one API server to another.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tiphys_test::cluster::Cluster;
use tiphys_test::load::pace::Pace;
use tiphys_test::load::propagation::{Plan, run, sweep};
use tiphys_test::program;

/// Measures how long a change takes from one API server to another, and how long a direct write takes there.
///
/// Creates Applications in --from-namespace of --from and watches them arrive in --to-namespace of --to. Then creates
/// the same Applications directly in --direct-namespace of --to, at the same rate, for comparison. All created objects
/// have the label tiphys.io/load-run and are deleted in the end, also after Ctrl-C.
#[derive(Args)]
pub(crate) struct Options {
    /// Kubeconfig file with both contexts
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// Context of the control plane
    #[arg(long)]
    from: String,
    /// Namespace at the control plane: the agent's name
    #[arg(long)]
    from_namespace: String,
    /// Context of the workload cluster
    #[arg(long)]
    to: String,
    /// Namespace at the workload cluster in which the Applications arrive
    #[arg(long, default_value = "argocd")]
    to_namespace: String,
    /// Namespace at the workload cluster for direct writes; no agent may watch it
    #[arg(long, default_value = "default")]
    direct_namespace: String,
    /// Number of Applications
    #[arg(long, short = 'n', default_value_t = 100)]
    count: usize,
    /// Number of Applications per second; as fast as possible if not given
    #[arg(long)]
    rate: Option<f64>,
    /// Number of writes at the same time, without --rate
    #[arg(long, default_value_t = 8)]
    concurrency: usize,
    /// Number of Applications to write before measuring
    #[arg(long, default_value_t = 10)]
    warm_up: usize,
    /// Seconds to wait for the last Application, and for the deletions
    #[arg(long, default_value_t = 120)]
    timeout: u64,
    /// Project of the Applications
    #[arg(long, default_value = "default")]
    project: String,
    /// Name of the Applications' destination; the agent's name if not given
    #[arg(long)]
    destination: Option<String>,
    /// Also allow API servers on other machines
    #[arg(long)]
    allow_remote: bool,
    /// Only delete the objects that earlier runs have left behind
    #[arg(long)]
    sweep: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let kubeconfig = options.kubeconfig.as_deref();
    let plan = Plan {
        from: Cluster::connect(kubeconfig, Some(&options.from), options.allow_remote).await?,
        to: Cluster::connect(kubeconfig, Some(&options.to), options.allow_remote).await?,
        destination: options.destination.unwrap_or_else(|| options.from_namespace.clone()),
        from_namespace: options.from_namespace,
        to_namespace: options.to_namespace,
        direct_namespace: options.direct_namespace,
        count: options.count,
        pace: Pace::new(options.rate, options.concurrency)?,
        warm_up: options.warm_up,
        timeout: Duration::from_secs(options.timeout),
        run: format!("{:x}-{:x}", std::process::id(), started()?),
        project: options.project,
    };
    if options.sweep {
        println!("deleted {} applications of earlier runs", sweep(&plan).await?);
        return Ok(());
    }
    let interrupted = async {
        program::interrupted().await;
        eprintln!("interrupted: deleting what was written");
    };
    let report = run(&plan, interrupted).await?;
    program::print(&report, options.json)
}

/// Distinguishes runs, and is short enough for names.
fn started() -> anyhow::Result<u64> {
    let now =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).context("clock before 1970")?;
    Ok(now.as_secs() & 0xff_ffff)
}
