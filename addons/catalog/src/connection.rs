//! Counts the buffers of a client's connection in the budget. They grow with its longest request, and stay while it is idle.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tiphys_core::forward_writes;
use tiphys_net::http::server::{MAX_HEAD, Wrap};
use tiphys_net::transport::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::budget::{Budget, CONNECTION, Held};
use crate::state::State;

/// Keys and records of TLS, in bytes.
const TLS: usize = 24 << 10;

struct Counted {
    stream: Box<dyn Stream>,
    state: Arc<State>,
    held: Held,
    base: usize,
    /// Bytes that were read since the last write.
    request: usize,
}

pub(crate) fn counted(budget: Arc<Budget>, state: Arc<State>, has_tls: bool) -> Wrap {
    let base = CONNECTION + if has_tls { TLS } else { 0 };
    Arc::new(move |stream| {
        let (mut held, state) = (Held::new(Arc::clone(&budget)), Arc::clone(&state));
        held.grow_to(base, || state.stored())
            .then(|| Box::new(Counted { stream, state, held, base, request: 0 }) as _)
    })
}

impl AsyncRead for Counted {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (Self { stream, state, held, base, request }, before) = (self.get_mut(), buffer.filled().len());
        ready!(Pin::new(stream).poll_read(context, buffer))?;
        *request = MAX_HEAD.min(*request + buffer.filled().len() - before);
        // A buffer doubles.
        let fits = *request < 1 << 10 || held.grow_to(*base + 2 * *request, || state.stored());
        Poll::Ready(if fits { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) })
    }
}

impl AsyncWrite for Counted {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.request = 0;
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    forward_writes!(except poll_write_vectored);
}
