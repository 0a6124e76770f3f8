//! Repeats a request that the API server was too busy to accept, as kubectl does.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use tiphys_net::body::BoxError;
use tokio::time::{Sleep, sleep};
use tower::retry::Policy;

/// A retry policy that repeats a request after a 429 or 503 with `Retry-After`, as long as the delays add up to at most 40
/// seconds. kube's own policy would also repeat it after a 504, although such a request may have been carried out.
#[derive(Clone, Debug)]
pub(super) struct WhileBusy {
    /// How much longer this request may wait in all. Each delay is subtracted from it.
    time_limit: Duration,
}

impl Default for WhileBusy {
    fn default() -> Self {
        // API Priority and Fairness asks for delays of up to 32 s.
        Self { time_limit: Duration::from_secs(40) }
    }
}

impl<B> Policy<Request<Body>, Response<B>, BoxError> for WhileBusy {
    type Future = Sleep;

    fn retry(&mut self, _: &mut Request<Body>, result: &mut Result<Response<B>, BoxError>) -> Option<Sleep> {
        let busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE];
        let response = result.as_ref().ok().filter(|response| busy.contains(&response.status()))?;
        let seconds: u64 = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
        let delay = Duration::from_secs(seconds.max(1));
        self.time_limit = self.time_limit.checked_sub(delay)?;
        Some(sleep(delay))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        Policy::<_, Response<B>, _>::clone_request(&mut RetryPolicy::default(), request)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tower::ServiceExt as _;
    use tower::retry::Retry;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_request_without_room_is_repeated_and_not_for_ever() {
        for (code, pause, expected) in
            [(429, "1", 41), (429, "0", 41), (429, "32", 2), (503, "15", 3), (429, "", 1), (504, "1", 1)]
        {
            let tries = AtomicUsize::new(0);
            let server = tower::service_fn(async |request: Request<Body>| {
                tries.fetch_add(1, Ordering::Relaxed);
                assert_eq!(request.into_body().collect_bytes().await?, "body");
                Ok::<_, BoxError>(Response::builder().status(code).header(RETRY_AFTER, pause).body(())?)
            });
            let request = Request::new(Body::from(b"body".to_vec()));
            let response = Retry::new(WhileBusy::default(), server).oneshot(request).await.unwrap();
            assert_eq!((response.status().as_u16(), tries.into_inner()), (code, expected), "{code} {pause}");
        }
    }
}
