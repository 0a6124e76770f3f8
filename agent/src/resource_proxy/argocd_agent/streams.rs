//! Logs and terminals for argocd-agent principals: requested by an event, sent over a stream that the agent opens. They
//! end with the session.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use tiphys_core::model::Mode;
use tiphys_core::model::api_request::ApiRequest;
use tiphys_core::model::stream_requests::{LogRequest, TerminalRequest};
use tiphys_net::body::{self, Body};
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::refusal::Refusal;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::super::Proxy;
use super::{RESPONSE_TIMEOUT, logs, shorten_id, terminal, translate, uri};
use crate::connection::{Link, LogAndTerminalStreams};

/// Limit of open logs and terminals.
const SENT: usize = 128;
/// Limit of queued requests.
const WAITING: usize = 64;
/// Largest message, in bytes.
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Largest error response of an API server that is read, in bytes.
const REFUSAL: usize = 64 << 10;
/// How long the principal may take to end a stream after the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum StreamRequest {
    Log(LogRequest),
    Terminal(TerminalRequest),
}

impl StreamRequest {
    /// Shortened for log lines.
    fn uuid(&self) -> String {
        shorten_id(match self {
            Self::Log(request) => &request.uuid,
            Self::Terminal(request) => &request.uuid,
        })
    }
}

/// Queue of requests for logs and terminals.
pub(super) struct StreamRequests {
    sender: mpsc::Sender<(Instant, StreamRequest)>,
    /// Locked by the current session.
    waiting: tokio::sync::Mutex<mpsc::Receiver<(Instant, StreamRequest)>>,
    recent: Mutex<super::RecentIds>,
}

impl Default for StreamRequests {
    fn default() -> Self {
        let (sender, waiting) = mpsc::channel(WAITING);
        Self { sender, waiting: tokio::sync::Mutex::new(waiting), recent: Mutex::default() }
    }
}

impl StreamRequests {
    /// Queues a request, unless it is a repeated one.
    pub(super) fn add(&self, wish: StreamRequest) {
        let uuid = wish.uuid();
        if !self.recent.lock().is_new(&uuid) {
            tracing::info!(uuid, "ignored a repeated request for a log or a terminal");
        } else if self.sender.try_send((Instant::now() + RESPONSE_TIMEOUT, wish)).is_err() {
            tracing::warn!(uuid, "too many pending requests for logs and terminals; dropped one");
        }
    }

    /// Answers requests during a session. Dropping the future ends all logs and terminals.
    pub(super) async fn serve(&self, link: &impl Link, mode: Mode, proxy: Option<&Arc<Proxy>>) -> Infallible {
        let mut waiting = self.waiting.lock().await;
        let mut running = JoinSet::new();
        let mut connection: Option<LogAndTerminalStreams> = None;
        loop {
            tokio::select! {
                biased;
                Some(sent) = running.join_next(), if !running.is_empty() => {
                    if !matches!(sent, Ok(true)) {
                        connection = None;
                    }
                }
                Some((until, wish)) = waiting.recv(), if running.len() < SENT => {
                    if until <= Instant::now() {
                        tracing::warn!("a request for a log or a terminal waited too long");
                        continue;
                    }
                    let answers = match connection.take().filter(LogAndTerminalStreams::is_fresh) {
                        Some(answers) => answers,
                        None => match link.log_and_terminal_streams(mode).await {
                            Ok(answers) => answers,
                            Err(error) => {
                                tracing::warn!(%error, "cannot connect to the principal to send a log or open a terminal");
                                continue;
                            }
                        },
                    };
                    connection = Some(answers.clone());
                    let proxy = proxy.cloned();
                    running.spawn(async move {
                        let outcome = match &wish {
                            StreamRequest::Log(request) => logs::answer(proxy, &answers, request).await,
                            StreamRequest::Terminal(request) => {
                                terminal::answer(proxy, &answers, request).await
                            }
                        };
                        log_end(&wish.uuid(), outcome)
                    });
                }
            }
        }
    }
}

/// Logs why a stream ended early. Returns false if the connection to the principal broke.
fn log_end(uuid: &str, outcome: Result<(), Status>) -> bool {
    let Err(status) = outcome else { return true };
    let (code, reason) = (status.code(), status.message());
    // An argocd-agent principal ends the stream with the error that the agent sent.
    let is_connected = matches!(code, Code::Cancelled | Code::NotFound | Code::Internal);
    if is_connected {
        tracing::debug!(uuid, ?code, reason, "the principal ended a log or a terminal");
    } else {
        tracing::warn!(uuid, ?code, reason, "a log or a terminal broke off");
    }
    is_connected
}

/// Waits until the principal ends a stream after the agent's last message.
pub(super) async fn wait_for_end(ended: impl Future<Output = Result<(), Status>>) -> Result<(), Status> {
    match tokio::time::timeout(CLOSE_TIMEOUT, ended).await {
        Ok(outcome) => outcome,
        Err(_) => Err(Status::deadline_exceeded("the principal did not end the stream in time")),
    }
}

pub(super) fn not_served() -> Refusal {
    let why = "the agent does not serve its cluster's API (--enable-resource-proxy false)";
    Refusal::new(StatusCode::FORBIDDEN, "not_served", why)
}

impl Proxy {
    /// Checks a request for a pod's log or terminal, and forwards it to the API server.
    pub(super) async fn ask_pod(
        &self,
        record: &mut AuditRecord,
        (namespace, pod, subresource): (&str, &str, &str),
        pairs: &[(&str, String)],
        headers: &[(http::HeaderName, HeaderValue)],
    ) -> Result<Response<Body>, Refusal> {
        let path = translate::path(["", "v1", namespace, "pods", pod, subresource])?;
        record.path.clone_from(&path);
        let query = translate::query(pairs.iter().map(|(name, value)| (*name, value.as_str())))?;
        let asked = ApiRequest::parse(&Method::GET, &path, query.as_deref())?;
        record.verb = asked.verb;
        self.check_caller()?;
        let mut request = Request::get(uri(&path, query));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let answer = self.forward_allowed(record, &asked, request, Vec::new());
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, answer).await;
        let answer = answer.map_err(|_| {
            let why = format!("the cluster's API server did not begin to answer within {RESPONSE_TIMEOUT:?}");
            Refusal::new(StatusCode::GATEWAY_TIMEOUT, "timeout", why)
        })??;
        if answer.status().is_success() || answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(answer);
        }
        let (head, body) = answer.into_parts();
        let text = match body::read_limited(body, REFUSAL).await {
            Ok(bytes) => serde_json::from_slice::<Value>(&bytes)
                .ok()
                .and_then(|status| Some(status["message"].as_str()?.to_owned()))
                .unwrap_or_else(|| String::from_utf8_lossy(&bytes).chars().take(1024).collect()),
            Err(error) => format!("{}, and its answer cannot be read: {error}", head.status),
        };
        Err(Refusal::new(head.status, "api_server", text))
    }
}
