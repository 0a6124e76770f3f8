//! The operator API: the HTTP requests with which people and their tools inspect and control the fleet.
//!
//! Each request is a row of the [`table`], with a handler in one of the other files. Three ports serve the same requests,
//! each with its own [`Access`]: the port of the web page, the port of the metrics, and the read-only one for other principals.

mod access;
mod agents;
mod catalog;
mod deletions;
mod events;
pub(crate) mod explain;
pub(crate) mod openapi;
mod operator;
mod pauses;
mod principals;
mod rollouts;
mod runners;
mod runs;
mod site;
mod table;
mod topology;
pub(crate) mod web;

use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{FromRef, FromRequestParts};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Json, Router};
use bytes::Bytes;
use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use k8s_openapi::NamespaceResourceScope;
use kube::{Api, Resource};
use serde::Serialize;
use tiphys_core::process::tasks;
use tiphys_kube::client::api_message;
use tiphys_net::body;
use tiphys_sync::session::other_site::ON_STANDBY;
use tokio::sync::mpsc;

pub use self::access::{Access, WithoutLogin};
pub(crate) use self::site::SiteParts;
use self::table::Row;
use crate::component::{Component, Components};
use crate::servers::Principal;

/// The non-resource URL on which RBAC grants the permission to see the fleet. The API's own paths cannot be used for that,
/// because Kubernetes lets every user get the paths below `/api`.
const FLEET: &str = "/tiphys/fleet";

/// The parts of the principal that the handlers use.
#[derive(Clone)]
pub(crate) struct Parts {
    pub(crate) principal: Arc<Principal>,
    pub(crate) components: Components,
    /// A client with the principal's own permissions. A handler must reveal only as much as its row's permission allows.
    pub(crate) client: kube::Client,
}

impl Parts {
    /// Returns the component of type `T`, or fails with 404 if it is turned off.
    fn component<T: Component>(&self) -> Result<Arc<T>, Refused> {
        let turned_off =
            || Refused(StatusCode::NOT_FOUND, "this feature is turned off at the principal".to_owned());
        self.components.get().ok_or_else(turned_off)
    }

    /// Returns a client for one kind of resource in the principal's namespace.
    fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.principal.namespace)
    }
}

/// An error response: its HTTP status, and a message for people.
struct Refused(StatusCode, String);

/// The JSON body of an error response.
#[derive(Serialize)]
struct ErrorBody {
    message: String,
    /// This is always `error`.
    status: &'static str,
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let Self(code, message) = self;
        (code, Json(ErrorBody { message, status: "error" })).into_response()
    }
}

/// An error of the control plane's API server becomes 503, because the principal's request has failed, and not the client's.
impl From<kube::Error> for Refused {
    fn from(error: kube::Error) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("the control plane: {}", api_message(&error)))
    }
}

impl From<QueryRejection> for Refused {
    fn from(rejection: QueryRejection) -> Self {
        Self(StatusCode::BAD_REQUEST, rejection.body_text())
    }
}

impl From<PathRejection> for Refused {
    fn from(rejection: PathRejection) -> Self {
        Self(StatusCode::BAD_REQUEST, rejection.body_text())
    }
}

impl From<access::Refused> for Refused {
    fn from(refused: access::Refused) -> Self {
        Self(refused.status(), refused.to_string())
    }
}

/// Returns a streaming response. `write` runs in a task of its own, and sends the body piece by piece until it returns or the
/// principal stops.
fn streamed<F: Future<Output = ()> + Send + 'static>(
    parts: &Parts,
    content_type: &'static str,
    write: impl FnOnce(mpsc::Sender<Bytes>) -> F,
) -> Response {
    let (sender, pieces) = mpsc::channel(1);
    tasks::spawn(parts.principal.stop.clone().run_until_cancelled_owned(write(sender)));
    ([(CONTENT_TYPE, content_type)], axum::body::Body::new(body::from_channel(pieces))).into_response()
}

impl FromRef<Parts> for Arc<Principal> {
    fn from_ref(parts: &Parts) -> Self {
        Self::clone(&parts.principal)
    }
}

/// An axum extractor that gives a handler a component of the principal, or answers 404 if that component is turned off.
struct Running<T>(Arc<T>);

impl<T: Component> FromRequestParts<Parts> for Running<T> {
    type Rejection = Refused;

    async fn from_request_parts(_: &mut http::request::Parts, parts: &Parts) -> Result<Self, Refused> {
        parts.component().map(Self)
    }
}

/// Returns the router for all rows of the table. The port that serves it has to add an [`Access`] to each request as an
/// extension.
pub(crate) fn router(parts: Parts) -> Router {
    serve(table::rows().into_iter().chain([openapi::row()]), parts)
}

/// Returns the router of a standby. It has no agents, so it serves only the rows about its site, and answers others with 503.
pub(crate) fn standby_router(site: SiteParts) -> Router {
    let refuse = async || Refused(StatusCode::SERVICE_UNAVAILABLE, ON_STANDBY.to_owned());
    serve(table::site_rows(), site).route("/api/{*other}", any(refuse))
}

/// Builds a router from rows. Its responses are not cacheable, and its errors are JSON.
fn serve<S: Clone + Send + Sync + 'static>(rows: impl IntoIterator<Item = Row<S>>, state: S) -> Router {
    let mut router = Router::new();
    for row in rows {
        router = router.route(row.path, row.guarded());
    }
    let finish = async |answer: Response| ([(CACHE_CONTROL, "no-store")], as_json(answer).await);
    router.layer(map_response(finish)).with_state(state)
}

/// Converts a 4xx response in plain text, as axum's extractors send it, into the API's JSON error. Other responses pass.
async fn as_json(answer: Response) -> Response {
    let content_type = answer.headers().get(CONTENT_TYPE);
    let is_text = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
    if !is_text || !answer.status().is_client_error() {
        return answer;
    }
    let (head, body) = answer.into_parts();
    let text = axum::body::to_bytes(body, 1 << 16).await.unwrap_or_default();
    let message = String::from_utf8_lossy(&text).trim().to_owned();
    (head.extensions, Refused(head.status, message)).into_response()
}
