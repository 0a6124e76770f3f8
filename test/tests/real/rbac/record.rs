//! Records the API requests of a service account, and which of them were refused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use kube::Client;
use kube::client::{Body, ClientBuilder};
use parking_lot::Mutex;
use tiphys_model::api_request::{ApiRequest, Target};
use tower::{Layer, Service};

/// A verb and its resource, like `update secrets`.
pub(super) type Use = (String, String);

/// Records requests of all clients of one identity. Clones share the record.
#[derive(Clone, Default)]
pub(super) struct Record {
    kept: Arc<Mutex<Kept>>,
}

#[derive(Default)]
struct Kept {
    uses: BTreeSet<Use>,
    refused: BTreeMap<String, u32>,
}

impl Record {
    pub(super) fn client(&self, config: &kube::Config) -> Client {
        ClientBuilder::try_from(config.clone()).unwrap().with_layer(self).build()
    }

    pub(super) fn uses(&self) -> BTreeSet<Use> {
        self.kept.lock().uses.clone()
    }

    /// Fails if a request was refused with 403.
    pub(super) fn assert_nothing_was_refused(&self, who: &str) {
        let refused = &self.kept.lock().refused;
        assert!(refused.is_empty(), "{who} was refused what it needs: {refused:#?}");
    }
}

impl<S> Layer<S> for Record {
    type Service = Recorded<S>;

    fn layer(&self, service: S) -> Recorded<S> {
        Recorded { service, record: self.clone() }
    }
}

/// A client layer that records requests.
pub(super) struct Recorded<S> {
    service: S,
    record: Record,
}

impl<S, B> Service<Request<Body>> for Recorded<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let line = format!("{} {}", request.method(), request.uri());
        let read = ApiRequest::parse(request.method(), request.uri().path(), request.uri().query()).unwrap();
        let kept = Arc::clone(&self.record.kept);
        // Recorded before sending: a test may see the effect before this client gets the response.
        if let Target::Resource(path) = read.target {
            kept.lock().uses.insert((read.verb.to_owned(), path.resource));
        }
        let answer = self.service.call(request);
        Box::pin(async move {
            let answer = answer.await?;
            if answer.status() == StatusCode::FORBIDDEN {
                *kept.lock().refused.entry(line).or_default() += 1;
            }
            Ok(answer)
        })
    }
}
