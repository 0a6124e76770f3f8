//! An accepted byte stream, with or without TLS, and the identity of its peer.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tiphys_core::forward_writes;
use tiphys_core::security::blocklist::ConnectionGuard;
use tiphys_core::security::pki;
use tiphys_core::security::tls::ReadAhead;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use super::ping_limiter::PingLimiter;
use super::tunnel::ByteStream;

/// The client of a connection. Every request on the connection has it as an extension.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// `None` on the bus.
    pub address: Option<SocketAddr>,
    /// The address that the client has connected to; `None` with TLS.
    pub connected_to: Option<SocketAddr>,
    /// Verified in the TLS handshake.
    pub certificate: Option<Arc<pki::Certificate>>,
}

impl Peer {
    /// The client is on this host. The sidecars of service meshes connect from loopback addresses, too, but to the address
    /// of the pod.
    pub fn is_same_host(&self) -> bool {
        let is_loopback =
            |address: Option<SocketAddr>| address.is_some_and(|it| it.ip().to_canonical().is_loopback());
        is_loopback(self.address) && is_loopback(self.connected_to)
    }
}

/// An accepted connection. It fails as soon as its client certificate is revoked.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    peer: Peer,
    pass: Option<Admitted>,
    /// The peer has no certificate and requests one. It may call nothing else.
    pub(super) is_enrolment: bool,
    /// Always false where the listener does not detect the protocol.
    pub(super) is_http1: bool,
    /// Bytes that were read to detect the protocol. The next read returns them.
    pub(super) unread: Bytes,
    pings: Option<Box<PingLimiter>>,
    /// Permit of a limited number of open connections.
    _permit: Option<OwnedSemaphorePermit>,
}

/// Admission of a client certificate. `cut` completes when the certificate is revoked.
#[derive(Debug)]
struct Admitted {
    pass: ConnectionGuard,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
}

/// TCP or the bus.
pub(super) type Socket = Either<TcpStream, Box<ByteStream>>;
/// Plaintext or TLS.
pub(super) type Stream = Either<TcpStream, Box<TlsStream<ReadAhead<Socket>>>>;

impl Connection {
    /// `client` is the verified client certificate with its registration.
    pub(super) fn new(
        stream: Stream,
        address: Option<SocketAddr>,
        client: Option<(pki::Certificate, ConnectionGuard)>,
    ) -> Self {
        let (certificate, pass) = client.unzip();
        let connected_to = if let Either::Left(tcp) = &stream { tcp.local_addr().ok() } else { None };
        Self {
            stream,
            peer: Peer { address, connected_to, certificate: certificate.map(Arc::new) },
            pass: pass.map(|pass| Admitted { cut: Box::pin(pass.revoked().clone().cancelled_owned()), pass }),
            is_enrolment: false,
            is_http1: false,
            unread: Bytes::new(),
            pings: None,
            _permit: None,
        }
    }

    /// Disconnects the peer if its HTTP/2 pings are less than `apart` apart. Must be called before the connection is
    /// served, because the frames are parsed from the first byte.
    pub(super) fn limit_pings(self, apart: Option<Duration>) -> Self {
        Self { pings: apart.map(|apart| Box::new(PingLimiter::new(apart))), ..self }
    }

    /// The protocol negotiated in the TLS handshake.
    pub(super) fn alpn(&self) -> Option<&[u8]> {
        let Either::Right(tls) = &self.stream else { return None };
        tls.get_ref().1.alpn_protocol()
    }

    /// The permit is released when the connection is dropped.
    pub fn with_permit(self, permit: OwnedSemaphorePermit) -> Self {
        Self { _permit: Some(permit), ..self }
    }

    fn revocation_error() -> io::Error {
        io::Error::new(io::ErrorKind::ConnectionAborted, "the client certificate has been revoked")
    }

    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Fails, and thereby ends the connection, if the peer pings too often.
    fn check_pings(&mut self, cx: &mut Context<'_>, heard: &[u8]) -> io::Result<()> {
        let Some(pings) = &mut self.pings else { return Ok(()) };
        if !pings.on_received(heard, Instant::now()) {
            return Ok(());
        }
        let address = self.peer.address.map(tracing::field::display);
        tracing::warn!(
            address,
            "the peer's keepalive pings are closer together than --keepalive-min-interval"
        );
        if let Some(goodbye) = pings.goaway_frame() {
            let mut stream = Pin::new(&mut self.stream);
            // Best effort: the connection ends even if nothing can be written now.
            _ = stream.as_mut().poll_write(cx, &goodbye);
            _ = stream.as_mut().poll_flush(cx);
            _ = stream.poll_shutdown(cx);
        }
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the peer pings too often"))
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(admitted) = &mut self.pass
            && admitted.cut.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(Self::revocation_error()));
        }
        let before = buf.filled().len();
        if self.unread.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            let length = self.unread.len().min(buf.remaining());
            buf.put_slice(&self.unread.split_to(length));
        }
        Poll::Ready(self.check_pings(cx, &buf.filled()[before..]))
    }
}

impl AsyncWrite for Connection {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.pass.as_ref().is_some_and(|admitted| admitted.pass.revoked().is_cancelled()) {
            return Poll::Ready(Err(Self::revocation_error()));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs))?;
        if let Some(pings) = &mut self.pings {
            let mut left = written;
            for buf in bufs {
                let length = buf.len().min(left);
                pings.on_sent(&buf[..length]);
                left -= length;
            }
        }
        Poll::Ready(Ok(written))
    }

    forward_writes!(except poll_write_vectored);
}
