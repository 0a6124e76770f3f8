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

/// One item of a body: a gRPC message with its header, the trailers, `None` for an end without trailers, or the error that
/// ends the body.
type Part = Result<Option<Frame<Bytes>>, Status>;
/// The channel through which a WebSocket's reader feeds a [`body`].
pub(super) type Parts = mpsc::Sender<Part>;

/// Returns a body that yields the items from `parts`, and fails if that channel closes before the body's end. The channel
/// should have room for one item only, which limits how far the WebSocket is read ahead.
///
/// `first_poll` is notified when the body is first polled. `task` is aborted when the body is dropped.
pub(super) fn body(
    mut parts: mpsc::Receiver<Part>,
    mut first_poll: Option<oneshot::Sender<()>>,
    task: Option<AbortOnDropHandle<()>>,
) -> Body {
    let mut is_over = false;
    Body::new(StreamBody::new(poll_fn(move |cx| {
        // Naming the task moves it into this closure, so that it lives as long as the body.
        let _task = &task;
        if let Some(first_poll) = first_poll.take() {
            // The receiver is dropped when the call ends, and then needs no notice.
            let _ = first_poll.send(());
        }
        if is_over {
            return Poll::Ready(None);
        }
        let part = ready!(parts.poll_recv(cx))
            .unwrap_or_else(|| Err(Status::unavailable("the websocket broke before the end of the call")));
        let is_message = matches!(&part, Ok(Some(frame)) if frame.is_data());
        is_over = !is_message;
        Poll::Ready(part.transpose())
    })))
}
