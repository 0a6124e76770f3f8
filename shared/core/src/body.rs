//! Request and response bodies, streamed or read as a whole.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, stream};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tokio::sync::mpsc;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Converts any body to a [`Body`], and leaves out its empty data frames.
pub fn boxed(body: impl http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> Body {
    WithoutEmptyFrames(Box::pin(body)).map_err(Into::into).boxed_unsync()
}

/// A body that skips the empty data frames of the body that it wraps.
///
/// An HTTP/2 stream often ends with an empty frame. If that frame were forwarded as data, it would lack the END_STREAM
/// flag, and the h2 library closes a connection after a hundred such frames.
struct WithoutEmptyFrames<B>(Pin<Box<B>>);

impl<B: http_body::Body<Data = Bytes>> http_body::Body for WithoutEmptyFrames<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            match ready!(self.0.as_mut().poll_frame(context)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                next => return Poll::Ready(next),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

pub fn empty() -> Body {
    boxed(http_body_util::Empty::new())
}

pub fn full(bytes: impl Into<Bytes>) -> Body {
    boxed(http_body_util::Full::new(bytes.into()))
}

/// Returns a body that yields each piece from the channel as it arrives. Dropping the body closes the channel, which tells
/// the sender that the reader has gone.
pub fn from_channel(mut pieces: mpsc::Receiver<Bytes>) -> Body {
    boxed(StreamBody::new(stream::poll_fn(move |context| {
        let piece = ready!(pieces.poll_recv(context));
        Poll::Ready(piece.map(|piece| Ok::<_, BoxError>(Frame::data(piece))))
    })))
}

/// Returns a body that yields the frames of `body`, but fails if `cut` completes before the last one.
pub fn break_at(body: Body, cut: impl Future<Output = ()> + Send + 'static) -> Body {
    let mut frames = BodyStream::new(body);
    let mut cut = cut.boxed().fuse();
    boxed(StreamBody::new(stream::poll_fn(move |context| match cut.poll_unpin(context) {
        Poll::Ready(()) => Poll::Ready(Some(Err("the body was cut off".into()))),
        Poll::Pending => frames.poll_next_unpin(context),
    })))
}

/// Returns a body that ends at the first error of `body`, so that its reader sees an ordinary end instead of the error.
pub fn end_where_broken<B>(body: B) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
{
    boxed(StreamBody::new(BodyStream::new(body).take_while(|frame| std::future::ready(frame.is_ok()))))
}

/// The reason why [`read_limited`] could not read a body.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("it has more than {0} bytes")]
    TooLarge(usize),
    #[error("it was interrupted: {0}")]
    Broken(BoxError),
}

/// Reads a whole body into memory. Fails if the body has more than `max_bytes` bytes, or is interrupted.
pub async fn read_limited(mut body: Body, max_bytes: usize) -> Result<Bytes, ReadError> {
    let mut bytes = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(ReadError::Broken)?.into_data() else { continue };
        if bytes.len() + data.len() > max_bytes {
            return Err(ReadError::TooLarge(max_bytes));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn empty_frames_are_not_forwarded() {
        let frames = ["", "1", ""].map(|text| Ok::<_, BoxError>(Frame::data(Bytes::from(text))));
        let mut body = end_where_broken(StreamBody::new(stream::iter(frames)));
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "1");
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn body_over_limit_or_broken_is_refused() {
        assert_eq!(read_limited(full("12345"), 5).await.unwrap(), "12345");
        assert!(matches!(read_limited(full("123456"), 5).await, Err(ReadError::TooLarge(5))));
        let broken = http_body_util::StreamBody::new(futures::stream::iter([
            Ok(http_body::Frame::data(Bytes::from("1"))),
            Err(BoxError::from("gone")),
        ]));
        assert!(matches!(read_limited(boxed(broken), 5).await, Err(ReadError::Broken(_))));
        let broken = StreamBody::new(futures::stream::iter([
            Ok(http_body::Frame::data(Bytes::from("1"))),
            Err(BoxError::from("gone")),
        ]));
        assert_eq!(read_limited(end_where_broken(broken), 5).await.unwrap(), "1");
    }
}
