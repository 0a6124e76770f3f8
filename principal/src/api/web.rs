//! A read-only web page about the fleet, and the API for operators.
//!
//! The page itself contains no data and is served without login. It requests the operator API, which needs one. It
//! loads nothing from other hosts.

mod agent;
mod applications;
pub(super) mod argocd;
mod files;
mod fleet;
mod history;
pub(super) mod search;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::response::Response;
use axum::{Extension, Json, Router};
use http::header::{self, HeaderName, HeaderValue};
use http::{StatusCode, Uri};
use ipnet::IpNet;
use tiphys_core::model::AgentName;
use tiphys_core::security::tls::ServerTls;
use tiphys_net::http::server::HttpServer;
use tiphys_sync::session::features::Feature;
use tokio::net::TcpListener;

use self::agent::AgentDetails;
use self::fleet::Fleet;
use self::history::History;
use super::Parts;
use super::access::{self, Access};
use crate::agents::other_principals::OtherPrincipal;
use crate::servers::{OperatorApi, Port, Principal, Server};

/// No content from other hosts, no inline scripts or styles, no embedding in frames.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const SHOWN_RUNS: usize = 20;

#[derive(Clone)]
pub struct WebConfig {
    pub listen: SocketAddr,
    /// `None`: plaintext.
    pub tls: Option<ServerTls>,
    pub access: Access,
    /// Networks of the clients; empty for all.
    pub allowed: Vec<IpNet>,
    /// Argo CD's user interface, without a slash at its end. `None`: the page has no links to it.
    pub argocd_url: Option<String>,
}

/// Data that only the port of the page has. Requests there have it as an extension.
#[derive(Default)]
pub(super) struct Page {
    history: History,
    argocd_url: Option<String>,
}

#[tonic::async_trait]
impl Server for WebConfig {
    fn port(&self) -> Port {
        Port {
            name: "web-page",
            listen: self.listen,
            tls: self.tls.clone(),
            has_own_certificate: false,
            feature: Some(Feature::Runner),
        }
    }

    async fn run(self: Box<Self>, listener: TcpListener, principal: Arc<Principal>) {
        let Self { tls, access, allowed, argocd_url, .. } = *self;
        let page = Arc::new(Page { history: History::default(), argocd_url });
        let stop = &principal.stop;
        let operator_api = principal.operator_api.clone();
        tokio::join!(
            stop.run_until_cancelled(page.history.record(&principal.agents)),
            HttpServer::new(listener, tls)
                .serve(pages(operator_api, Arc::clone(&page), access, allowed.into()), stop),
        );
    }
}

fn pages(operator_api: OperatorApi, page: Arc<Page>, access: Access, allowed: Arc<[IpNet]>) -> Router {
    files::router()
        .merge(operator_api.fallback())
        .layer(Extension(page))
        .layer(Extension(access::WebPort))
        .layer(Extension(access.clone()))
        .layer(from_fn_with_state(access, access::require_local_name))
        .layer(from_fn_with_state(allowed, access::require_network))
        .layer(map_response(protect))
}

/// The page's files in front of `api`, which has to answer `GET /api/…` like any port of a principal. It checks no login,
/// so it answers only under the names of loopback.
pub fn local_web_page(api: Router) -> Router {
    files::router().merge(api).layer(from_fn(access::require_loopback_name)).layer(map_response(protect))
}

/// The page of a request. Other ports have none.
type OfPort = Option<Extension<Arc<Page>>>;

pub(super) async fn fleet(
    State(parts): State<Parts>,
    page: OfPort,
    uri: Uri,
    other: Option<Extension<OtherPrincipal>>,
) -> Json<Fleet> {
    let runs = if page.is_some() { parts.runs.store.newest(SHOWN_RUNS) } else { Vec::new() };
    let mut fleet = fleet::snapshot(&parts, &page.unwrap_or_default(), runs);
    if other.is_none() {
        fleet.add_remote_sessions(&parts.principal.agents, &uri).await;
    }
    Json(fleet)
}

pub(super) async fn agent(
    State(parts): State<Parts>,
    page: OfPort,
    uri: Uri,
    other: Option<Extension<OtherPrincipal>>,
    Path(name): Path<String>,
) -> Result<Json<AgentDetails>, (StatusCode, &'static str)> {
    let name = AgentName::new(name).ok();
    let agent = name.and_then(|name| agent::snapshot(&parts, &page.unwrap_or_default(), &name));
    let mut agent = agent.ok_or((StatusCode::NOT_FOUND, "not found\n"))?;
    if other.is_none() {
        agent.add_remote_session(&parts.principal.agents, &uri).await;
    }
    Ok(Json(agent))
}

async fn protect(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}
