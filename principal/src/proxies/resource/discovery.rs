//! Caches the discovery documents of Kubernetes' own API groups for Argo CD.
//!
//! Before each request for a live resource, Argo CD's server asks for the kinds of its group (`GetResource`, Argo CD 3.4), which
//! would double the round trips. The groups of CRDs are not cached, because they can get a new kind at any time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method, Response, StatusCode, request};
use parking_lot::Mutex;
use tiphys_core::body::{self, Body};
use tiphys_net::http::refusal::Refusal;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::caller::Caller;
use crate::fleet::sessions::Agent;

/// The documents that change only with an upgrade of Kubernetes.
const PATHS: [&str; 7] = [
    "/api/v1",
    "/apis/apps/v1",
    "/apis/autoscaling/v2",
    "/apis/batch/v1",
    "/apis/networking.k8s.io/v1",
    "/apis/policy/v1",
    "/apis/rbac.authorization.k8s.io/v1",
];
/// An upgrade usually restarts the agent, which empties the cache. This bounds the age of a document if it does not.
const LIFETIME: Duration = Duration::from_hours(1);
/// The largest of these documents has about 10 kB.
const MAX_BYTES: usize = 128 << 10;
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The cached documents of one cluster, by their paths.
#[derive(Default)]
struct Documents(Mutex<BTreeMap<&'static str, Document>>);

struct Document {
    json: Bytes,
    session: CancellationToken,
    fetched: Instant,
}

/// A request whose answer can be cached.
pub(super) struct DiscoveryRequest {
    path: &'static str,
    documents: Arc<Documents>,
    session: CancellationToken,
}

impl DiscoveryRequest {
    /// Returns `None` for any other request, and for those of people, which their cluster has to authorize.
    pub(super) fn of(request: &request::Parts, caller: &Caller, agent: &Agent) -> Option<Self> {
        if request.method != Method::GET || caller.is_operator {
            return None;
        }
        let path = PATHS.into_iter().find(|path| *path == caller.path)?;
        Some(Self { path, documents: agent.state(), session: agent.session_token()? })
    }

    pub(super) fn cached(&self) -> Option<Response<Body>> {
        let documents = self.documents.0.lock();
        let document = documents.get(self.path)?;
        if document.session.is_cancelled() || document.fetched.elapsed() > LIFETIME {
            return None;
        }
        let mut response = Response::new(body::full(document.json.clone()));
        response.headers_mut().insert(CONTENT_TYPE, JSON);
        Some(response)
    }

    /// Caches the cluster's response if it is a document in plain JSON, and returns it.
    pub(super) async fn store(self, response: Response<Body>) -> Result<Response<Body>, Refusal> {
        let headers = response.headers();
        let is_json = headers.get(CONTENT_TYPE) == Some(&JSON) && !headers.contains_key(CONTENT_ENCODING);
        if response.status() != StatusCode::OK || !is_json {
            return Ok(response);
        }
        let (head, content) = response.into_parts();
        let json = body::read_limited(content, MAX_BYTES).await.map_err(|error| {
            Refusal::new(
                StatusCode::BAD_GATEWAY,
                "agent_error",
                format!("cannot read {}: {error}", self.path),
            )
        })?;
        let document = Document { json: json.clone(), session: self.session, fetched: Instant::now() };
        self.documents.0.lock().insert(self.path, document);
        Ok(Response::from_parts(head, body::full(json)))
    }
}
