//! A read-only web page about the fleet, and the API for operators.
//!
//! The page's files contain no data, and are served without a login. The page gets its data from the operator API, which
//! needs one. It loads nothing from other hosts.

mod agent;
mod applications;
pub(super) mod argocd;
mod files;
mod fleet;
mod history;
mod reasons;
pub(super) mod search;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::response::Response;
use axum::{Extension, Json, Router};
use http::header::{self, HeaderName, HeaderValue};
use http::{StatusCode, Uri};
use ipnet::IpNet;
use serde::Deserialize;
use tiphys_core::security::tls::ServerTls;
use tiphys_model::AgentName;
use tiphys_net::http::server::HttpServer;
use tiphys_sync::session::features::Feature;
use tokio::net::TcpListener;

use self::agent::AgentDetails;
pub(crate) use self::applications::OverviewReader;
use self::fleet::Fleet;
use self::history::History;
use crate::addons::commands::Runs;
use crate::delivery::pause::PauseController;
use crate::endpoint::access::{self, Access};
use crate::endpoint::{Parts, Running};
use crate::fleet::sessions::other_principals::OtherPrincipal;
use crate::servers::{OperatorApi, Port, Principal, Server};

/// The page's Content Security Policy: no content from other hosts, no inline scripts or styles, no embedding in frames.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// How many of the newest runs of remote commands the page shows.
const SHOWN_RUNS: usize = 20;

/// Settings of the port that serves the web page and the operator API.
#[derive(Clone)]
pub struct WebConfig {
    pub listen: SocketAddr,
    /// The port's certificate, or `None` for plaintext.
    pub tls: Option<ServerTls>,
    pub access: Access,
    /// The networks from which clients may connect. An empty list allows all.
    pub allowed: Vec<IpNet>,
    /// The URL of Argo CD's user interface for the page's links, without a slash at its end. If it is `None`, the API
    /// reports the `url` of `argocd-cm` instead.
    pub argocd_url: Option<String>,
}

/// The data that only the port of the web page has: the history for its charts, and `--web-argocd-url`. Handlers get it as an
/// extension of the requests at that port.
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
        let router = pages(principal.operator_api.clone(), Arc::clone(&page), access, allowed.into());
        tokio::join!(
            stop.run_until_cancelled(page.history.record(&principal.agents)),
            HttpServer::new(listener, tls).serve(router, stop),
        );
    }
}

/// Returns the router of the web port: the page's files and the operator API, behind the checks of address and host name.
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

/// Returns the router for `tiphys dashboard`, which serves the page's files in front of `api`. That has to answer `GET /api/…`
/// as a principal does. No login is checked, so only requests whose host name is `localhost` or a loopback address are served.
pub fn local_web_page(api: Router) -> Router {
    files::router().merge(api).layer(from_fn(access::require_loopback_name)).layer(map_response(protect))
}

/// Extracts the [`Page`] of a request, which is `None` at any other port than that of the web page.
type OfPort = Option<Extension<Arc<Page>>>;

/// The query parameters of the overview.
#[derive(Debug, Deserialize)]
pub(super) struct FleetOptions {
    /// True if the client asks each principal itself, so that this one need not ask the others.
    #[serde(default)]
    own: bool,
}

/// Answers with the overview of all agents. Other principals are asked about their agents, unless the request comes from one or
/// has `own=true`. The runs of remote commands and the charts' history are empty except at the port of the web page.
pub(super) async fn fleet(
    State(parts): State<Parts>,
    Running(pauses): Running<PauseController>,
    Running(runs): Running<Runs>,
    page: OfPort,
    uri: Uri,
    other: Option<Extension<OtherPrincipal>>,
    Query(FleetOptions { own }): Query<FleetOptions>,
) -> Json<Fleet> {
    let runs = if page.is_some() { runs.newest(SHOWN_RUNS) } else { Vec::new() };
    let mut fleet = fleet::snapshot(&parts, &pauses, &page.unwrap_or_default(), runs);
    if other.is_none() && !own {
        fleet.add_remote_sessions(&parts.principal.agents, &uri).await;
    }
    Json(fleet)
}

/// Answers with the details of one agent, or 404 if it is unknown. If it is connected to another principal, that one is asked
/// about its queue, unless the request comes from a principal.
pub(super) async fn agent(
    State(parts): State<Parts>,
    Running(pauses): Running<PauseController>,
    page: OfPort,
    uri: Uri,
    other: Option<Extension<OtherPrincipal>>,
    Path(name): Path<String>,
) -> Result<Json<AgentDetails>, (StatusCode, &'static str)> {
    let name = AgentName::new(name).ok();
    let agent = name.and_then(|name| agent::snapshot(&parts, &pauses, &page.unwrap_or_default(), &name));
    let mut agent = agent.ok_or((StatusCode::NOT_FOUND, "not found\n"))?;
    if other.is_none() {
        agent.add_remote_session(&parts.principal.agents, &uri).await;
        reasons::add(&parts.principal, &mut agent.applications).await;
    }
    Ok(Json(agent))
}

/// Adds the headers that keep browsers from caching a response and from exposing it to other web sites, and the page's Content
/// Security Policy.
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
