//! Audit log: one line for each request, at both ends of the tunnel under the same ID. Requests that stay open, such as
//! terminals, also have a line at their start.
//!
//! The tracing target is `audit`, so that these lines can be filtered. Servers without tunnels use [`log()`].

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode, request};
use http_body::{Body as _, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::refusal::Refusal;
use crate::body::{self, Body, BoxError};
use crate::headers::{REQUEST_ID, USER};

/// Longest logged path, in characters.
const LONGEST: usize = 1024;

/// Audit record of a request. It is logged when it is dropped.
#[derive(Debug)]
pub struct AuditRecord {
    /// Request ID, the same at both ends of the tunnel.
    pub id: String,
    /// Empty if the caller is unknown.
    pub user: String,
    /// The agent whose cluster is addressed; empty if unknown.
    pub agent: String,
    pub method: Method,
    /// Kubernetes' verb, such as `list`.
    pub verb: &'static str,
    /// Without host and query.
    pub path: String,
    began: Instant,
    outcome: Outcome,
    sent: u64,
    received: u64,
}

/// The authenticated user. A server's login adds it to requests and, for [`log()`], to responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User(pub String);

/// Middleware that logs requests, including refused ones.
pub async fn log(request: Request, next: Next) -> Response {
    let id = uuid::Uuid::new_v4().to_string();
    let mut record = AuditRecord::new(id, request.method().clone(), request.uri().path());
    let response = next.run(request).await;
    if let Some(User(name)) = response.extensions().get() {
        record.user.clone_from(name);
    }
    let length = response.body().size_hint().exact().and_then(|length| usize::try_from(length).ok());
    record.finish_answered(response.status(), length.unwrap_or_default());
    response
}

#[derive(Debug)]
enum Outcome {
    /// The request was dropped before it was answered.
    Abandoned,
    Refused(Refusal),
    Answered {
        status: StatusCode,
        complete: bool,
    },
}

impl AuditRecord {
    pub fn new(id: String, method: Method, path: &str) -> Self {
        Self {
            id,
            user: String::new(),
            agent: String::new(),
            method,
            verb: "",
            path: path.chars().take(LONGEST).collect(),
            began: Instant::now(),
            outcome: Outcome::Abandoned,
            sent: 0,
            received: 0,
        }
    }

    /// For a request that a principal has authenticated and forwarded.
    pub fn forwarded(head: &request::Parts) -> Self {
        let text = |name| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let mut record = Self::new(text(REQUEST_ID).to_owned(), head.method.clone(), head.uri.path());
        record.user = text(USER).to_owned();
        record
    }

    /// Logs the start of a request that stays open.
    pub fn log_start(&self) {
        let Self { id, user, agent, method, verb, path, .. } = self;
        tracing::info!(target: "audit", stage = "begin", id, user, agent, %method, verb, path);
    }

    pub fn finish_refused(mut self, refusal: &Refusal) {
        self.outcome = Outcome::Refused(refusal.clone());
    }

    /// Records a response whose body of `length` bytes is complete.
    pub fn finish_answered(mut self, status: StatusCode, length: usize) {
        self.outcome = Outcome::Answered { status, complete: true };
        self.sent = length as u64;
    }

    /// Counts the bytes of the response. The record is logged when the body is dropped.
    pub fn count_body<B>(mut self, status: StatusCode, body: B) -> Body
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        self.outcome = Outcome::Answered { status, complete: body.is_end_stream() };
        body::boxed(Followed { body, record: Some(self) })
    }

    /// Records the bytes that an upgraded connection carried, to the cluster and from it.
    pub fn finish_upgraded(mut self, outcome: Result<(u64, u64), std::io::Error>) {
        self.outcome =
            Outcome::Answered { status: StatusCode::SWITCHING_PROTOCOLS, complete: outcome.is_ok() };
        (self.received, self.sent) = outcome.unwrap_or_default();
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        let Self { id, user, agent, method, verb, path, began, outcome, sent, received } = self;
        let seconds = began.elapsed().as_secs_f64();
        match outcome {
            Outcome::Abandoned => tracing::info!(
                target: "audit", stage = "abandoned", id, user, agent, %method, verb, path, seconds
            ),
            Outcome::Refused(Refusal { code, label, message }) => tracing::info!(
                target: "audit", stage = "refused", id, user, agent, %method, verb, path,
                status = code.as_u16(), reason = label, message, seconds
            ),
            Outcome::Answered { status, complete } => tracing::info!(
                target: "audit", stage = "end", id, user, agent, %method, verb, path,
                status = status.as_u16(), complete, sent, received, seconds
            ),
        }
    }
}

/// Counts the bytes of a response. Trailers are dropped; Kubernetes sends none.
struct Followed<B> {
    body: B,
    record: Option<AuditRecord>,
}

impl<B> Drop for Followed<B> {
    fn drop(&mut self) {
        let record = self.record.take();
        // Logged in a task, so that the last piece of the response does not wait for it. If the runtime stops first, it
        // drops the task, which logs the record, too.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(record) });
        }
    }
}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin> http_body::Body for Followed<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let data = loop {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => break Some(data),
                    Err(_trailers) => {}
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => break None,
            }
        };
        // A body of known length is not polled again after its last piece.
        let is_over = data.is_none() || self.body.is_end_stream();
        if let Some(record) = &mut self.record
            && let Outcome::Answered { complete, .. } = &mut record.outcome
        {
            *complete |= is_over;
            record.sent += data.as_ref().map_or(0, Bytes::len) as u64;
        }
        Poll::Ready(data.map(|data| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use http_body_util::{BodyExt as _, Full};
    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the log lines that `act` causes.
    fn written(act: impl FnOnce(AuditRecord)) -> Vec<Value> {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt().json().with_writer(move || writer.clone()).finish();
        tracing::subscriber::with_default(subscriber, || {
            let mut record = AuditRecord::new("id-1".into(), Method::GET, "/api/v1/pods");
            record.user = "alice".into();
            record.agent = "edge".into();
            record.verb = "list";
            act(record);
        });
        let lines = String::from_utf8(lines.0.lock().clone()).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn stages(lines: &[Value]) -> Vec<&str> {
        lines.iter().map(|line| line["fields"]["stage"].as_str().unwrap()).collect()
    }

    fn drain(mut body: Body) {
        let waker = std::task::Waker::noop();
        let mut frames =
            std::pin::pin!(async { while body.frame().await.is_some_and(|frame| frame.is_ok()) {} });
        assert!(Future::poll(frames.as_mut(), &mut Context::from_waker(waker)).is_ready());
    }

    #[test]
    fn request_has_one_line_with_all_fields() {
        let lines =
            written(|record| drain(record.count_body(StatusCode::OK, Full::new(Bytes::from("12345")))));
        assert_eq!(stages(&lines), ["end"]);
        assert_eq!(lines[0]["target"], "audit");
        let fields = &lines[0]["fields"];
        for (field, expected) in [
            ("id", Value::from("id-1")),
            ("user", "alice".into()),
            ("agent", "edge".into()),
            ("method", "GET".into()),
            ("verb", "list".into()),
            ("path", "/api/v1/pods".into()),
            ("status", 200.into()),
            ("complete", true.into()),
            ("sent", 5.into()),
        ] {
            assert_eq!(fields[field], expected, "{field}");
        }
    }

    #[test]
    fn refused_incomplete_and_abandoned_differ() {
        let refusal = Refusal::new(StatusCode::FORBIDDEN, "policy", "no");
        let lines = written(|record| record.finish_refused(&refusal));
        assert_eq!((stages(&lines), &lines[0]["fields"]["reason"]), (vec!["refused"], &"policy".into()));

        let lines =
            written(|record| drop(record.count_body(StatusCode::OK, Full::new(Bytes::from("12345")))));
        assert_eq!((stages(&lines), &lines[0]["fields"]["complete"]), (vec!["end"], &false.into()));

        assert_eq!(stages(&written(drop)), ["abandoned"]);
    }

    #[test]
    fn line_is_written_even_if_runtime_ends() {
        let lines = written(|record| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                drain(record.count_body(StatusCode::OK, Full::new(Bytes::from("12345"))))
            });
        });
        assert_eq!(stages(&lines), ["end"]);
    }

    #[test]
    fn upgraded_request_has_begin_and_end_lines() {
        let lines = written(|record| {
            record.log_start();
            record.finish_upgraded(Ok((10, 20)));
        });
        assert_eq!(stages(&lines), ["begin", "end"]);
        let end = &lines[1]["fields"];
        assert_eq!((&end["status"], &end["received"], &end["sent"]), (&101.into(), &10.into(), &20.into()));
    }
}
