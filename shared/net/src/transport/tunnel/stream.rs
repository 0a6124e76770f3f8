//! A byte stream over a stream of chunks, as gRPC and the bus carry them.

use std::error::Error;
use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tiphys_proto::tunnel::Chunk;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;

/// How many chunks may wait between a byte stream and the gRPC connection or NATS broker that carries it. A full queue makes the
/// writer wait. It is short, because waiting chunks delay all later ones.
pub const QUEUE: usize = 4;
/// The largest chunk that is sent, in bytes. An HTTP/2 frame of the tunnel, including its header, fits into one.
const MAX_CHUNK: usize = 48 << 10;

/// An `AsyncRead` and `AsyncWrite` that reads from a stream of chunks, and writes chunks to a channel.
pub struct ByteStream {
    incoming: BoxStream<'static, io::Result<Chunk>>,
    /// The part of the last received chunk that has not been read yet.
    unread: Bytes,
    outgoing: PollSender<Chunk>,
}

impl ByteStream {
    pub fn new<E: Error + Send + Sync + 'static>(
        incoming: impl Stream<Item = Result<Chunk, E>> + Send + 'static,
        outgoing: mpsc::Sender<Chunk>,
    ) -> Self {
        let incoming = incoming.map_err(io::Error::other).boxed();
        Self { incoming, unread: Bytes::new(), outgoing: PollSender::new(outgoing) }
    }
}

impl fmt::Debug for ByteStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ByteStream").finish_non_exhaustive()
    }
}

fn closed<E>(_: E) -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the stream has ended")
}

impl AsyncRead for ByteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.incoming.poll_next_unpin(cx)) {
                Some(chunk) => self.unread = chunk?.data,
                None => return Poll::Ready(Ok(())),
            }
        }
        let length = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ByteStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    /// Copies as much of `bufs` as fits into one chunk, and queues that chunk for sending.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.outgoing.poll_reserve(cx)).map_err(closed)?;
        let total: usize = bufs.iter().map(|buf| buf.len()).sum();
        let mut data = BytesMut::with_capacity(total.min(MAX_CHUNK));
        for buf in bufs {
            let room = MAX_CHUNK - data.len();
            data.extend_from_slice(&buf[..buf.len().min(room)]);
        }
        let length = data.len();
        self.outgoing.send_item(Chunk { data: data.freeze() }).map_err(closed)?;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing: written data has already been handed over.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.close();
        Poll::Ready(Ok(()))
    }
}
