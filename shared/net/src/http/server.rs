//! Serves HTTP on a port, with TLS, limits on connections and request headers, and graceful shutdown.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tiphys_core::body::{Body, BoxError};
use tiphys_core::security::tls::ServerTls;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneService;
use tower::{Service, ServiceExt as _};

use crate::transport::{self, Limits, OnFailure, Peer, Stream};

/// The limit of concurrent requests on one HTTP/2 connection. It is high because Argo CD keeps a watch open for each kind
/// of resource on a cluster.
const MAX_STREAMS: u32 = 1000;
/// A new connection is closed if its first request does not arrive within this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// An HTTP/1 connection is closed if the headers of a request do not arrive within this time. The time includes the idle
/// wait for the next request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit for the request line and headers, in bytes. hyper refuses more with 431 or 414, without a body.
pub const MAX_HEAD: usize = 64 << 10;
/// The interval of HTTP/2 keepalive pings, which is also the time that a client has to answer one.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long running requests may continue after the server was told to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub type BoxedService = BoxCloneService<Request<Incoming>, Response<Body>, Infallible>;

/// A bound TCP port, with the settings by which `serve` answers HTTP/1 and HTTP/2 on it. Nothing is served before that call.
pub struct HttpServer {
    pub listener: TcpListener,
    /// The TLS configuration of the port, or `None` to serve plaintext.
    pub tls: Option<ServerTls>,
    /// The limit of open connections. Further ones are closed without a response, after their TLS handshake if the port has TLS.
    pub max_connections: usize,
    /// A callback that is told about each connection that fails before it is served.
    pub on_failure: Option<OnFailure>,
    pub header_case: HeaderCase,
    pub wrap: Option<Wrap>,
    /// Whether clients may name this port as their HTTP proxy. See [`transport::Incoming::with_http_connect`].
    pub accepts_http_connect: bool,
}

/// A hook that can wrap each connection before it is served. If it returns `None`, the connection is closed.
pub type Wrap = Arc<dyn Fn(Box<dyn Stream>) -> Option<Box<dyn Stream>> + Send + Sync>;

/// How the names of response headers are capitalised in HTTP/1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HeaderCase {
    Lower,
    /// Each word is capitalised, as by Go's servers. Some scripts search a response for exactly `X-Consul-Index`.
    Title,
}

/// Whether HTTP/2 clients may use extended CONNECT (RFC 8441), which carries upgrades through a tunnel. It is allowed on the
/// streams of `serve_stream`, and refused on ports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExtendedConnect {
    Allowed,
    Refused,
}

impl HttpServer {
    /// Returns a server with defaults that suit a port with few clients at a time.
    pub fn new(listener: TcpListener, tls: Option<ServerTls>) -> Self {
        Self {
            listener,
            tls,
            max_connections: 512,
            on_failure: None,
            header_case: HeaderCase::Lower,
            wrap: None,
            accepts_http_connect: false,
        }
    }

    /// Answers requests with `service` until `stop`, and then gives running requests two seconds to finish. Each request has its
    /// [`transport::Peer`] as an extension.
    pub async fn serve<S, B>(self, service: S, stop: &CancellationToken)
    where
        S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let boxed = |response: Response<B>| response.map(|body| body.map_err(Into::into).boxed_unsync());
        self.serve_boxed(BoxCloneService::new(service.map_response(boxed)), stop).await;
    }

    /// Accepts and serves connections until `stop`, then waits for the open ones to end.
    ///
    /// This function is not generic, because each type of service would add its own copy of the HTTP/1 and HTTP/2 code to
    /// the binary.
    async fn serve_boxed(self, service: BoxedService, stop: &CancellationToken) {
        let limits = Limits { on_failure: self.on_failure, ..Limits::default() };
        let mut incoming = transport::listen(self.listener, self.tls, limits);
        if self.accepts_http_connect {
            incoming = incoming.with_http_connect();
        }
        let connection_slots = Arc::new(Semaphore::new(self.max_connections));
        let mut connections = JoinSet::new();
        loop {
            let connection = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(_) = connections.join_next() => continue,
                connection = incoming.next() => connection,
            };
            let Ok(permit) = Arc::clone(&connection_slots).try_acquire_owned() else {
                incoming.turn_away(&connection);
                continue;
            };
            let peer = connection.peer().clone();
            let stream: Box<dyn Stream> = Box::new(connection.with_permit(permit));
            let stream = match &self.wrap {
                Some(wrap) => wrap(stream),
                None => Some(stream),
            };
            let Some(stream) = stream else { continue };
            connections.spawn(serve_connection(
                stream,
                peer,
                ExtendedConnect::Refused,
                self.header_case,
                service.clone(),
                stop.clone(),
            ));
        }

        // Close the port first, so that no client connects while the open connections drain.
        drop(incoming);
        while connections.join_next().await.is_some() {}
    }
}

/// Answers the requests of one connection that the caller has accepted, until `stop`. Over HTTP/2, upgrades may arrive
/// packed as in a [tunnel](transport::tunnel::upgrade).
pub async fn serve_stream(stream: Box<dyn Stream>, service: BoxedService, stop: CancellationToken) {
    serve_connection(stream, Peer::default(), ExtendedConnect::Allowed, HeaderCase::Lower, service, stop)
        .await;
}

/// Returns a server for HTTP/1 and HTTP/2 connections that has this module's limits and timeouts.
fn connection_builder(
    extended_connect: ExtendedConnect,
    header_case: HeaderCase,
) -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD);
    server.http1().title_case_headers(header_case == HeaderCase::Title);
    server
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(MAX_HEAD as u32)
        .max_concurrent_streams(MAX_STREAMS)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL);
    if extended_connect == ExtendedConnect::Allowed {
        server.http2().enable_connect_protocol();
    }
    server
}

/// Answers the requests of one connection until the client closes it, or sends no first request in time. After `stop`,
/// running requests get [`SHUTDOWN_TIMEOUT`] to finish.
async fn serve_connection(
    connection: Box<dyn Stream>,
    peer: Peer,
    extended_connect: ExtendedConnect,
    header_case: HeaderCase,
    service: BoxedService,
    stop: CancellationToken,
) {
    let from = peer.address;
    // This token is only a signal: it is cancelled when the first request arrives.
    let first_request = CancellationToken::new();
    let first_request_signal = first_request.clone();
    let service = service.map_request(move |mut request: Request<Incoming>| {
        first_request_signal.cancel();
        request.extensions_mut().insert(peer.clone());
        request
    });

    let server = connection_builder(extended_connect, header_case);
    let io = TokioIo::new(connection);
    let mut served =
        std::pin::pin!(server.serve_connection_with_upgrades(io, TowerToHyperService::new(service)));
    // hyper would wait for ever for the bytes that tell the version of HTTP. This future completes only if the first
    // request is overdue.
    let first_request_overdue = async {
        if tokio::time::timeout(FIRST_REQUEST_TIMEOUT, first_request.cancelled()).await.is_ok() {
            std::future::pending::<()>().await;
        }
    };

    let outcome = tokio::select! {
        outcome = served.as_mut() => outcome,
        () = first_request_overdue => return,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            match tokio::time::timeout(SHUTDOWN_TIMEOUT, served).await {
                Ok(outcome) => outcome,
                Err(_) => return,
            }
        }
    };
    if let Err(error) = outcome {
        // Clients disconnect all the time. The audit log has the requests of the resource proxy that were interrupted.
        tracing::debug!(from = from.map(tracing::field::display), %error, "http connection broke");
    }
}
