//! Requests that the API server was too busy to accept. Commands repeat them, as kubectl does, and long-running processes
//! learn how long they should wait.

use std::time::Duration;

use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{Request, Response, StatusCode};
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use serde_json::json;
use tiphys_core::body::{self, BoxError};
use tokio::time::{Sleep, sleep};
use tower::ServiceExt as _;
use tower::retry::Policy;
use tower::util::BoxCloneSyncService;

use super::api_server::ApiServer;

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
        let delay = Duration::from_secs(retry_after_seconds(response)?.max(1).into());
        self.time_limit = self.time_limit.checked_sub(delay)?;
        Some(sleep(delay))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        Policy::<_, Response<B>, _>::clone_request(&mut RetryPolicy::default(), request)
    }
}

fn retry_after_seconds<B>(response: &Response<B>) -> Option<u32> {
    response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()
}

/// Returns a service whose answers with the code 429 have the delay of `Retry-After` in a `Status`. API Priority and Fairness
/// answers in plain text, and kube's errors have no headers.
pub(super) fn with_delay_in_status(server: ApiServer) -> ApiServer {
    ApiServer { service: BoxCloneSyncService::new(server.service.map_response(move_delay_to_status)) }
}

fn move_delay_to_status(response: Response<body::Body>) -> Response<body::Body> {
    let content_type = response.headers().get(CONTENT_TYPE);
    let has_status = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"));
    if response.status() != StatusCode::TOO_MANY_REQUESTS || has_status {
        return response;
    }
    let Some(seconds) = retry_after_seconds(&response) else { return response };
    let status = json!({
        "status": "Failure",
        "code": StatusCode::TOO_MANY_REQUESTS.as_u16(),
        "reason": "TooManyRequests",
        "message": "the API server has too many requests",
        "details": {"retryAfterSeconds": seconds},
    });
    response.map(|_| body::full(status.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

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

    #[tokio::test]
    async fn retry_after_of_plain_429_is_moved_to_a_status() {
        for (code, content_type, expected) in
            [(429, "text/plain", Some(8)), (429, "application/json", None), (503, "text/plain", None)]
        {
            let response =
                Response::builder().status(code).header(CONTENT_TYPE, content_type).header(RETRY_AFTER, "8");
            let response = move_delay_to_status(response.body(body::full("{}")).unwrap());
            let text = body::read_limited(response.into_body(), 1024).await.unwrap();
            let status: kube::core::Status = serde_json::from_slice(&text).unwrap();
            let seconds = status.details.map(|details| details.retry_after_seconds);
            assert_eq!(seconds, expected, "{code} {content_type}");
        }
    }
}
