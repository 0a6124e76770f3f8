//! Detects a principal that hangs, and a connection that a NAT or load balancer has dropped silently. Both look open, so only a call
//! without an answer shows them.
//!
//! These pings are gRPC calls. Of HTTP/2 pings, an argocd-agent principal tolerates only one in five minutes by default.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tiphys_model::timing::AGENT_PING_TIMEOUT;
use tiphys_net::transport::Channel;
use tiphys_proto::event_stream::PingRequest;
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_proto::version::VersionRequest;
use tiphys_proto::version::version_client::VersionClient;
use tokio::time::{Instant, sleep, timeout};

/// A function that makes one call on an open connection. Its future completes when the call ends in any way, also with an error,
/// so only a call that never ends shows a problem. It has no timeout of its own.
pub type Ping = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The implementation that the principal runs, which decides the call that serves as a ping.
#[derive(Clone, Copy)]
pub(super) enum PrincipalKind {
    Tiphys,
    ArgoCdAgent,
}

/// Returns a [`Ping`] for `channel`. It sets `awaits_answer` during each call, and leaves it set if the call is given up.
pub(super) fn pings(channel: &Channel, principal: PrincipalKind, awaits_answer: Arc<AtomicBool>) -> Ping {
    let channel = channel.clone();
    Arc::new(move || {
        let channel = channel.clone();
        let awaits_answer = Arc::clone(&awaits_answer);
        Box::pin(async move {
            awaits_answer.store(true, Ordering::Relaxed);
            // These calls need no token, which would expire long before the stream ends. Their result does not matter: a refusal
            // is an answer, too, and if the connection breaks, its streams end anyway.
            match principal {
                PrincipalKind::Tiphys => {
                    let _ = EventStreamClient::new(channel).ping(PingRequest {}).await;
                }
                PrincipalKind::ArgoCdAgent => {
                    let _ = VersionClient::new(channel).version(VersionRequest {}).await;
                }
            }
            awaits_answer.store(false, Ordering::Relaxed);
        })
    })
}

/// Pings the principal at each `interval` until a ping times out. Then returns true if any earlier ping was answered. Without a
/// `ping`, it never returns.
///
/// The first ping has the timeout `time_limit`. On a slow link a ping waits behind the data in the buffers, so each further one may
/// take twice as long as the last one did, and at least [`AGENT_PING_TIMEOUT`].
pub(crate) async fn wait_for_silence(
    ping: Option<Ping>,
    interval: Duration,
    mut time_limit: Duration,
) -> bool {
    let Some(ping) = ping else { return std::future::pending().await };
    let mut has_answered = false;
    loop {
        sleep(interval).await;
        let began = Instant::now();
        if timeout(time_limit, ping()).await.is_err() {
            return has_answered;
        }
        has_answered = true;
        time_limit = AGENT_PING_TIMEOUT.max(2 * began.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(3);

    /// Seconds until a principal counts as silent that answers after these seconds, and then never.
    async fn silent_after(answers: &'static [u64]) -> (u64, bool) {
        let answers = Mutex::new(answers.iter().copied());
        let ping: Ping =
            Arc::new(move || Box::pin(sleep(Duration::from_secs(answers.lock().next().unwrap_or(1000)))));
        let began = Instant::now();
        let has_answered = wait_for_silence(Some(ping), INTERVAL, AGENT_PING_TIMEOUT).await;
        (began.elapsed().as_secs(), has_answered)
    }

    #[tokio::test(start_paused = true)]
    async fn silent_principal_is_detected() {
        assert_eq!(silent_after(&[]).await, (3 + 7, false));
        assert_eq!(silent_after(&[1, 1]).await, (2 * (3 + 1) + 3 + 7, true));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_answer_gives_next_call_more_time() {
        assert_eq!(silent_after(&[6, 11, 1]).await, (3 * 3 + 6 + 11 + 1 + 3 + 7, true));
    }
}
