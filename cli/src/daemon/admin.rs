//! Ports for metrics, health checks and profiles, and the last flush of traces.

use std::net::TcpListener;

use axum::Router;
use futures::FutureExt as _;
use prometheus::Registry;
use tiphys_core::process::metrics;
use tiphys_core::process::options::{ListenAddress, Problem, Problems};
use tiphys_net::http::pages::{self, TrustedClients};
use tiphys_net::http::profiles;
use tiphys_net::http::server::HttpServer;
use tiphys_sync::session::spans::Traces;
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, OrFail as _};

/// Returns a new registry with the metrics of the process and of the current tokio runtime.
pub(crate) fn registry() -> Result<Registry, Failure> {
    let registry = metrics::registry().or_fail("cannot register metrics")?;
    metrics::register_runtime_metrics(&registry, Some(tokio::runtime::Handle::current()))
        .or_fail("cannot register metrics")?;
    Ok(registry)
}

/// The listeners for metrics, health checks and profiles, each `None` if its port is turned off. They stay open between calls
/// of [`Self::serve_during`], so that no other process can take their ports.
pub(crate) struct Ports {
    metrics: Option<TcpListener>,
    health: Option<TcpListener>,
    profiles: Option<TcpListener>,
}

impl Ports {
    /// Opens the ports that have an address.
    ///
    /// # Errors
    /// Returns a problem for each port that cannot be opened.
    pub(crate) async fn open(
        metrics: &Option<ListenAddress>,
        health: &Option<ListenAddress>,
        profiles: &Option<ListenAddress>,
    ) -> Result<Self, Problems> {
        let mut problems = Problems::default();
        let ports = Self {
            metrics: problems.ok_or_record(open("--metrics-port", metrics).await).flatten(),
            health: problems.ok_or_record(open("--healthz-port", health).await).flatten(),
            profiles: problems.ok_or_record(open("--pprof-port", profiles).await).flatten(),
        };
        if problems.is_empty() { Ok(ports) } else { Err(problems) }
    }

    pub(crate) fn metrics_port(&self) -> Option<u16> {
        Some(self.metrics.as_ref()?.local_addr().ok()?.port())
    }

    /// Runs `work` to its end, and meanwhile serves the routers `metrics` and `health` and the profiles, each on its port.
    ///
    /// Serving also ends at `stop`. Requests that are under way are still answered, because one of them may have ended `work`.
    /// Routes in `metrics` other than the metrics themselves must check their callers.
    pub(crate) fn serve_during<T>(
        &self,
        work: impl Future<Output = T>,
        metrics: Router,
        health: Router,
        stop: &CancellationToken,
    ) -> impl Future<Output = T> {
        // `work` is boxed at once, because each `async fn` around a future holds it twice, and the stack pages that it passes
        // through stay in memory.
        let work = Box::pin(work);
        let end = stop.child_token();
        async move {
            let (result, ..) = tokio::join!(
                work.inspect(|_| end.cancel()),
                Box::pin(serve(self.metrics.as_ref(), metrics, &end)),
                Box::pin(serve(self.health.as_ref(), pages::protect(health, trusted_clients()), &end)),
                Box::pin(serve(self.profiles.as_ref(), profiles::pages(), &end)),
            );
            result
        }
    }
}

/// Binds `listen`, if it is given. An error names `option`, the flag that sets the address.
async fn open(option: &str, listen: &Option<ListenAddress>) -> Result<Option<TcpListener>, Problem> {
    let Some(listen) = listen else { return Ok(None) };
    let opened = listen.bind().await.and_then(tokio::net::TcpListener::into_std);
    opened.map(Some).map_err(|error| {
        Problem::new(
            format!("cannot listen on {listen}: {error}"),
            format!("stop the process that uses the port, or choose another with {option} (0 turns it off)"),
        )
    })
}

/// Returns which local clients may make changes through the metrics and health ports without a login. In a pod, those are the
/// clients inside that pod. Elsewhere, they must run as root or under the account of this process.
pub(crate) fn trusted_clients() -> TrustedClients {
    match std::env::var_os("KUBERNETES_SERVICE_HOST") {
        Some(_) => TrustedClients::Pod,
        None => TrustedClients::OwnAccount,
    }
}

async fn serve(listener: Option<&TcpListener>, router: Router, stop: &CancellationToken) {
    let Some(listener) = listener else { return };
    match listener.try_clone().and_then(tokio::net::TcpListener::from_std) {
        Ok(listener) => {
            HttpServer::new(listener, None).serve(router, stop).await;
        }
        Err(error) => tracing::error!(%error, "metrics or health checks cannot be served"),
    }
}

/// Sends the traces that are still buffered, when a principal or an agent has ended. It closes no port.
pub(crate) async fn close(traces: Traces) {
    if let Err(error) = tokio::task::spawn_blocking(move || traces.close()).await {
        tracing::warn!(%error, "the last traces could not be sent");
    }
}
