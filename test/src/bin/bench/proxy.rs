//! Compares the resource proxy with direct access to the same API server.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tiphys_core::process::options::duration;
use tiphys_test::load::proxy::{Plan, Role, idle, run, side};
use tiphys_test::program;
use tokio::runtime::Builder;

/// Measures latency, throughput, a large list and many watches, directly and through a principal and an agent.
///
/// The principal and the agent run in separate processes, to measure the memory of each. Test objects are created in
/// separate namespaces, which are deleted in the end.
#[derive(Args)]
pub(crate) struct Options {
    /// Kubeconfig file with both contexts
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: PathBuf,
    /// Context of the control plane, which must have Argo CD's CRDs
    #[arg(long, default_value = "cluster-0")]
    control: String,
    /// Context of the cluster behind the agent, which must have Argo CD's CRDs
    #[arg(long, default_value = "cluster-1")]
    cluster: String,
    /// Number of small GET requests each way, one after the other
    #[arg(long, default_value_t = 2000)]
    gets: usize,
    /// Number of clients for the throughput
    #[arg(long, default_value_t = 32)]
    clients: usize,
    /// Seconds for each measurement of the throughput; there are three each way
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Size of the large list in megabytes
    #[arg(long, default_value_t = 50)]
    list: usize,
    /// Size of each object in the list, in bytes
    #[arg(long, default_value_t = 5000)]
    object: usize,
    /// Number of concurrent watches
    #[arg(long, default_value_t = 1000)]
    watches: usize,
    /// Do not measure: keep an exec, a watch and a followed log idle for this time, and then use them again; the
    /// clusters must be able to run pods
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    idle: Option<Duration>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Role of this process, set by the process that measures
    #[arg(long, hide = true)]
    role: Option<Role>,
    /// Folder with the certificates and keys that the measuring process has written
    #[arg(long, hide = true)]
    folder: Option<PathBuf>,
    /// Port of the principal
    #[arg(long, hide = true, default_value_t = 0)]
    port: u16,
}

pub(crate) fn main(options: Options) -> ExitCode {
    // The same runtimes as in `tiphys agent` and `tiphys principal`.
    let runtime = |options: &Options| match options.role {
        Some(Role::Agent) => Builder::new_current_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(2).enable_all().build(),
    };
    program::run_in(options, runtime, act)
}

async fn act(options: Options) -> anyhow::Result<()> {
    if let (Some(role), Some(folder)) = (options.role, options.folder) {
        return side(role, &options.kubeconfig, &options.control, &options.cluster, &folder, options.port)
            .await;
    }
    let plan = Plan {
        kubeconfig: options.kubeconfig,
        control: options.control,
        cluster: options.cluster,
        gets: options.gets,
        clients: options.clients,
        duration: Duration::from_secs(options.seconds),
        list_mb: options.list,
        object: options.object,
        watches: options.watches,
    };
    if let Some(length) = options.idle {
        idle(&plan, length).await?;
        println!("idle for {length:?}, and of use again: an exec, a watch, a followed log");
        return Ok(());
    }
    let report = run(&plan).await?;
    program::print(&report, options.json)
}
