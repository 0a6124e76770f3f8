//! The principal's ports, besides the one for agents. A feature with a port implements [`Server`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::response::IntoResponse as _;
use axum::{Json, Router};
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use parking_lot::RwLock;
use serde::Serialize;
use tiphys_admin::principal_lease;
use tiphys_core::body::Body;
use tiphys_core::process::readiness::{Condition, Readiness};
use tiphys_core::security::tls::ServerTls;
use tiphys_core::security::token::Issuer;
use tiphys_net::http::refusal::Refusal;
use tiphys_sync::session::features::{Feature, Features};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::Error;
use crate::fleet::sessions::{Agent, Agents};
use crate::metrics::Metrics;
use crate::routing::applications::AgentApplications;
use crate::routing::pauses::PauseStatus;

/// The settings of a port that a [`Server`] listens on.
pub struct Port {
    /// The port's name in logs, metrics and the readiness check.
    pub name: &'static str,
    pub listen: SocketAddr,
    /// The port's certificate and TLS policy, or `None` for plaintext.
    pub tls: Option<ServerTls>,
    /// Whether the expiry of the port's certificate is reported. It is not if the port shares the certificate of the
    /// agents' port, or has one that never needs renewing.
    pub has_own_certificate: bool,
    /// The protocol feature, such as the tunnel or remote commands, that is offered to agents only if this server runs. It is
    /// `None` if no feature depends on this server.
    pub feature: Option<Feature>,
}

/// A feature's server, with the port that the principal opens for it.
#[tonic::async_trait]
pub trait Server: Send + Sync {
    fn port(&self) -> Port;

    /// Serves on `listener`, which is bound already, until the principal stops. This is called once the control plane is read.
    async fn run(self: Box<Self>, listener: TcpListener, principal: Arc<Principal>);
}

/// Answers a request that another principal forwards, for an agent that is connected here.
pub(crate) type ForwardedHandler =
    fn(Arc<Principal>, Arc<Agent>, Request<Incoming>) -> BoxFuture<'static, Result<Response<Body>, Refusal>>;

/// The router of the operator API, shared by all ports that serve it. It is empty until the control plane has been
/// read, and again after the principal has ended.
#[derive(Clone, Default)]
pub(crate) struct OperatorApi(Arc<RwLock<Option<Router>>>);

/// A guard that keeps the operator API available, and removes its router when it is dropped.
pub(crate) struct Offered(OperatorApi);

/// The body of the answer while the operator API has no router.
#[derive(Serialize)]
struct NotReady {
    message: &'static str,
    status: &'static str,
}

impl Drop for Offered {
    fn drop(&mut self) {
        let Self(OperatorApi(router)) = self;
        router.write().take();
    }
}

impl OperatorApi {
    pub(crate) fn offer(&self, router: Router) -> Offered {
        *self.0.write() = Some(router);
        Offered(self.clone())
    }

    /// Answers a request, or returns 503 while the API is not offered. The request must carry an `Access` as an
    /// extension, which decides how its sender is authenticated.
    pub(crate) async fn answer(self, request: Request<axum::body::Body>) -> Response<axum::body::Body> {
        let router = self.0.read().clone();
        match router {
            Some(router) => router.oneshot(request).await.unwrap_or_else(|never| match never {}),
            None => {
                let message = "the control plane has not been read yet";
                let body = Json(NotReady { message, status: "error" });
                (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
            }
        }
    }

    /// Returns a router that passes every request to the operator API, for the paths that a port does not serve itself.
    pub(crate) fn fallback(self) -> Router {
        Router::new().fallback(move |request| self.answer(request))
    }
}

/// The running principal, as its servers see it.
pub struct Principal {
    /// Namespace of the principal and of Argo CD.
    pub(crate) namespace: String,
    pub(crate) agents: Arc<Agents>,
    pub(crate) applications: Arc<AgentApplications>,
    pub(crate) pauses: Arc<dyn PauseStatus>,
    pub(crate) issuer: Issuer,
    /// The certificates whose expiry is reported, each with the name of its server.
    pub(crate) certificates: Vec<(&'static str, ServerTls)>,
    /// The options that decide whether an agent is accepted and which resources it gets. Replicas publish them in their Leases,
    /// and only warn if they differ.
    pub(crate) shared_options: principal_lease::Options,
    /// The additions to argocd-agent's protocol that this principal offers to agents.
    pub(crate) features: Features,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) readiness: Readiness,
    pub(crate) operator_api: OperatorApi,
    /// The handlers of requests that other principals forward, by the host name in the request.
    pub(crate) forwarded: BTreeMap<&'static str, ForwardedHandler>,
    /// Whether this control plane is one of two sites, an active one and a standby for disaster recovery.
    pub(crate) has_site: bool,
    /// Cancelled when the principal shuts down.
    pub(crate) stop: CancellationToken,
}

/// A server whose port is bound, but not served until `run` is called.
pub(crate) struct BoundServer {
    server: Box<dyn Server>,
    listener: TcpListener,
    /// The port's settings. `listen` is the address that was really bound, so its port is never 0.
    pub(crate) port: Port,
    readiness: Condition,
}

impl BoundServer {
    pub(crate) async fn bind(server: Box<dyn Server>, readiness: &Readiness) -> Result<Self, Error> {
        let port = server.port();
        let (listener, listen) = bind(port.listen).await?;
        let readiness = readiness.condition(port.name, "waits for the control plane to be read");
        Ok(Self { server, listener, port: Port { listen, ..port }, readiness })
    }

    pub(crate) fn log_start(&self) {
        let Port { name, listen: address, tls, .. } = &self.port;
        tracing::info!(%address, tls = tls.is_some(), "serving the {}", name.replace('-', " "));
    }

    pub(crate) async fn run(self, principal: Arc<Principal>) {
        let Self { server, listener, readiness, .. } = self;
        readiness.ready();
        server.run(listener, principal).await;
        readiness.not_ready("it has stopped");
    }
}

pub(crate) async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), Error> {
    let failed = |source| Error::Bind { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}
