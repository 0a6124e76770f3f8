//! Counts the principal's requests to an API server that lacks Argo CD's CRDs.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use tiphys_test::installation::{Principal, figure};
use tiphys_test::program;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Runs a principal for a minute on an API server without Argo CD's CRDs, and then counts its failed requests
/// for 30 seconds.
#[derive(Args)]
pub(crate) struct Options {
    /// Kubeconfig file whose context cluster-0 has no CRDs, such as that of `hack/kube.sh up`
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: String,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, count)
}

async fn count(options: Options) -> anyhow::Result<()> {
    let line = [
        &format!("--kubeconfig={}", options.kubeconfig),
        "--kubecontext=cluster-0",
        "--namespace=default",
        "--allowed-namespaces=*",
        "--auth=header:x-agent:^(.+)$",
        "--listen-host=127.0.0.1",
        "--listen-port=0",
        "--insecure-plaintext=true",
        "--insecure-jwt-generate=true",
        "--enable-resource-proxy=false",
        "--redis-server-address=none",
    ];
    let stop = CancellationToken::new();
    let principal = Principal::start(Principal::configure(&line, &stop).await?, stop).await?;

    let not_found = || figure(&principal.figures, "rest_client_requests_total", &[("code", "404")]);
    sleep(Duration::from_secs(60)).await;
    let before = not_found();
    ensure!(before > 0.0, "the context cluster-0 has Argo CD's CRDs; choose a cluster without them");
    sleep(Duration::from_secs(30)).await;
    println!("{} requests for missing CRDs in 30 s", not_found() - before);
    principal.task.stop().await
}
