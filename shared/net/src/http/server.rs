//! Serves HTTP on a port: TLS, limits on connections and heads, and an orderly end.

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
use tiphys_core::security::tls::ServerTls;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneService;
use tower::{Service, ServiceExt as _};

use crate::body::{Body, BoxError};
use crate::transport::{self, Limits, OnFailure, Peer, Stream};

/// Concurrent requests on one HTTP/2 connection. Argo CD has a watch for each kind of resource on a cluster.
const MAX_STREAMS: u32 = 1000;
/// Time for the first request to begin.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the head of a request to arrive, including the wait for the next request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest head of a request, in bytes. hyper refuses a longer one with 431 or 414, without a body.
pub const MAX_HEAD: usize = 64 << 10;
/// Interval of HTTP/2 pings, and time limit for the answer.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Time for running requests to end after the server was stopped.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(2);

pub type BoxedService = BoxCloneService<Request<Incoming>, Response<Body>, Infallible>;

/// A port that is open, but not served yet.
pub struct HttpServer {
    pub listener: TcpListener,
    /// `None`: plaintext.
    pub tls: Option<ServerTls>,
    /// Further connections are closed at once.
    pub max_connections: usize,
    /// Called for each connection that fails before it is served.
    pub on_failure: Option<OnFailure>,
    pub header_case: HeaderCase,
    pub wrap: Option<Wrap>,
}

/// Gets each connection before it is served. `None` closes it.
pub type Wrap = Arc<dyn Fn(Box<dyn Stream>) -> Option<Box<dyn Stream>> + Send + Sync>;

/// Spelling of the names of headers in HTTP/1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HeaderCase {
    Lower,
    /// As Go's servers, for scripts that search an answer for `X-Consul-Index`.
    Title,
}

impl HttpServer {
    /// A port for a few clients at a time.
    pub fn new(listener: TcpListener, tls: Option<ServerTls>) -> Self {
        Self {
            listener,
            tls,
            max_connections: 512,
            on_failure: None,
            header_case: HeaderCase::Lower,
            wrap: None,
        }
    }

    /// Answers requests with `service` until `stop`. Each request has its [`transport::Peer`] as an extension.
    pub async fn serve<S, B>(self, service: S, stop: &CancellationToken)
    where
        S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let boxed = |response: Response<B>| response.map(|body| body.map_err(Into::into).boxed_unsync());
        self.serve_boxed(BoxCloneService::new(service.map_response(boxed)), stop).await;
    }

    /// Not generic: each type of service would add its own HTTP/1 and HTTP/2 to the program.
    async fn serve_boxed(self, service: BoxedService, stop: &CancellationToken) {
        let limits = Limits { on_failure: self.on_failure, ..Limits::default() };
        let mut incoming = transport::listen(self.listener, self.tls, limits);
        let room = Arc::new(Semaphore::new(self.max_connections));
        let mut connections = JoinSet::new();
        loop {
            let connection = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(_) = connections.join_next() => continue,
                connection = incoming.next() => connection,
            };
            let Ok(permit) = Arc::clone(&room).try_acquire_owned() else {
                incoming.turn_away(&connection);
                continue;
            };
            let peer = connection.peer().clone();
            let stream = Box::new(connection.with_permit(permit));
            let stream = match &self.wrap {
                Some(wrap) => wrap(stream),
                None => Some(stream as _),
            };
            let Some(stream) = stream else { continue };
            let (service, stop) = (service.clone(), stop.clone());
            connections.spawn(serve_connection(stream, peer, false, self.header_case, service, stop));
        }
        drop(incoming);
        while connections.join_next().await.is_some() {}
    }
}

/// Answers the requests of one connection that the caller has accepted, until `stop`. Over HTTP/2, upgrades may arrive
/// packed as in a [tunnel](transport::tunnel::upgrade).
pub async fn serve_stream(stream: Box<dyn Stream>, service: BoxedService, stop: CancellationToken) {
    serve_connection(stream, Peer::default(), true, HeaderCase::Lower, service, stop).await;
}

async fn serve_connection(
    connection: Box<dyn Stream>,
    peer: Peer,
    allows_connect: bool,
    header_case: HeaderCase,
    service: BoxedService,
    stop: CancellationToken,
) {
    let from = peer.address;
    let is_used = CancellationToken::new();
    let used = is_used.clone();
    let service = service.map_request(move |mut request: Request<Incoming>| {
        used.cancel();
        request.extensions_mut().insert(peer.clone());
        request
    });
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
    if allows_connect {
        server.http2().enable_connect_protocol();
    }
    let io = TokioIo::new(connection);
    let mut served =
        std::pin::pin!(server.serve_connection_with_upgrades(io, TowerToHyperService::new(service)));
    // hyper waits without limit for the bytes that tell the version of HTTP.
    let silent = async {
        if tokio::time::timeout(FIRST_REQUEST_TIMEOUT, is_used.cancelled()).await.is_ok() {
            std::future::pending().await
        }
    };
    let outcome = tokio::select! {
        outcome = served.as_mut() => outcome,
        () = silent => return,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            match tokio::time::timeout(SHUTDOWN_LIMIT, served).await {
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
