//! The resource proxy: the Kubernetes API of every agent's cluster, for Argo CD and for kubectl.
//!
//! ```text
//! listener ─▶ caller (authentication) ─▶ forward ══ tunnel ══▶ agent ─▶ API server
//!                       │                   └──▶ events ─────▶ argocd-agent ─▶ API server
//!                       └──────── audit ──────┘
//! ```
//!
//! In [`caller`], the credentials alone decide which agent a request may reach. The agent decides which requests it
//! allows. argocd-agent has no tunnel: [`argocd_agent`] sends it the requests that it supports as events, and it opens
//! separate streams for logs and terminals.

pub(crate) mod argocd_agent;
mod caller;
mod discovery;
mod forward;
mod kept_url;
pub(crate) mod options;
pub(crate) mod other_principal;
mod tunnel;

use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use tiphys_core::process::tasks::Tasks;
use tiphys_core::security::tls::ServerTls;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::http::server::HttpServer;
use tiphys_net::transport::{HandshakeError, HandshakeFailure};
use tiphys_proto::log_stream::log_stream_service_server::LogStreamServiceServer;
use tiphys_proto::terminal_stream::terminal_stream_service_server::TerminalStreamServiceServer;
use tiphys_proto::tunnel::tunnel_server::TunnelServer;
use tiphys_sync::session::features::Feature;
use tokio::net::TcpListener;
use tonic::Status;
use tonic::codec::CompressionEncoding;
use tonic::service::RoutesBuilder;

use self::argocd_agent::MAX_MESSAGE;
pub use self::caller::Operator;
use crate::fleet::admission::authenticator::Authenticator;
use crate::fleet::sessions::{Agent, Agents};
use crate::servers::{Port, Principal, Server};

/// Limit on the open connections of clients. It is high because each watch needs its own with HTTP/1.1.
const MAX_CONNECTIONS: usize = 10_000;

/// Settings of the resource proxy.
#[derive(Clone)]
pub struct ProxyConfig {
    pub listen: SocketAddr,
    /// The proxy's certificate, and the CA that has signed the certificates of its clients.
    pub tls: ServerTls,
    /// The clients that may reach more than one agent.
    pub operators: Vec<Operator>,
}

/// Answers the HTTP requests of clients by forwarding them to agents.
struct Proxy {
    operators: Vec<Operator>,
    principal: Arc<Principal>,
}

#[tonic::async_trait]
impl Server for ProxyConfig {
    fn port(&self) -> Port {
        Port {
            name: "resource-proxy",
            listen: self.listen,
            tls: Some(self.tls.clone()),
            has_own_certificate: true,
            feature: Some(Feature::Tunnel),
        }
    }

    /// Serves HTTPS on `listener` until the principal stops, and counts failed handshakes in the metrics.
    async fn run(self: Box<Self>, listener: TcpListener, principal: Arc<Principal>) {
        let proxy = Arc::new(Proxy { operators: self.operators, principal: Arc::clone(&principal) });
        let errors = principal.metrics.proxy_errors.clone();
        let count_failure = move |failure: &HandshakeFailure| {
            let reason = match &failure.error {
                HandshakeError::TooMany => "too_many_connections",
                error => error.reason(),
            };
            // The label of the agent is empty, because no request has named one yet.
            errors.with_label_values(&["", reason]).inc();
        };
        let server = HttpServer {
            max_connections: MAX_CONNECTIONS,
            on_failure: Some(Arc::new(count_failure)),
            accepts_http_connect: true,
            ..HttpServer::new(listener, Some(self.tls))
        };
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let proxy = Arc::clone(&proxy);
            async move { Ok(proxy.serve(request).await) }
        });
        server.serve(service, &principal.stop).await;
    }
}

/// The gRPC services at which agents open streams for the proxy: tunnels, and argocd-agent's logs and terminals.
#[derive(Clone)]
struct AgentStreams {
    authenticator: Authenticator,
    agents: Arc<Agents>,
    tasks: Tasks,
}

impl AgentStreams {
    /// Authenticates the agent that has sent a gRPC request, and returns it. The agent must have a session with this or another
    /// principal. This waits briefly for one, because a session with another principal may become known here a moment later.
    fn agent<'a, T>(
        &'a self,
        request: &tonic::Request<T>,
    ) -> impl Future<Output = Result<Arc<Agent>, Status>> + use<'a, T> {
        let subject = self.authenticator.identify(request);
        async move { self.agents.wait_for_session(&subject?.agent).await }
    }
}

/// Adds the gRPC services for tunnels, logs and terminals to the port for agents.
pub(crate) fn add_services(
    routes: &mut RoutesBuilder,
    authenticator: &Authenticator,
    agents: &Arc<Agents>,
    tasks: &Tasks,
) {
    let streams = AgentStreams {
        authenticator: authenticator.clone(),
        agents: Arc::clone(agents),
        tasks: tasks.clone(),
    };
    let logs = LogStreamServiceServer::new(streams.clone())
        .max_decoding_message_size(MAX_MESSAGE)
        .accept_compressed(CompressionEncoding::Gzip);
    let terminals = TerminalStreamServiceServer::new(streams.clone())
        .max_decoding_message_size(MAX_MESSAGE)
        .accept_compressed(CompressionEncoding::Gzip);
    routes.add_service(TunnelServer::new(streams)).add_service(logs).add_service(terminals);
}

fn bad_request(message: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, "bad_request", message)
}
