//! Pages about the process: metrics, health checks and the log level.
//!
//! Reads need no authentication. Changes are accepted only from loopback: in a pod from everybody who may forward its ports,
//! elsewhere from root and the account of the process.

use std::collections::HashMap;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension, Query, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ORIGIN};
use http::{Method, StatusCode, Uri};
use prometheus::Registry;
use tiphys_core::process::metrics;
use tiphys_core::process::readiness::{Part, Readiness};
use tiphys_core::process::telemetry::LevelControl;

use super::local_account;
use crate::transport::Peer;

/// The size limit for the body of a request to these pages, in bytes.
const MAX_BODY: usize = 4096;

/// Which clients may change something without a login. Only those that connect over loopback qualify: in a pod all of them, and
/// elsewhere only root and the account of this process.
#[derive(Clone, Copy, Debug)]
pub enum TrustedClients {
    /// All local clients are trusted. In a pod, the API server has authorised everyone who reaches the loopback address.
    Pod,
    /// Only local clients that run as root, or with the same account as this process, are trusted. Outside Linux, the account is
    /// not checked.
    OwnAccount,
}

impl TrustedClients {
    /// Returns true if `peer` is one of the trusted clients.
    pub fn includes(self, peer: &Peer) -> bool {
        if !peer.is_same_host() {
            return false;
        }
        match self {
            Self::Pod => true,
            Self::OwnAccount => local_account::is_own(peer),
        }
    }
}

/// Protects all pages of `router`: requests other than GET and HEAD are accepted only from `trusted` clients, and never from web
/// pages. Reads stay open to everyone. It also limits the size of request bodies, and forbids caching.
pub fn protect(router: Router, trusted: TrustedClients) -> Router {
    router.layer(from_fn_with_state(trusted, guard)).layer(DefaultBodyLimit::max(MAX_BODY))
}

/// A middleware that refuses changes from untrusted clients and from web pages, and forbids caching of all other responses.
async fn guard(
    State(trusted): State<TrustedClients>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if !is_read && !trusted.includes(&peer) {
        let reason = "changes are accepted only from the same host, and outside pods only from root and the account of this \
                      process: forward the port, or use sudo\n";
        return (StatusCode::FORBIDDEN, reason).into_response();
    }
    // While an operator forwards the port, any web site can make their browser send a request to it. Browsers add the
    // `Origin` header to such requests.
    if !is_read && request.headers().contains_key(ORIGIN) {
        return (StatusCode::FORBIDDEN, "changes are not accepted from web pages\n").into_response();
    }
    ([(CACHE_CONTROL, "no-store")], next.run(request).await).into_response()
}

/// Returns the route `/metrics`, which serves `registry` to Prometheus.
pub fn metrics(registry: Registry) -> Router {
    async fn render(State(registry): State<Registry>) -> Response {
        match metrics::render(&registry) {
            Ok(text) => {
                ([(CONTENT_TYPE, metrics::CONTENT_TYPE), (CACHE_CONTROL, "no-store")], text).into_response()
            }
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
        }
    }
    Router::new().route("/metrics", get(render)).with_state(registry)
}

/// Returns the route `/loglevel`, where GET shows the log levels and PUT changes them. It checks no permissions, so wrap it in
/// `protect`.
pub fn log_levels(levels: LevelControl) -> Router {
    let show = async |State(levels): State<LevelControl>| format!("{}\n", levels.current());
    let change = async |State(levels): State<LevelControl>, text: String| match levels.set(&text) {
        Ok(()) => Ok(format!("{}\n", levels.current())),
        Err(error) => Err((StatusCode::BAD_REQUEST, format!("{error}\n"))),
    };
    Router::new().route("/loglevel", get(show).put(change)).with_state(levels)
}

/// Returns a route with a health check at `path`. It answers 200, or 503 with the reasons. With `?verbose` it lists each
/// readiness check of the process, as Kubernetes API servers do.
pub fn health(path: &str, readiness: Readiness) -> Router {
    Router::new().route(path, get(check)).with_state(readiness)
}

/// Answers a health check with 200 if all readiness checks of the process succeed, and with 503 otherwise.
async fn check(
    State(readiness): State<Readiness>,
    uri: Uri,
    Query(query): Query<HashMap<String, String>>,
) -> (StatusCode, String) {
    let reasons: String = readiness.reasons().iter().map(|reason| format!("{reason}\n")).collect();
    let is_ready = reasons.is_empty();
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if !query.contains_key("verbose") {
        return (status, if is_ready { "ok\n".to_owned() } else { reasons });
    }

    // The verbose answer has the same format as that of Kubernetes API servers.
    let line = |part: Part| match part.not_ready_reason {
        None => format!("[+]{} ok\n", part.name),
        Some(reason) => format!("[-]{} failed: {reason}\n", part.name),
    };
    let lines: String = readiness.parts().into_iter().map(line).collect();
    let outcome = if is_ready { "passed" } else { "failed" };
    (status, format!("{lines}{} check {outcome}\n", uri.path().trim_start_matches('/')))
}

#[cfg(test)]
mod tests;
