//! The client of gRPC over WebSocket.

use std::error::Error as _;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use http_body::Frame as BodyFrame;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming as HttpBody;
use hyper::upgrade::Upgraded;
use parking_lot::Mutex;
use tiphys_core::process::tasks;
use tiphys_core::security::tls::Alpn;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;

use super::body::{self, Parts};
use super::frame::{self, Frame, Malformed};
use super::socket::{self, Activity, CallError, Reader, Writer};
use super::{HTTP_HEAD, LARGEST_MESSAGE, LINGER, PROTOCOL};
use crate::headers::has_item;
use crate::transport::connect::{self, Connected};
use crate::transport::{DialOptions, Error, Keepalive};

/// An unused first connection is discarded after this time, because the other side may have closed it.
const MAX_IDLE: Duration = Duration::from_secs(5);
/// Longest response without a WebSocket whose text is quoted in the error, in bytes.
const MAX_TEXT: usize = 1024;
/// Time to read that text.
const TEXT_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls a principal. Every call opens its own connection.
pub(in crate::transport) struct Client {
    options: DialOptions,
    /// Opened by [`Client::dial`], and used by the first call.
    first: Mutex<Option<(Instant, Connected)>>,
}

impl Client {
    /// Connects, to check that the principal can be reached and trusted. A rejected client certificate is reported only
    /// by the first call.
    pub(in crate::transport) async fn dial(options: &DialOptions) -> Result<Self, Error> {
        let deadline = Instant::now() + options.connect_timeout;
        let connected = connect::connect(options, Some(Alpn::Http1), deadline).await?;
        Ok(Self { options: options.clone(), first: Mutex::new(Some((Instant::now(), connected))) })
    }

    /// # Errors
    /// If the connection fails, the status is `Unavailable`, and its source is an [`Error`].
    pub(in crate::transport) async fn call(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let upgraded = self.upgrade(&head).await.map_err(unavailable)?;
        let timeout = self.options.keepalive_timeout;
        let keepalive = self.options.keepalive_interval.map(|interval| Keepalive { interval, timeout });
        let opened = socket::open(upgraded, Role::Client, LARGEST_MESSAGE, keepalive).await;
        let (parts, received) = mpsc::channel(1);
        let (answer, answered) = oneshot::channel();
        let carried = AbortOnDropHandle::new(tasks::spawn(run_call(opened, body, answer, parts)));
        let headers = answered.await.map_err(|_| Status::internal("the websocket's task has ended"))??;
        let mut response = Response::new(body::body(received, None, Some(carried)));
        *response.version_mut() = Version::HTTP_2;
        *response.headers_mut() = headers;
        Ok(response)
    }

    async fn upgrade(&self, head: &http::request::Parts) -> Result<Upgraded, Error> {
        let options = &self.options;
        let deadline = Instant::now() + options.connect_timeout;
        let waiting = self.first.lock().take().filter(|(since, _)| since.elapsed() < MAX_IDLE);
        let connected = match waiting {
            Some((_, connected)) => connected,
            None => connect::connect(options, Some(Alpn::Http1), deadline).await?,
        };
        let handshake = shake_hands(options, connected, head);
        options.within(deadline, "websocket handshake", handshake).await?
    }
}

/// Upgrades the connection to a WebSocket.
async fn shake_hands(
    options: &DialOptions,
    connected: Connected,
    head: &http::request::Parts,
) -> Result<Upgraded, Error> {
    let target = options.target();
    let broke = |error: hyper::Error| handshake_error(&target, &error);
    let (mut sender, _carried) = connect::http1(connected, HTTP_HEAD).await.map_err(broke)?;
    let key = generate_key();
    let request = handshake_request(options, head, &key)?;
    let mut answer = sender.send_request(request).await.map_err(broke)?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = answer.status();
        return Err(Error::WebSocketRefused { target, status, said: response_text(answer).await });
    }
    let accepts = |name, protocol| has_item(answer.headers(), name, protocol);
    // The server of argocd-agent does not name the chosen subprotocol.
    let names_none = !answer.headers().contains_key(SEC_WEBSOCKET_PROTOCOL);
    if !accepts(UPGRADE, "websocket") || !(names_none || accepts(SEC_WEBSOCKET_PROTOCOL, PROTOCOL)) {
        return Err(Error::NotWebSocket { target, reason: "it upgrades to something else".to_owned() });
    }
    let accepted = answer.headers().get(SEC_WEBSOCKET_ACCEPT);
    if accepted.is_none_or(|value| value.as_bytes() != derive_accept_key(key.as_bytes()).as_bytes()) {
        return Err(Error::NotWebSocket { target, reason: "it answers another handshake".to_owned() });
    }
    hyper::upgrade::on(&mut answer).await.map_err(broke)
}

/// The request of the handshake, which also has the call's headers.
fn handshake_request(
    options: &DialOptions,
    head: &http::request::Parts,
    key: &str,
) -> Result<Request<Empty<Bytes>>, Error> {
    let target = options.target();
    let bad = |_| Error::BadHost { host: options.host.clone() };
    let mut headers = HeaderMap::with_capacity(head.headers.len() + 6);
    headers.insert(HOST, HeaderValue::try_from(&target).map_err(bad)?);
    for (name, value) in &head.headers {
        if ![HOST, CONNECTION, UPGRADE, CONTENT_LENGTH, TRANSFER_ENCODING].contains(name) {
            headers.append(name, value.clone());
        }
    }
    // The server of argocd-agent accepts only this exact value.
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));
    headers.insert(SEC_WEBSOCKET_KEY, HeaderValue::try_from(key).map_err(bad)?);
    let request = Request::get(head.uri.path()).body(Empty::new());
    let mut request = request.map_err(|_| Error::BadHost { host: target })?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Text of a response without a WebSocket. A proxy's text may explain more than its status. HTML is left out.
async fn response_text(answer: Response<HttpBody>) -> String {
    let collected = timeout(TEXT_TIMEOUT, Limited::new(answer.into_body(), MAX_TEXT).collect()).await;
    let Ok(Ok(body)) = collected else { return String::new() };
    let text = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    let is_text = !text.trim_start().starts_with('<');
    if is_text { text.trim().chars().filter(|c| !c.is_control()).collect() } else { String::new() }
}

/// Converts an error that occurred before the response to the handshake.
fn handshake_error(target: &str, error: &hyper::Error) -> Error {
    let target = target.to_owned();
    if error.is_parse() {
        return Error::NotWebSocket { target, reason: "it does not speak http/1.1".to_owned() };
    }
    let during = "during the websocket handshake";
    let mut sources = std::iter::successors(error.source(), |cause| (*cause).source());
    match sources.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(error) => Error::from_tls(&target, connect::clone_error(error), during),
        None => Error::Closed { target, during },
    }
}

fn unavailable(error: Error) -> Status {
    let mut status = Status::unavailable(error.to_string());
    status.set_source(Arc::new(error));
    status
}

type Answer = oneshot::Sender<Result<HeaderMap, Status>>;

/// Runs a call to its end.
async fn run_call(
    (mut writer, mut reader, life): (Writer, Reader, Activity),
    body: Body,
    answer: Answer,
    parts: Parts,
) {
    let mut answer = Some(answer);
    let outcome = {
        let mut heard = pin!(read_answer(&mut reader, &mut answer, &parts));
        tokio::select! {
            biased;
            heard = &mut heard => heard,
            broken = write_request(&mut writer, body) => match broken {
                // The other side may have said why it closed the connection.
                CallError::Network(_) => timeout(LINGER, heard).await.unwrap_or(Err(broken)),
                _ => Err(broken),
            },
            broken = life.timed_out() => Err(broken),
        }
    };
    let Err(broken) = outcome else {
        // The answer is complete, and a failure to close the WebSocket does not matter.
        _ = writer.close(CloseCode::Normal, "").await;
        return;
    };
    tracing::debug!(error = %broken, "a call over websocket broke");
    let status = broken.status();
    // The caller may have dropped the call.
    match answer {
        Some(answer) => _ = answer.send(Err(status)),
        None => _ = parts.send(Err(status)).await,
    }
    if let Some(code) = broken.fault() {
        _ = writer.close(code, &broken.to_string()).await;
    }
}

/// Sends the request, and then pings until the call ends. Returns only on failure.
async fn write_request(writer: &mut Writer, body: Body) -> CallError {
    let spoken = async {
        writer.send_body(body).await?;
        writer.send_frame(frame::END).await?;
        writer.with_pings(std::future::pending::<()>()).await
    };
    spoken.await.err().unwrap_or_else(|| CallError::Closed(String::new()))
}

/// Receives the answer: first the headers, then the parts of the body.
async fn read_answer(
    reader: &mut Reader,
    answer: &mut Option<Answer>,
    parts: &Parts,
) -> Result<(), CallError> {
    let Frame::Metadata(lines) = reader.next().await? else {
        return Err(Malformed::Order("the answer does not begin with metadata").into());
    };
    let headers = frame::headers(&lines)?;
    let is_all = headers.contains_key("grpc-status");
    let Some(answer) = answer.take() else { return Ok(()) };
    if answer.send(Ok(headers)).is_err() {
        return Ok(());
    }
    loop {
        let part = match is_all {
            true => None,
            false => Some(match reader.next().await? {
                Frame::Message(message) => BodyFrame::data(message),
                Frame::Metadata(lines) => BodyFrame::trailers(frame::headers(&lines)?),
            }),
        };
        let is_last = !part.as_ref().is_some_and(BodyFrame::is_data);
        if parts.send(Ok(part)).await.is_err() || is_last {
            return Ok(());
        }
    }
}
