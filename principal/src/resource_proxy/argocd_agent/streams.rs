//! Streams on which argocd-agent answers requests: one for each log and each terminal.

use std::sync::Arc;

use http::StatusCode;
use tiphys_net::http::refusal::Refusal;
use tiphys_proto::log_stream::LogStreamData;
use tiphys_proto::terminal_stream::TerminalStreamData;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::agents::pending_requests::PendingRequests;

/// Most running requests for logs and terminals of one agent.
const ASKED: usize = 128;
/// Most open streams of one agent, including those that are not matched to a request yet.
const MAX_STREAMS: usize = 160;

pub(crate) struct Streams {
    pub(crate) logs: PendingRequests<LogStream>,
    pub(crate) terminals: PendingRequests<Terminal>,
    request_permits: Arc<Semaphore>,
    stream_permits: Arc<Semaphore>,
}

impl Default for Streams {
    fn default() -> Self {
        Self {
            logs: PendingRequests::default(),
            terminals: PendingRequests::default(),
            request_permits: Arc::new(Semaphore::new(ASKED)),
            stream_permits: Arc::new(Semaphore::new(MAX_STREAMS)),
        }
    }
}

impl Streams {
    /// Reserves a place for a request until its answer has ended.
    pub(super) fn reserve(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.request_permits).try_acquire_owned().map_err(|_| {
            let why = format!("{ASKED} logs and terminals of this agent are under way already");
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", why)
        })
    }

    /// Reserves a place for a stream that the agent opens, until it ends.
    pub(crate) fn admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.stream_permits).try_acquire_owned().ok()
    }
}

pub(crate) struct LogStream {
    /// The first message, which has the UUID of the request.
    pub(crate) first: LogStreamData,
    pub(crate) messages: Streaming<LogStreamData>,
    /// Ends the stream. If it is dropped, the client has disconnected.
    pub(crate) end: oneshot::Sender<Result<(), Status>>,
    /// Ends the stream even if the client does not read it any more.
    pub(crate) cut: CancellationToken,
}

pub(crate) struct Terminal {
    /// The first message, which has the UUID of the request.
    pub(crate) first: TerminalStreamData,
    pub(crate) messages: Streaming<TerminalStreamData>,
    /// Messages to the command. Dropping it ends the stream.
    pub(crate) outgoing: mpsc::Sender<Result<TerminalStreamData, Status>>,
}
