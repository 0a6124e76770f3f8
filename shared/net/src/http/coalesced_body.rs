//! Combines the small pieces of a body.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

/// Small pieces of a body are combined until they add up to this many bytes.
const TARGET_SIZE: usize = 32 << 10;

/// Combines pieces of a body that are available at the same time. An API server writes each object of a list
/// separately, and every later layer has a cost per piece. Events of a watch are not delayed: pieces are passed on as
/// soon as no other follows at once.
///
/// Trailers are dropped; Kubernetes sends none.
#[derive(Debug)]
pub struct CoalescedBody<B: Body> {
    body: B,
    /// The pieces that were read from the inner body and have not been passed on yet.
    pieces: Vec<Bytes>,
    /// The total size of `pieces`, in bytes.
    length: usize,
    /// How the inner body ended, or `None` while it is still open.
    end: Option<Result<(), B::Error>>,
    /// True if this task has yielded since the last piece, so that the producer had a chance to deliver another one.
    has_yielded: bool,
}

impl<B: Body<Data = Bytes>> CoalescedBody<B> {
    pub fn new(body: B) -> Self {
        Self { body, pieces: Vec::new(), length: 0, end: None, has_yielded: false }
    }

    /// Removes the collected pieces, and returns them as one.
    fn take(&mut self) -> Bytes {
        let whole = match self.pieces.as_slice() {
            [piece] => piece.clone(),
            pieces => pieces.concat().into(),
        };
        self.pieces.clear();
        self.length = 0;
        whole
    }
}

impl<B: Body<Data = Bytes, Error: Unpin> + Unpin> Body for CoalescedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    /// Collects pieces until they reach the target size, the inner body ends, or no further piece is ready. The end or the
    /// error of the inner body is reported only after all collected data has been returned.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        while self.end.is_none() && self.length < TARGET_SIZE {
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => {
                    let Ok(data) = frame.into_data() else { continue };
                    self.has_yielded = false;
                    self.length += data.len();
                    self.pieces.push(data);
                    if self.body.is_end_stream() {
                        self.end = Some(Ok(()));
                    }
                }
                Poll::Ready(Some(Err(error))) => self.end = Some(Err(error)),
                Poll::Ready(None) => self.end = Some(Ok(())),
                Poll::Pending if self.pieces.is_empty() => return Poll::Pending,
                Poll::Pending if self.has_yielded => break,
                // hyper's connection task produces one piece at a time, after the previous one was taken. Yield once, so
                // that it can produce the next.
                Poll::Pending => {
                    self.has_yielded = true;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
        }

        if !self.pieces.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(self.take()))));
        }

        // An error is returned once. Later polls see an ordinary end.
        match self.end.replace(Ok(())) {
            Some(Err(error)) => Poll::Ready(Some(Err(error))),
            Some(Ok(())) | None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        if !self.pieces.is_empty() {
            return false;
        }
        match &self.end {
            Some(outcome) => outcome.is_ok(),
            None => self.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.body.size_hint();
        let held = self.length as u64;
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + held);
        }
        hint.set_lower(hint.lower() + held);
        hint
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, StreamBody};
    use proptest::prelude::*;
    use tokio::sync::mpsc;

    use super::*;

    type Piece = Result<Frame<Bytes>, String>;

    fn body(mut pieces: mpsc::Receiver<Piece>) -> impl Body<Data = Bytes, Error = String> + Unpin {
        StreamBody::new(futures::stream::poll_fn(move |cx| pieces.poll_recv(cx)))
    }

    /// Sends pieces of these lengths one at a time. Returns the lengths of the combined pieces, their bytes, and `true`
    /// after an error.
    async fn gathered(lengths: Vec<usize>, fails: bool) -> (Vec<usize>, Vec<u8>, bool) {
        let (made, pieces) = mpsc::channel(1);
        let making = async move {
            for (number, length) in lengths.into_iter().enumerate() {
                let piece = Bytes::from(vec![number as u8; length]);
                made.send(Ok(Frame::data(piece))).await.unwrap();
            }
            if fails {
                made.send(Err("broken".to_owned())).await.unwrap();
            }
        };
        let taking = async {
            let (mut body, mut sizes, mut bytes, mut failed) =
                (CoalescedBody::new(body(pieces)), Vec::new(), Vec::new(), false);
            while let Some(frame) = body.frame().await {
                match frame {
                    Ok(frame) => {
                        let data = frame.into_data().unwrap();
                        sizes.push(data.len());
                        bytes.extend_from_slice(&data);
                    }
                    Err(error) => failed = error == "broken",
                }
            }
            assert!(body.is_end_stream());
            (sizes, bytes, failed)
        };
        let (_, taken) = tokio::join!(tokio::spawn(making), taking);
        taken
    }

    #[tokio::test]
    async fn small_pieces_are_combined() {
        let (sizes, bytes, _) = gathered(vec![1000; 100], false).await;
        assert_eq!(bytes.len(), 100_000);
        assert!(sizes.len() <= 5, "{sizes:?}");
    }

    #[tokio::test]
    async fn single_piece_passes_without_waiting() {
        let (made, pieces) = mpsc::channel(1);
        let mut body = CoalescedBody::new(body(pieces));
        for number in 0..3_u8 {
            made.send(Ok(Frame::data(Bytes::from(vec![number])))).await.unwrap();
            let frame = body.frame().await.unwrap().unwrap();
            assert_eq!(frame.into_data().unwrap()[..], [number]);
        }
    }

    proptest! {
        #[test]
        fn all_bytes_and_errors_pass_in_order(
            lengths in prop::collection::vec(0..50_000_usize, 0..40),
            fails in any::<bool>(),
        ) {
            let expected: Vec<u8> = lengths
                .iter()
                .enumerate()
                .flat_map(|(number, length)| std::iter::repeat_n(number as u8, *length))
                .collect();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (_, bytes, failed) = runtime.block_on(gathered(lengths, fails));
            prop_assert!(bytes == expected);
            prop_assert_eq!(failed, fails);
        }
    }
}
