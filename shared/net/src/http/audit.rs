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
use tiphys_core::body::{self, Body, BoxError};
use tiphys_model::headers::{REQUEST_ID, USER};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::refusal::Refusal;

/// A request's path is cut off after this many characters in the audit log.
const MAX_PATH_CHARS: usize = 1024;

/// The audit record of one request. It is written to the log when it is dropped, so no request goes unlogged.
#[derive(Debug)]
pub struct AuditRecord {
    /// The ID of the request. For the resource proxy, it is the same at both ends of the tunnel.
    pub id: String,
    /// The name of the user who sent the request. It is empty if the caller is unknown.
    pub user: String,
    /// The name of the agent whose cluster the request is for. It is empty if the agent is unknown.
    pub agent: String,
    pub method: Method,
    /// The Kubernetes verb of the request, such as `list`. It is empty unless the server that handles the request has set it.
    pub verb: &'static str,
    /// The path of the request's URL, without host and query.
    pub path: String,
    began: Instant,
    outcome: Outcome,
    /// The number of bytes that were sent to the client.
    sent: u64,
    /// The number of bytes that were received from the client. They are counted only for upgraded connections.
    received: u64,
}

/// The name of the authenticated user. A server's login middleware adds it as an extension to the request, and also to
/// the response, where [`log()`] reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User(pub String);

/// An axum middleware that writes an audit record for each request, including refused ones.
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

/// How a request has ended so far: abandoned, refused or answered. Each record begins as abandoned, and is logged so unless
/// something else is recorded.
#[derive(Debug)]
enum Outcome {
    /// The request was dropped before it was answered.
    Abandoned,
    Refused(Refusal),
    Answered {
        status: StatusCode,
        /// True if the response was passed on up to its end.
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
            path: path.chars().take(MAX_PATH_CHARS).collect(),
            began: Instant::now(),
            outcome: Outcome::Abandoned,
            sent: 0,
            received: 0,
        }
    }

    /// Starts the record of a request that a principal has authenticated and forwarded. The request's ID and user are taken
    /// from the headers that the principal has set.
    pub fn forwarded(head: &request::Parts) -> Self {
        let text = |name| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let mut record = Self::new(text(REQUEST_ID).to_owned(), head.method.clone(), head.uri.path());
        record.user = text(USER).to_owned();
        record
    }

    /// Logs the start of a request that stays open, such as a watch or a terminal. Its end is still logged in a second line.
    pub fn log_start(&self) {
        let Self { id, user, agent, method, verb, path, .. } = self;
        tracing::info!(target: "audit", stage = "begin", id, user, agent, %method, verb, path);
    }

    /// Logs the request as refused.
    pub fn finish_refused(mut self, refusal: &Refusal) {
        self.outcome = Outcome::Refused(refusal.clone());
    }

    /// Logs the request as answered, with a complete body of `length` bytes.
    pub fn finish_answered(mut self, status: StatusCode, length: usize) {
        self.outcome = Outcome::Answered { status, complete: true };
        self.sent = length as u64;
    }

    /// Wraps the body of the response, to count its bytes. The record is logged when the returned body is dropped.
    pub fn count_body<B>(mut self, status: StatusCode, body: B) -> Body
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        self.outcome = Outcome::Answered { status, complete: body.is_end_stream() };
        body::boxed(AuditedBody { body, record: Some(self) })
    }

    /// Logs an upgraded connection that has ended. `outcome` has the number of bytes to the cluster, and from it. After an error,
    /// the connection is logged as incomplete, with no bytes.
    pub fn finish_upgraded(mut self, outcome: Result<(u64, u64), std::io::Error>) {
        self.outcome =
            Outcome::Answered { status: StatusCode::SWITCHING_PROTOCOLS, complete: outcome.is_ok() };
        let (to_cluster, from_cluster) = outcome.unwrap_or_default();
        self.received = to_cluster;
        self.sent = from_cluster;
    }
}

impl Drop for AuditRecord {
    /// Writes the record to the audit log, with the fields that its outcome has.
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

/// A response body that counts its bytes in an audit record, and logs the record when it is dropped. Trailers are left
/// out; Kubernetes sends none.
struct AuditedBody<B> {
    body: B,
    record: Option<AuditRecord>,
}

impl<B> Drop for AuditedBody<B> {
    fn drop(&mut self) {
        let record = self.record.take();
        // The record is logged in a task, so that the last piece of the response does not wait for the log. If the runtime
        // stops first, it drops the task, which also logs the record.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(record) });
        }
    }
}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin> http_body::Body for AuditedBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    /// Returns the next data frame, and updates the record's byte count and whether the response is complete.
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
        // hyper does not poll a body of known length again after its last piece, so the end must be noticed here.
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
                drain(record.count_body(StatusCode::OK, Full::new(Bytes::from("12345"))));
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
