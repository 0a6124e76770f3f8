//! Keeps a tunnel to the principal open during a session.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use tiphys_shared::model::Mode;
use tiphys_shared::process::backoff::Backoff;
use tiphys_shared::session::features::{Feature, Features};
use tiphys_shared::transport::tunnel;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Proxy;
use crate::connection::ping::{TIMEOUT, wait_for_silence};
use crate::connection::{Link, PAUSES, Tunnel};

/// A balancer may have led the tunnel to another principal than the session, and that one may hang.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Opens a tunnel if the principal supports it, and reopens it when it breaks. Dropping the future closes the tunnel
/// with all its requests.
pub(crate) async fn keep_tunnel_open(
    link: &impl Link,
    mode: Mode,
    proxy: &Arc<Proxy>,
    mut features: watch::Receiver<Option<Features>>,
) -> Infallible {
    let wanted = |features: &Option<Features>| features.as_ref().is_some_and(|set| set.has(Feature::Tunnel));
    if features.wait_for(wanted).await.is_err() {
        return std::future::pending().await;
    }
    let has_several = features.borrow().as_ref().is_some_and(|set| set.has(Feature::Pings));
    let mut backoff = Backoff::random(PAUSES);
    loop {
        let mut worked = Duration::ZERO;
        match link.tunnel(mode).await {
            Ok(Tunnel { io, ping }) => {
                let opened = Instant::now();
                tracing::info!("tunnel opened: the control plane reaches this cluster's api");
                // Upgraded connections run in their own tasks, which end with the tunnel.
                let scope = CancellationToken::new();
                let _guard = scope.clone().drop_guard();
                let proxy = Arc::clone(proxy);
                let service = service_fn(move |request| {
                    let (proxy, scope) = (Arc::clone(&proxy), scope.clone());
                    async move { Ok::<_, Infallible>(proxy.serve(request, scope).await) }
                });
                tokio::select! {
                    biased;
                    served = tunnel::serve(io, 1, service) => match served {
                        Ok(()) => tracing::info!("tunnel ended"),
                        Err(error) => tracing::warn!(%error, "tunnel broke"),
                    },
                    _ = wait_for_silence(ping.filter(|_| has_several), PING_INTERVAL, TIMEOUT) => {
                        tracing::warn!("the tunnel's principal has fallen silent");
                    }
                }
                worked = opened.elapsed();
            }
            Err(error) => tracing::warn!(%error, "cannot open a tunnel to the principal"),
        }
        tokio::time::sleep(backoff.next_delay(worked)).await;
    }
}
