//! Container logs from argocd-agent: requested by an event, and received on a stream.
//!
//! argocd-agent handles no other event while it sends a log without `follow`. A client that does not read would block it,
//! so such a log may take [`WHOLE_LOG_TIMEOUT`] at most.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use jiff::Timestamp;
use tiphys_core::body;
use tiphys_core::process::tasks;
use tiphys_model::api_request::{ApiRequest, ResourcePath};
use tiphys_model::stream_requests::LogRequest;
use tiphys_model::{AgentName, EventKind, Payload, Target};
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::proxy_answer::ProxyAnswer;
use tiphys_net::http::refusal::Refusal;
use tiphys_proto::log_stream::LogStreamData;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use super::super::{Proxy, bad_request};
use super::pending_requests;
use super::streams::{LogStream, Streams};
use super::timestamps::TimestampRemover;
use super::translate::{is_on, parameters, unsupported_request};
use crate::fleet::sessions::Agent;

/// Time limit for sending a whole log that is requested without `follow`. argocd-agent's principal has the same limit.
const WHOLE_LOG_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the response to a request with `follow` is held back, in case the agent refuses the request. After that the
/// response begins without data, because a container may be silent for hours.
const FIRST_DATA_WAIT: Duration = Duration::from_secs(2);
/// An agent's error text is cut to this many characters before the client gets it.
const MAX_ERROR_TEXT: usize = 1024;

impl Proxy {
    /// Asks argocd-agent for a container's log, and returns a response that streams it. The response is held back until the
    /// first data arrives, so that an error of the agent can still become an HTTP status. With `follow`, it is held back for
    /// `FIRST_DATA_WAIT` at most.
    pub(super) async fn log(
        &self,
        record: &AuditRecord,
        agent: &Agent,
        asked: &ApiRequest,
        path: &ResourcePath,
        query: Option<&str>,
    ) -> Result<ProxyAnswer, Refusal> {
        let (request, bytes_left) = read_options(asked, path, query)?;
        let follows = request.follow;
        let timestamp_remover = (!request.timestamps).then(TimestampRemover::default);
        let deadline = Instant::now() + WHOLE_LOG_TIMEOUT;

        let streams = agent.state::<Streams>();
        let permit = streams.reserve()?;
        let session = pending_requests::session(agent)?;
        let kind = EventKind::Verb("GET".into());
        let payload = |uuid| Payload::LogRequest(LogRequest { uuid, ..request });
        let LogStream { first, messages, end, cut } =
            pending_requests::ask(agent, &streams.logs, Target::ContainerLog, kind, payload).await?;

        // The body cannot enforce the time limit if the client does not read it, so a task does.
        let timer = if follows { None } else { Some(cancel_at(deadline, cut.clone())) };
        let mut log = LogRelay {
            agent: agent.name.clone(),
            uuid: first.request_uuid.clone(),
            first: Some(first),
            messages,
            end: Some(end),
            timestamp_remover,
            bytes_left,
            session,
            stop: self.principal.stop.clone(),
            cut,
            _timer: timer,
            _permit: permit,
        };

        let wait = if follows { FIRST_DATA_WAIT } else { WHOLE_LOG_TIMEOUT };
        let first_piece = match tokio::time::timeout(wait, log.next()).await {
            Ok(Some(piece)) => Some(piece?),
            // The log is empty, or the container is silent so far.
            Ok(None) | Err(_) => None,
        };
        if asked.long_running {
            record.log_start();
        }
        Ok(log.into_response(first_piece).into())
    }
}

/// Starts a task that cancels `token` at `deadline`, unless the returned handle is dropped before.
fn cancel_at(deadline: Instant, token: CancellationToken) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tasks::spawn(async move {
        tokio::time::sleep_until(deadline).await;
        token.cancel();
    }))
}

/// A container log that is being passed from argocd-agent to a client.
struct LogRelay {
    agent: AgentName,
    /// The UUID of the request, which each message of the agent must have.
    uuid: String,
    /// The message that opened the stream, until it has been passed on.
    first: Option<LogStreamData>,
    messages: Streaming<LogStreamData>,
    /// Ends the agent's gRPC call with a status. It is `None` when the log has ended.
    end: Option<oneshot::Sender<Result<(), Status>>>,
    /// Removes the timestamps that argocd-agent always sends, or is `None` if the client has asked for them.
    timestamp_remover: Option<TimestampRemover>,
    /// How many more bytes the client may get, if it has set `limitBytes`.
    bytes_left: Option<u64>,
    /// Cancelled when the agent disconnects.
    session: CancellationToken,
    /// Cancelled when the principal stops.
    stop: CancellationToken,
    /// Cancelled when a log without `follow` takes too long.
    cut: CancellationToken,
    _timer: Option<AbortOnDropHandle<()>>,
    _permit: OwnedSemaphorePermit,
}

impl LogRelay {
    /// Returns the HTTP response whose body is `first_piece`, which was read already, followed by the rest of the log.
    fn into_response(self, first_piece: Option<Bytes>) -> Response<body::Body> {
        let rest = futures::stream::unfold(self, async |mut log| Some((log.next().await?, log)));
        let pieces = futures::stream::iter(first_piece.map(Ok)).chain(rest);
        let frames = pieces.map(|piece| piece.map(Frame::data).map_err(|refusal: Refusal| refusal.message));

        let mut response = Response::new(body::boxed(StreamBody::new(frames)));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        response
    }

    /// Returns the next non-empty piece of the log, or `None` after its end, an error, or the client's `limitBytes`.
    /// Cancelling this future loses no data.
    async fn next(&mut self) -> Option<Result<Bytes, Refusal>> {
        while self.end.is_some() && self.bytes_left != Some(0) {
            match self.piece().await {
                Ok(piece) if piece.is_empty() => {}
                Ok(piece) => return Some(Ok(piece)),
                Err(refusal) => {
                    self.end = None;
                    return Some(Err(refusal));
                }
            }
        }
        self.end = None;
        None
    }

    /// Reads the agent's next message, and returns the text that the client gets of it, which may be empty. An error or the
    /// end of the log in the message ends the agent's call.
    async fn piece(&mut self) -> Result<Bytes, Refusal> {
        let message = self.message().await?;
        if message.request_uuid != self.uuid {
            self.finish(Err(Status::invalid_argument("the stream is of another request")));
            return Err(ended_early("it sent data of another request"));
        }
        if !message.error.is_empty() {
            let text: String = message.error.chars().take(MAX_ERROR_TEXT).collect();
            self.finish(Err(Status::internal(text.clone())));
            // The agent passes on only the text of its API server's answer.
            return Err(Refusal::new(status_of(&text), "agent_error", text));
        }

        let mut piece = match &mut self.timestamp_remover {
            Some(remover) => remover.push(&message.data),
            None => message.data,
        };
        if message.eof {
            if let Some(remover) = &mut self.timestamp_remover {
                piece = [piece, remover.end()].concat().into();
            }
            self.finish(Ok(()));
        }
        if let Some(left) = &mut self.bytes_left {
            piece.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= piece.len() as u64;
        }
        Ok(piece)
    }

    /// Waits for the agent's next message. Fails if the stream ends first, the agent disconnects, the time limit passes, or
    /// the principal stops.
    async fn message(&mut self) -> Result<LogStreamData, Refusal> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {
                Err(Refusal::new(StatusCode::BAD_GATEWAY, "tunnel_broken", "the principal stops"))
            }
            () = self.session.cancelled() => Err(pending_requests::disconnected(&self.agent)),
            () = self.cut.cancelled() => {
                let why = format!("a log that is not followed may take {WHOLE_LOG_TIMEOUT:?} at most");
                Err(Refusal::new(StatusCode::GATEWAY_TIMEOUT, "timeout", why))
            }
            message = self.messages.message() => match message {
                Ok(Some(message)) => Ok(message),
                Ok(None) => Err(ended_early("it gave no reason")),
                Err(status) => {
                    Err(ended_early(&status.message().chars().take(MAX_ERROR_TEXT).collect::<String>()))
                }
            },
        }
    }

    /// Ends the agent's gRPC call with this outcome.
    fn finish(&mut self, outcome: Result<(), Status>) {
        if let Some(end) = self.end.take() {
            // Sending fails only if the agent has disconnected, and then the call has ended already.
            let _ = end.send(outcome);
        }
    }
}

fn ended_early(why: &str) -> Refusal {
    let why = format!("the agent ended the log early: {why}");
    Refusal::new(StatusCode::BAD_GATEWAY, "tunnel_broken", why)
}

/// Translates the query of a request for a log. Returns the request for argocd-agent, and the client's `limitBytes`.
fn read_options(
    asked: &ApiRequest,
    path: &ResourcePath,
    query: Option<&str>,
) -> Result<(LogRequest, Option<u64>), Refusal> {
    let parameters = parameters(query)?;
    if parameters.get("stream").is_some_and(|stream| stream != "All") {
        return Err(unsupported_request(asked, "it does not tell stdout from stderr"));
    }
    let is_on = |name: &str| parameters.get(name).is_some_and(|value| is_on(value));
    let number = |name: &str| {
        let number = parameters.get(name).map(|value| value.parse::<i64>()).transpose();
        number.map_err(|_| bad_request(format!("the parameter {name} is not a number")))
    };
    // argocd-agent would send the whole log if it could not read the time.
    let since_time = parameters.get("sinceTime").map(|time| time.parse::<Timestamp>()).transpose();
    let since_time =
        since_time.map_err(|_| bad_request("the parameter sinceTime is not a time of RFC 3339"))?;
    let limit = number("limitBytes")?;
    if limit.is_some_and(|limit| limit < 1) {
        return Err(bad_request("the parameter limitBytes must be positive"));
    }
    let timestamps = is_on("timestamps");
    let request = LogRequest {
        uuid: String::new(),
        namespace: path.namespace.clone(),
        pod_name: path.name.clone(),
        container: parameters.get("container").cloned().unwrap_or_default(),
        follow: is_on("follow"),
        tail_lines: number("tailLines")?,
        since_seconds: number("sinceSeconds")?,
        since_time: since_time.map(|time| time.to_string()).unwrap_or_default(),
        timestamps,
        previous: is_on("previous"),
        insecure_skip_tls_verify_backend: is_on("insecureSkipTLSVerifyBackend"),
        // If the timestamps are removed here, the limit is applied here too, because the agent would count them.
        limit_bytes: if timestamps { limit } else { None },
    };
    Ok((request, limit.map(i64::unsigned_abs)))
}

/// Guesses the HTTP status of an API server's error from its text, because argocd-agent passes on only the text.
fn status_of(text: &str) -> StatusCode {
    let of_container = ["container ", "a container name must", "previous terminated container "];
    if of_container.iter().any(|start| text.starts_with(start)) {
        StatusCode::BAD_REQUEST
    } else if text.ends_with(" not found") {
        StatusCode::NOT_FOUND
    } else if text.contains(" is forbidden: ") {
        StatusCode::FORBIDDEN
    } else {
        StatusCode::BAD_GATEWAY
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn read(query: &str) -> Result<(LogRequest, Option<u64>), Refusal> {
        let path = "/api/v1/namespaces/n/pods/p/log";
        let asked = ApiRequest::parse(&Method::GET, path, Some(query)).unwrap();
        let tiphys_model::api_request::Target::Resource(path) = &asked.target else { unreachable!() };
        read_options(&asked, path, Some(query))
    }

    #[test]
    fn log_query_becomes_log_request() {
        let query = "container=c&follow=1&previous&timestamps=true&tailLines=5&sinceSeconds=6&limitBytes=7\
             &sinceTime=2026-11-21T20:00:00%2B01:00&insecureSkipTLSVerifyBackend=true&follow=false&stream=All&pretty=true";
        let request = LogRequest {
            namespace: "n".into(),
            pod_name: "p".into(),
            container: "c".into(),
            follow: true,
            tail_lines: Some(5),
            since_seconds: Some(6),
            since_time: "2026-11-21T19:00:00Z".into(),
            timestamps: true,
            previous: true,
            insecure_skip_tls_verify_backend: true,
            limit_bytes: Some(7),
            ..LogRequest::default()
        };
        assert_eq!(read(query).unwrap(), (request, Some(7)));
        let (plain, limit) = read("limitBytes=7&follow=false").unwrap();
        assert_eq!((plain.limit_bytes, limit, plain.follow), (None, Some(7), false));
    }

    #[test]
    fn invalid_log_query_is_refused() {
        for query in
            ["tailLines=x", "sinceSeconds=", "limitBytes=0", "limitBytes=-1", "sinceTime=now", "a=%ff"]
        {
            assert_eq!(read(query).unwrap_err().code, 400, "{query}");
        }
        assert_eq!(read("stream=Stderr").unwrap_err().code, 405);
    }

    #[test]
    fn api_error_text_gives_its_status() {
        for (text, status) in [
            ("pods \"p\" not found", 404),
            ("previous terminated container \"c\" in pod \"p\" not found", 400),
            ("container \"c\" in pod \"p\" is waiting to start: ContainerCreating", 400),
            ("a container name must be specified for pod p, choose one of: [a b]", 400),
            ("pods \"p\" is forbidden: User \"a\" cannot get resource \"pods/log\"", 403),
            ("dial tcp: connection refused", 502),
        ] {
            assert_eq!(status_of(text), status, "{text}");
        }
    }
}
