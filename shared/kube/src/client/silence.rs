//! Ends a connection on which nothing arrives.
//!
//! `hyper-timeout` sets its timer to the present after each read. That wakes the process once more for each piece of data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection};
use tiphys_core::forward_writes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// A stream with a read timeout: a read fails when it has waited for the limit, and nothing was written meanwhile.
/// hyper reads while it writes, so this also ends a write that makes no progress.
pub(super) struct SilenceLimit<S> {
    stream: S,
    /// The timeout and its timer, if any. To save wake-ups, the timer is only set again when it has expired.
    limit: Option<(Duration, Pin<Box<Sleep>>)>,
    /// Since when a read has been waiting without a write in between, or `None` while no read waits.
    silent_since: Option<Instant>,
}

impl<S> SilenceLimit<S> {
    pub(super) fn new(stream: S, limit: Option<Duration>) -> Self {
        Self { stream, limit: limit.map(|limit| (limit, Box::pin(sleep(limit)))), silent_since: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SilenceLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, limit, silent_since } = &mut *self;
        if let Poll::Ready(read) = Pin::new(stream).poll_read(cx, buf) {
            *silent_since = None;
            return Poll::Ready(read);
        }
        let Some((limit, timer)) = limit else { return Poll::Pending };
        let end = *silent_since.get_or_insert_with(Instant::now) + *limit;
        // The timer may still be set for an earlier wait. In that case it is moved to the end of this one.
        loop {
            ready!(timer.as_mut().poll(cx));
            if timer.deadline() >= end {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            timer.as_mut().reset(end);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SilenceLimit<S> {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        // A write restarts the timeout of a waiting read.
        if let Some(silent_since) = &mut self.silent_since {
            *silent_since = Instant::now();
        }
        Poll::Ready(written)
    }

    forward_writes!(except poll_write_vectored);
}

impl<S: Connection> Connection for SilenceLimit<S> {
    fn connected(&self) -> Connected {
        self.stream.connected()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);
    const LESS: Duration = Duration::from_secs(50);

    #[tokio::test(start_paused = true)]
    async fn silence_counts_from_the_last_read_or_write() {
        let (near, mut far) = duplex(64);
        let (mut reader, mut writer) = split(SilenceLimit::new(near, Some(LIMIT)));
        let began = Instant::now();
        let traffic = async {
            sleep(LESS).await;
            far.write_all(b"a").await.unwrap();
            sleep(LESS).await;
            writer.write_all(b"b").await.unwrap();
        };
        let mut read = Vec::new();
        let (ended, ()) = tokio::join!(reader.read_to_end(&mut read), traffic);
        assert_eq!((ended.unwrap_err().kind(), read), (io::ErrorKind::TimedOut, b"a".to_vec()));
        assert_eq!(began.elapsed(), 2 * LESS + LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_a_waiting_read_does_not_count() {
        let (near, _far) = duplex(64);
        let mut stream = SilenceLimit::new(near, Some(LIMIT));
        sleep(2 * LIMIT).await;
        let began = Instant::now();
        assert_eq!(stream.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), LIMIT);
    }
}
