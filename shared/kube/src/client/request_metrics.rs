//! Metrics of requests to the API server, with the names that client-go uses.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, FutureExt as _};
use http::{Method, Request, Response, Uri};
use tiphys_core::process::metrics::{Error, Register};
use tokio::time::Instant;
use tower::{Layer, Service};

tiphys_core::metrics_table! {
    #[derive(Clone)]
    pub struct RequestMetrics {
        /// Number of requests to the API server, by status; the code is "error" where no answer came
        requests: IntCounterVec = "rest_client_requests_total" ["code", "method", "host"],
        /// Seconds from a request to the API server to the beginning of its answer
        duration: HistogramVec = "rest_client_request_duration_seconds" ["verb", "host"],
    }
}

impl RequestMetrics {
    pub fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }

    pub(super) fn layer(&self, server: &Uri) -> Counting {
        let host = server.authority().map(ToString::to_string).unwrap_or_default();
        Counting { metrics: self.clone(), host }
    }

    fn record(&self, method: &Method, host: &str, code: Option<u16>, began: Instant) {
        let method = label(method);
        let code = code.map_or_else(|| "error".to_owned(), |code| code.to_string());
        self.requests.with_label_values(&[code.as_str(), method, host]).inc();
        self.duration.with_label_values(&[method, host]).observe(began.elapsed().as_secs_f64());
    }
}

/// Returns the metric label for an HTTP method. Rare methods become `other`, which bounds the number of time series.
fn label(method: &Method) -> &'static str {
    ["GET", "POST", "PUT", "PATCH", "DELETE"].into_iter().find(|known| method == known).unwrap_or("other")
}

/// A tower layer that records the status and duration of each request in [`RequestMetrics`].
#[derive(Clone, Debug)]
pub(super) struct Counting {
    metrics: RequestMetrics,
    host: String,
}

impl<S> Layer<S> for Counting {
    type Service = Counted<S>;

    fn layer(&self, inner: S) -> Counted<S> {
        Counted { inner, counting: self.clone() }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Counted<S> {
    inner: S,
    counting: Counting,
}

impl<S, B, R> Service<Request<B>> for Counted<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let counting = self.counting.clone();
        let method = request.method().clone();
        let began = Instant::now();
        let answer = self.inner.call(request);
        async move {
            let answer = answer.await;
            let code = answer.as_ref().ok().map(|answer| answer.status().as_u16());
            counting.metrics.record(&method, &counting.host, code, began);
            answer
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;
    use tiphys_core::process::metrics::render;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn requests_are_counted_by_code_or_error() {
        let registry = Registry::new();
        let metrics = RequestMetrics::new(&registry).unwrap();
        let server = tower::service_fn(|request: Request<()>| async move {
            match request.uri().path() {
                "/there" => Ok(Response::new(())),
                _ => Err(std::io::Error::other("away")),
            }
        });
        let client = metrics.layer(&Uri::from_static("https://api:6443/")).layer(server);
        for path in ["/there", "/there", "/not"] {
            _ = client.clone().oneshot(Request::get(path).body(()).unwrap()).await;
        }
        let text = render(&registry).unwrap();
        let line =
            |code| format!("rest_client_requests_total{{code=\"{code}\",host=\"api:6443\",method=\"GET\"}}");
        assert!(text.contains(&format!("{} 2\n", line("200"))), "{text}");
        assert!(text.contains(&format!("{} 1\n", line("error"))), "{text}");
        assert!(
            text.contains("rest_client_request_duration_seconds_count{host=\"api:6443\",verb=\"GET\"} 3"),
            "{text}"
        );
    }
}
