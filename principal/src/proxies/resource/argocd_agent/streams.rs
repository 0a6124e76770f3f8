//! Streams on which argocd-agent answers requests: one for each log and each terminal.

use std::sync::Arc;

use http::StatusCode;
use tiphys_net::http::refusal::Refusal;
use tiphys_proto::log_stream::LogStreamData;
use tiphys_proto::terminal_stream::TerminalStreamData;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::fleet::sessions::pending_requests::PendingRequests;

/// Limit on the logs and terminals that clients may have open on one agent's cluster.
const MAX_REQUESTS: usize = 128;
/// Limit on the streams that one agent may have open, including those that are not matched to a request yet.
const MAX_STREAMS: usize = 160;

/// The requests for logs and terminals that wait for one agent to open their stream, and the limits on both.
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
            request_permits: Arc::new(Semaphore::new(MAX_REQUESTS)),
            stream_permits: Arc::new(Semaphore::new(MAX_STREAMS)),
        }
    }
}

impl Streams {
    /// Returns the permit that a client's request keeps until its answer has ended. Fails if the agent has too many.
    pub(super) fn reserve(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.request_permits).try_acquire_owned().map_err(|_| {
            let why = format!("{MAX_REQUESTS} logs and terminals of this agent are under way already");
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", why)
        })
    }

    /// Returns the permit that a stream of the agent keeps until it ends, or `None` if the agent has too many open.
    pub(crate) fn admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.stream_permits).try_acquire_owned().ok()
    }
}

/// The stream on which argocd-agent sends a log, as it is handed to the client's request.
pub(crate) struct LogStream {
    /// The first message, which has the UUID of the request.
    pub(crate) first: LogStreamData,
    pub(crate) messages: Streaming<LogStreamData>,
    /// Ends the agent's call with a status. Dropping it tells the agent that the client has disconnected.
    pub(crate) end: oneshot::Sender<Result<(), Status>>,
    /// Cancelling this token ends the agent's call, even if the client has stopped reading.
    pub(crate) cut: CancellationToken,
}

/// The streams from and to a command that argocd-agent runs, as they are handed to the client's request.
pub(crate) struct Terminal {
    /// The first message, which has the UUID of the request.
    pub(crate) first: TerminalStreamData,
    pub(crate) messages: Streaming<TerminalStreamData>,
    /// Sends input to the command. Dropping it ends the agent's stream.
    pub(crate) outgoing: mpsc::Sender<Result<TerminalStreamData, Status>>,
}
