//! Messages received over a WebSocket, as the body of a request or an answer.

use std::task::{Poll, ready};

use bytes::Bytes;
use futures::stream::poll_fn;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;

/// A gRPC message with its head, or trailers; `None` at the end of a body without trailers. Or the error that ends it.
type Part = Result<Option<Frame<Bytes>>, Status>;
/// Sends the parts of a [`body`].
pub(super) type Parts = mpsc::Sender<Part>;

/// Makes a body of `parts`. Their channel should hold one part, which limits how far the WebSocket is read ahead.
/// `first_poll` is notified when the body is first polled. `task` is aborted when the body is dropped.
pub(super) fn body(
    mut parts: mpsc::Receiver<Part>,
    mut first_poll: Option<oneshot::Sender<()>>,
    task: Option<AbortOnDropHandle<()>>,
) -> Body {
    let mut is_over = false;
    Body::new(StreamBody::new(poll_fn(move |cx| {
        // Moves the task into the body.
        _ = &task;
        if let Some(wanted) = first_poll.take() {
            // The receiver may have been dropped.
            _ = wanted.send(());
        }
        if is_over {
            return Poll::Ready(None);
        }
        let part = ready!(parts.poll_recv(cx))
            .unwrap_or_else(|| Err(Status::unavailable("the websocket broke before the end of the call")));
        is_over = !matches!(&part, Ok(Some(frame)) if frame.is_data());
        Poll::Ready(part.transpose())
    })))
}
