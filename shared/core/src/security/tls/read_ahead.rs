//! Reads a stream in large pieces for a reader that asks for small ones.
//!
//! rustls reads 4 KiB at a time, which takes five system calls for each TLS record. With much traffic they are a
//! considerable part of the cost of receiving.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use crate::forward_writes;

/// How many bytes are read from the stream at once while much data arrives.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// A read of at least this many bytes is a sign of heavy traffic: if it is filled completely, more data is probably waiting.
const BULK_READ_BYTES: usize = 4 << 10;

/// Reads a stream in large pieces while much data arrives. Has no buffer otherwise, because idle connections should use
/// little memory.
#[derive(Debug)]
pub struct ReadAhead<S> {
    stream: S,
    /// The bytes that were read ahead. While little data arrives, no memory is allocated for them.
    buffer: Vec<u8>,
    /// How many bytes of the buffer the reader has already taken.
    taken: usize,
}

impl<S> ReadAhead<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, buffer: Vec::new(), taken: 0 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    /// Reads directly from the stream until a large read is filled completely. From then on it serves reads from the
    /// buffer, until the stream returns little again.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, buffer, taken } = &mut *self;
        if buffer.capacity() == 0 {
            let room = buf.remaining();
            ready!(Pin::new(stream).poll_read(cx, buf))?;
            if room >= BULK_READ_BYTES && buf.remaining() == 0 {
                buffer.reserve_exact(READ_AHEAD_BYTES);
            }
            return Poll::Ready(Ok(()));
        }

        if *taken == buffer.len() {
            buffer.clear();
            *taken = 0;
            ready!(poll_read_buf(Pin::new(stream), cx, buffer))?;
        }
        let length = (buffer.len() - *taken).min(buf.remaining());
        buf.put_slice(&buffer[*taken..][..length]);
        *taken += length;

        // The buffer is freed once it is used up, if the last read from the stream returned little.
        if *taken == buffer.len() && buffer.len() < BULK_READ_BYTES {
            *buffer = Vec::new();
            *taken = 0;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    forward_writes!();
}

impl<S: Connection> Connection for ReadAhead<S> {
    fn connected(&self) -> Connected {
        self.stream.connected()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn bytes_pass_in_order_for_any_read_size() {
        let sent: Vec<u8> = (0..1_000_000_u32).map(|number| (number % 251) as u8).collect();
        for piece in [1000, BULK_READ_BYTES, READ_AHEAD_BYTES, 2 * READ_AHEAD_BYTES] {
            let (mut writer, reader) = duplex(3 * READ_AHEAD_BYTES / 2);
            let sending = sent.clone();
            let writing = tokio::spawn(async move { writer.write_all(&sending).await });
            let (mut reader, mut received) = (ReadAhead::new(reader), Vec::new());
            let mut part = vec![0; piece];
            loop {
                match reader.read(&mut part).await.unwrap() {
                    0 => break,
                    length => received.extend_from_slice(&part[..length]),
                }
            }
            writing.await.unwrap().unwrap();
            assert!(received == sent, "{piece}");
        }
    }

    #[tokio::test]
    async fn buffer_exists_only_during_bulk_reads() {
        let (mut writer, reader) = duplex(READ_AHEAD_BYTES);
        let (mut reader, mut part) = (ReadAhead::new(reader), vec![0; BULK_READ_BYTES]);
        writer.write_all(&[1; 100]).await.unwrap();
        assert_eq!(reader.read(&mut part).await.unwrap(), 100);
        assert_eq!(reader.buffer.capacity(), 0);
        writer.write_all(&[2; 2 * BULK_READ_BYTES]).await.unwrap();
        assert_eq!(reader.read(&mut part).await.unwrap(), BULK_READ_BYTES);
        assert_eq!(reader.buffer.capacity(), READ_AHEAD_BYTES);
        assert_eq!(reader.read(&mut part).await.unwrap(), BULK_READ_BYTES);
        writer.write_all(&[3; 100]).await.unwrap();
        assert_eq!(reader.read(&mut part).await.unwrap(), 100);
        assert_eq!(reader.buffer.capacity(), 0);
        writer.write_all(&[4; 100]).await.unwrap();
        drop(writer);
        assert_eq!(reader.read(&mut part).await.unwrap(), 100);
        assert_eq!(reader.read(&mut part).await.unwrap(), 0);
    }
}
