//! The operator API: the HTTP requests with which people and their tools inspect and control the fleet.
//!
//! Each request is a row of the [`table`], with a handler here or in the `routes` of its feature. Three ports serve the
//! same requests, each with its own [`Access`](crate::Access): the port of the web page, the port of the metrics, and
//! the read-only one for other principals.

mod agents;
pub(crate) mod explain;
pub(crate) mod openapi;
mod table;
pub(crate) mod timeline;
pub(crate) mod web;

use axum::Router;
use axum::middleware::map_response;
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use tiphys_sync::session::other_site::ON_STANDBY;

use crate::endpoint::row::Row;
use crate::endpoint::{Parts, Refused};
use crate::ha::standby::routes::SiteParts;

/// Returns the router for all rows of the table. The port that serves it has to add an [`Access`](crate::Access) to
/// each request as an extension.
pub(crate) fn router(parts: Parts) -> Router {
    serve(table::rows().into_iter().chain([openapi::row()]), parts)
}

/// Returns the router of a standby. It has no agents, so it serves only the rows about its site, and answers others with 503.
pub(crate) fn standby_router(site: SiteParts) -> Router {
    let refuse = async || Refused(StatusCode::SERVICE_UNAVAILABLE, ON_STANDBY.to_owned());
    serve(crate::ha::standby::routes::rows(), site).route("/api/{*other}", any(refuse))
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
