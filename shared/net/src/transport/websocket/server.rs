//! The server of gRPC over WebSocket.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Version};
use http_body::Frame as BodyFrame;
use hyper::body::Incoming as HttpBody;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use tiphys_core::process::tasks::Tasks;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::body::{self, Parts};
use super::frame::{self, Frame, Malformed};
use super::socket::{self, CallError, Reader, Writer};
use super::{HTTP_HEAD, LINGER, PROTOCOL};
use crate::headers::{has_item, strip_prefixed};
use crate::transport::{Connection, HandshakeError, HandshakeFailure, Keepalive, OnFailure, Peer};

/// Time for a client to send the head of its request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for running calls to end when the principal stops.
const GRACE: Duration = Duration::from_secs(2);
/// Default for the largest message of a call, in bytes. The same as gRPC's.
const LARGEST: usize = 4 << 20;

/// Services and limits of [`WebSocketServer`].
#[derive(Clone)]
pub struct CallOptions {
    pub routes: Routes,
    /// Largest message, in bytes, for methods that need another limit than the default. By path.
    pub largest: Vec<(&'static str, usize)>,
    pub keepalive: Option<Keepalive>,
    pub on_failure: Option<OnFailure>,
}

/// Serves gRPC calls over WebSocket.
#[derive(Clone)]
pub struct WebSocketServer {
    calls: Arc<CallOptions>,
    tasks: Tasks,
    cancel: CancellationToken,
}

/// Status and text of the response to a request that is not a valid handshake.
type Refusal = (StatusCode, &'static str);

impl WebSocketServer {
    /// Calls run as tasks of `tasks`, and end soon after `cancel`.
    pub fn new(calls: CallOptions, tasks: Tasks, cancel: CancellationToken) -> Self {
        Self { calls: Arc::new(calls), tasks, cancel }
    }

    pub async fn serve(self, mut connections: mpsc::Receiver<Connection>) {
        while let Some(Some(connection)) = self.cancel.run_until_cancelled(connections.recv()).await {
            self.tasks.spawn(self.clone().connection(connection));
        }
    }

    /// Serves a connection until its upgrade to a WebSocket has succeeded or been refused.
    async fn connection(self, connection: Connection) {
        let peer = connection.peer().clone();
        let service = service_fn(|request| {
            let answer = self.answer(request, peer.clone());
            async move { Ok::<_, Infallible>(answer) }
        });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HTTP_HEAD)
            .serve_connection(TokioIo::new(connection), service)
            .with_upgrades();
        match self.cancel.run_until_cancelled(serving).await {
            Some(Err(error)) if error.is_parse() || error.is_timeout() => {
                self.report(peer.address, error.to_string());
            }
            Some(Err(error)) => {
                tracing::debug!(address = ?peer.address, %error, "an http/1.1 connection broke");
            }
            Some(Ok(())) | None => {}
        }
    }

    fn report(&self, address: Option<SocketAddr>, why: String) {
        let failure = HandshakeFailure { address, bus_name: None, error: HandshakeError::WebSocket(why) };
        failure.report(self.calls.on_failure.as_ref());
    }

    fn answer(&self, mut request: Request<HttpBody>, peer: Peer) -> Response {
        let accepted = match accept(request.method(), request.headers()) {
            Ok(accepted) => accepted,
            Err((status, why)) => {
                self.report(peer.address, why.to_owned());
                return refused(status, why);
            }
        };
        let upgrade = hyper::upgrade::on(&mut request);
        self.tasks.spawn(self.clone().call(upgrade, grpc_request(request, peer)));
        let headers = [
            (CONNECTION, HeaderValue::from_static("Upgrade")),
            (UPGRADE, HeaderValue::from_static("websocket")),
            (SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL)),
            (SEC_WEBSOCKET_ACCEPT, accepted),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }

    /// Runs a call to its end.
    async fn call(self, upgrade: OnUpgrade, request: Request<()>) {
        let upgraded = match upgrade.await {
            Ok(upgraded) => upgraded,
            Err(error) => return tracing::debug!(%error, "a connection broke before it was a websocket"),
        };
        let path = request.uri().path();
        let largest =
            self.calls.largest.iter().find(|(of, _)| *of == path).map_or(LARGEST, |(_, size)| *size);
        let address = request.extensions().get::<Peer>().and_then(|peer| peer.address);
        let (mut writer, mut reader, life) =
            socket::open(upgraded, Role::Server, largest, self.calls.keepalive).await;
        let (parts, received) = mpsc::channel(1);
        let (first_poll, wanted) = oneshot::channel();
        let request = request.map(|()| body::body(received, Some(first_poll), None));
        let outcome = tokio::select! {
            biased;
            said = write_answer(&mut writer, self.calls.routes.clone(), request) => said,
            broken = read_request(&mut reader, wanted, &parts) => Err(broken),
            broken = life.timed_out() => Err(broken),
            () = too_long(&self.cancel) => Err(CallError::Body(Status::unavailable("the principal stops"))),
        };
        let (code, reason) = match outcome {
            Ok(()) => (CloseCode::Normal, String::new()),
            Err(broken) => {
                tracing::debug!(?address, error = %broken, "a call over websocket broke");
                let Some(code) = broken.fault() else { return };
                self.report(address, broken.to_string());
                (code, broken.to_string())
            }
        };
        // The connection is closed in any case.
        _ = timeout(LINGER, socket::close(writer, reader, code, &reason)).await;
    }
}

async fn too_long(cancel: &CancellationToken) {
    cancel.cancelled().await;
    tokio::time::sleep(GRACE).await;
}

/// Checks the request of a handshake. Returns the value of `Sec-WebSocket-Accept`.
fn accept(method: &Method, headers: &HeaderMap) -> Result<HeaderValue, Refusal> {
    let says = |name, word| has_item(headers, name, word);
    if !says(SEC_WEBSOCKET_PROTOCOL, PROTOCOL) {
        return Err((
            StatusCode::UPGRADE_REQUIRED,
            "this port speaks grpc over http/2, or over websocket with the protocol grpc-ws",
        ));
    }
    if !says(CONNECTION, "upgrade") || !says(UPGRADE, "websocket") {
        return Err((
            StatusCode::BAD_REQUEST,
            "the headers that ask for the upgrade are missing: a proxy in between does not pass websockets",
        ));
    }
    if method != Method::GET {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "a websocket must be requested with GET"));
    }
    if !says(SEC_WEBSOCKET_VERSION, "13") {
        return Err((StatusCode::BAD_REQUEST, "only version 13 of websocket is supported"));
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).filter(|key| key.len() == 24);
    match key.map(|key| HeaderValue::try_from(derive_accept_key(key))) {
        Some(Ok(accepted)) => Ok(accepted),
        _ => Err((StatusCode::BAD_REQUEST, "sec-websocket-key is missing or does not have 24 characters")),
    }
}

fn refused(status: StatusCode, why: &'static str) -> Response {
    // Keep-alive is not disabled for the whole connection: hyper would add `close` to the `Connection` header of
    // upgrades, and Go clients would not recognise them.
    let headers = [(CONTENT_TYPE, "text/plain"), (CONNECTION, "close")];
    let mut response = (status, headers, why).into_response();
    if status == StatusCode::UPGRADE_REQUIRED {
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static("websocket"));
    }
    response
}

/// Converts the request of a handshake to that of the gRPC call.
fn grpc_request(request: Request<HttpBody>, peer: Peer) -> Request<()> {
    let (mut head, _) = request.into_parts();
    for name in [HOST, CONNECTION, UPGRADE, CONTENT_LENGTH] {
        head.headers.remove(name);
    }
    strip_prefixed(&mut head.headers, "sec-websocket-");
    head.method = Method::POST;
    head.version = Version::HTTP_2;
    head.extensions.clear();
    head.extensions.insert(peer);
    Request::from_parts(head, ())
}

/// Calls the service, and sends its answer.
async fn write_answer(writer: &mut Writer, routes: Routes, request: Request<Body>) -> Result<(), CallError> {
    let answered = writer.with_pings(routes.oneshot(request)).await?;
    let response = answered.map_err(|error| CallError::Body(Status::internal(error.to_string())))?;
    let (mut head, body) = response.into_parts();
    if head.status != StatusCode::OK {
        // gRPC answers always have the status 200. Others are converted to a gRPC error.
        let status = Status::unknown(format!("the principal answers with {}", head.status));
        _ = status.add_header(&mut head.headers);
    }
    let is_all = head.headers.contains_key("grpc-status");
    writer.send_frame(frame::metadata(&head.headers)).await?;
    if is_all {
        return Ok(());
    }
    let trailers = writer.send_body(body).await?;
    let trailers = trailers.ok_or_else(|| CallError::Body(Status::internal("the answer has no trailers")))?;
    writer.send_frame(frame::metadata(&trailers)).await
}

/// Receives the request, and continues to read after its end, because only reading shows that the client has
/// disconnected. Nothing is read before the handler first polls the body.
async fn read_request(reader: &mut Reader, wanted: oneshot::Receiver<()>, parts: &Parts) -> CallError {
    // An error means that the handler has dropped the body. Reading goes on to notice the client's end.
    _ = wanted.await;
    let mut is_over = false;
    let broken: CallError = loop {
        let part = match reader.next().await {
            Ok(Frame::Message(message)) if !is_over => Some(BodyFrame::data(message)),
            Ok(Frame::Metadata(lines)) if !is_over && lines.is_empty() => None,
            Ok(Frame::Metadata(_)) if !is_over => break Malformed::Order("a client sent metadata").into(),
            Ok(_) => break Malformed::Order("a client sent data after the end").into(),
            Err(broken) => break broken,
        };
        is_over = part.is_none();
        // The handler may have dropped the body, and still send an answer.
        _ = parts.send(Ok(part)).await;
    };
    // If the channel is full, the handler does not read the body, and does not need the error.
    _ = parts.try_send(Err(broken.status()));
    broken
}
