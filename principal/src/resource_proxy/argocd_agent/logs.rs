//! Container logs from argocd-agent: requested by an event, and received on a stream.
//!
//! argocd-agent handles no other event while it sends a log that is not followed. A client that does not read would
//! block it, so such a log may take [`WHOLE`] at most.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use jiff::Timestamp;
use tiphys_core::model::api_request::{ApiRequest, ResourcePath};
use tiphys_core::model::stream_requests::LogRequest;
use tiphys_core::model::{AgentName, EventKind, Payload, Target};
use tiphys_core::process::tasks;
use tiphys_net::body;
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
use crate::agents::Agent;

/// Time limit for a log that is not followed. argocd-agent's principal has the same limit.
const WHOLE: Duration = Duration::from_secs(180);
/// How long the answer of a followed log is delayed, in case the agent refuses the request. After that the answer
/// begins without data, because a container may be silent for hours.
const FIRST_DATA_WAIT: Duration = Duration::from_secs(2);
/// Longest error text of an agent that is passed on, in characters.
const MAX_ERROR_TEXT: usize = 1024;

impl Proxy {
    /// Requests a log, and waits for its first data or a refusal.
    pub(super) async fn log(
        &self,
        record: &AuditRecord,
        agent: &Agent,
        asked: &ApiRequest,
        path: &ResourcePath,
        query: Option<&str>,
    ) -> Result<ProxyAnswer, Refusal> {
        let (request, remaining) = read_options(asked, path, query)?;
        let follows = request.follow;
        let lines = (!request.timestamps).then(TimestampRemover::default);
        let until = Instant::now() + WHOLE;
        let streams = agent.state::<Streams>();
        let place = streams.reserve()?;
        let session = pending_requests::session(agent)?;
        let kind = EventKind::Verb("GET".into());
        let payload = |uuid| Payload::LogRequest(LogRequest { uuid, ..request });
        let LogStream { first, messages, end, cut } =
            pending_requests::ask(agent, &streams.logs, Target::ContainerLog, kind, payload).await?;
        // The body cannot enforce the time limit if the client does not read it, so a task does.
        let limit_task = (!follows).then(|| {
            let cut = cut.clone();
            AbortOnDropHandle::new(tasks::spawn(async move {
                tokio::time::sleep_until(until).await;
                cut.cancel();
            }))
        });
        let mut log = Log {
            agent: agent.name.clone(),
            uuid: first.request_uuid.clone(),
            first: Some(first),
            messages,
            end: Some(end),
            lines,
            remaining,
            session,
            stop: self.principal.stop.clone(),
            cut,
            _limit: limit_task,
            _place: place,
        };
        let wait = if follows { FIRST_DATA_WAIT } else { WHOLE };
        let first = tokio::time::timeout(wait, log.next()).await.ok().flatten().transpose()?;
        if asked.long_running {
            record.log_start();
        }
        let rest = futures::stream::unfold(log, async |mut log| Some((log.next().await?, log)));
        let pieces = futures::stream::iter(first.map(Ok)).chain(rest);
        let frames = pieces.map(|piece| piece.map(Frame::data).map_err(|refusal: Refusal| refusal.message));
        let mut response = Response::new(body::boxed(StreamBody::new(frames)));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        Ok(response.into())
    }
}

struct Log {
    agent: AgentName,
    uuid: String,
    first: Option<LogStreamData>,
    messages: Streaming<LogStreamData>,
    /// `None` after the end.
    end: Option<oneshot::Sender<Result<(), Status>>>,
    /// `None` if the client wants the timestamps.
    lines: Option<TimestampRemover>,
    /// Bytes that the client may still get.
    remaining: Option<u64>,
    session: CancellationToken,
    stop: CancellationToken,
    /// Cancelled when a log that is not followed takes too long.
    cut: CancellationToken,
    _limit: Option<AbortOnDropHandle<()>>,
    _place: OwnedSemaphorePermit,
}

impl Log {
    /// The next piece. Cancel safe.
    async fn next(&mut self) -> Option<Result<Bytes, Refusal>> {
        while self.end.is_some() && self.remaining != Some(0) {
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

    /// The text of the next message, which may be empty.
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
        let mut piece = match &mut self.lines {
            Some(lines) => lines.push(&message.data),
            None => message.data,
        };
        if message.eof {
            if let Some(lines) = &mut self.lines {
                piece = [piece, lines.end()].concat().into();
            }
            self.finish(Ok(()));
        }
        if let Some(left) = &mut self.remaining {
            piece.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= piece.len() as u64;
        }
        Ok(piece)
    }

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
                let why = format!("a log that is not followed may take {WHOLE:?} at most");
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

    fn finish(&mut self, outcome: Result<(), Status>) {
        if let Some(end) = self.end.take() {
            // Fails if the agent has disconnected.
            _ = end.send(outcome);
        }
    }
}

fn ended_early(why: &str) -> Refusal {
    let why = format!("the agent ended the log early: {why}");
    Refusal::new(StatusCode::BAD_GATEWAY, "tunnel_broken", why)
}

/// Returns the request, and the number of bytes that the client gets at most.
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
        // The agent would count the timestamps too, which are removed here.
        limit_bytes: limit.filter(|_| timestamps),
    };
    Ok((request, limit.map(i64::unsigned_abs)))
}

/// The status that an API server uses with this text.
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
        let tiphys_core::model::api_request::Target::Resource(path) = &asked.target else { unreachable!() };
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
