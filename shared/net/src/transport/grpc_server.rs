//! Serves gRPC over HTTP/2 to thousands of mostly idle connections.

use std::pin::Pin;
use std::time::{Duration, Instant};

use axum::Extension;
use hyper::rt::{Sleep, Timer};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tiphys_core::process::tasks::Tasks;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::Layer as _;

use super::tunnel::{LINK_FRAME, LINK_WINDOW};
use super::{Connection, Incoming};

/// The timing of the pings that detect that the other side of a connection has vanished.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// The time between two pings.
    pub interval: Duration,
    /// How long the other side may take to answer a ping before the connection is closed.
    pub timeout: Duration,
}

/// The timing of the pings that the principal sends to agents, on the connections of `serve_grpc` and on WebSocket calls.
pub const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(30), timeout: Duration::from_secs(20) };

/// The limit of concurrent calls on a connection of `serve_grpc_briefly`, whose peer has no client certificate yet. The
/// connections of `serve_grpc` do not have this limit.
const MAX_UNAUTHENTICATED_CALLS: u32 = 4;

/// Serves gRPC on the incoming connections until `stop`, and then waits for the open calls to end. Each request has its
/// [`super::Peer`] as an extension.
pub async fn serve_grpc(mut incoming: Incoming, routes: Routes, stop: &CancellationToken) {
    let routes = routes.prepare();
    let mut server = http2::Builder::new(TokioExecutor::new());
    server
        .timer(BatchTimer { start: Instant::now() })
        .keep_alive_interval(KEEPALIVE.interval)
        .keep_alive_timeout(KEEPALIVE.timeout)
        // The date would be the largest part of the answer to each ping of an agent.
        .auto_date_header(false)
        .initial_stream_window_size(LINK_WINDOW)
        .initial_connection_window_size(LINK_WINDOW)
        .max_frame_size(LINK_FRAME);
    let connections = Tasks::default();
    while let Some(connection) = stop.run_until_cancelled(incoming.next()).await {
        connections.spawn(serve_connection(connection, &server, routes.clone(), stop.clone()));
    }
    // Closes the port before the connections have ended.
    drop(incoming);
    connections.finish().await;
}

/// Serves gRPC on one connection of a peer that is not authenticated, with tight limits. The peer may make only a few calls
/// at once. New calls are refused after `age` or `stop`, and the connection is closed after twice `age`.
pub async fn serve_grpc_briefly(
    connection: Connection,
    routes: Routes,
    age: Duration,
    stop: CancellationToken,
) {
    let mut server = http2::Builder::new(TokioExecutor::new());
    server.max_concurrent_streams(MAX_UNAUTHENTICATED_CALLS);
    let refuse_new_calls = stop.child_token();
    let served = serve_connection(connection, &server, routes, refuse_new_calls.clone());
    let expired = async {
        tokio::time::sleep(age).await;
        refuse_new_calls.cancel();
        tokio::time::sleep(age).await;
    };
    tokio::select! {
        biased;
        () = served => {}
        () = expired => {}
    }
}

/// Returns a future that serves one HTTP/2 connection until it ends. After `stop`, the connection takes no new calls, and
/// ends when its running calls have ended.
fn serve_connection(
    connection: Connection,
    server: &http2::Builder<TokioExecutor>,
    routes: Routes,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let service = Extension(connection.peer().clone()).layer(routes);
    // The box saves memory. Without it, the task would reserve room for the connection twice: as an argument and as a variable.
    let mut served =
        Box::pin(server.serve_connection(TokioIo::new(connection), TowerToHyperService::new(service)));
    async move {
        let outcome = match stop.run_until_cancelled(served.as_mut()).await {
            Some(outcome) => outcome,
            None => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        if let Err(error) = outcome {
            tracing::debug!(%error, "a connection broke");
        }
    }
}

/// A timer that rounds all deadlines up to whole seconds. The pings of thousands of connections then wake the process once a
/// second, and not hundreds of times.
#[derive(Clone, Debug)]
struct BatchTimer {
    start: Instant,
}

impl BatchTimer {
    fn round_up(&self, deadline: Instant) -> Instant {
        let passed = deadline.saturating_duration_since(self.start);
        let seconds = passed.as_secs() + u64::from(passed.subsec_nanos() > 0);
        self.start + Duration::from_secs(seconds)
    }
}

impl Timer for BatchTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep_until(self.round_up(deadline))
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, new_deadline: Instant) {
        TokioTimer::new().reset(sleep, self.round_up(new_deadline));
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_rounded_up_to_seconds() {
        let start = Instant::now();
        let timer = BatchTimer { start };
        let ends = |millis| (timer.round_up(start + Duration::from_millis(millis)) - start).as_millis();
        assert_eq!([0, 1, 999, 1000, 1001, 30_500].map(ends), [0, 1000, 1000, 1000, 2000, 31_000]);
    }
}
