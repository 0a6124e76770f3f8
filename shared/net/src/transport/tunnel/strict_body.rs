//! Detects bodies that a tunnel delivered only in part.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tiphys_core::body::BoxError;

/// A body from a tunnel, which ends with an error if it is incomplete.
///
/// hyper treats a stream that was reset with CANCEL as ended. That suits a client that cancelled its own request, but
/// half of an answer must not be forwarded as a complete one.
#[derive(Debug)]
pub struct StrictBody(Incoming);

const INCOMPLETE: &str = "the other end of the tunnel reset the stream before the body was complete";

impl From<Incoming> for StrictBody {
    fn from(incoming: Incoming) -> Self {
        Self(incoming)
    }
}

impl Body for StrictBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match ready!(Pin::new(&mut self.0).poll_frame(cx)) {
            None if !self.0.is_end_stream() => Some(Err(INCOMPLETE.into())),
            next => next.map(|frame| frame.map_err(Into::into)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
