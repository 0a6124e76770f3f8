//! An accepted byte stream, with or without TLS, and the identity of its peer.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::uri::Authority;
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
    /// The client's address, or `None` if it has come through the NATS broker, or on a stream that was passed to `serve_stream`.
    pub address: Option<SocketAddr>,
    /// The local address that the client has connected to. It is `None` for connections with TLS.
    pub connected_to: Option<SocketAddr>,
    /// The client's certificate, if it has presented one that the TLS handshake has verified.
    pub certificate: Option<Arc<pki::Certificate>>,
    /// The host and port that the client believes it has reached, if it has used this port as its HTTP proxy.
    pub connect_target: Option<Authority>,
}

impl Peer {
    /// Returns true if the client is on this host: both ends of the connection are loopback addresses. It is always false with
    /// TLS, where the local address is not recorded. The client's address alone is not enough, because the sidecars of service
    /// meshes connect from loopback, too, but to the pod's address.
    pub fn is_same_host(&self) -> bool {
        let is_loopback = |address: Option<SocketAddr>| {
            address.is_some_and(|address| address.ip().to_canonical().is_loopback())
        };
        is_loopback(self.address) && is_loopback(self.connected_to)
    }
}

/// An accepted connection over TCP or through the NATS broker, after its TLS handshake if the port has TLS. Its reads and writes
/// fail as soon as its client certificate is revoked.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    peer: Peer,
    revocation: Option<RevocationWatch>,
    /// True if the peer has no certificate and connects to request one. Such a peer may call nothing else.
    pub(super) is_enrolment: bool,
    /// True if the peer speaks HTTP/1.1. It is always false on listeners that do not detect the protocol.
    pub(super) is_http1: bool,
    /// Bytes that were read to detect the protocol. The next read returns them.
    pub(super) unread: Bytes,
    pings: Option<Box<PingLimiter>>,
    /// The permit by which this connection counts against a server's limit of open connections.
    _permit: Option<OwnedSemaphorePermit>,
}

/// Tells a connection when its client certificate is revoked.
#[derive(Debug)]
struct RevocationWatch {
    /// The connection's registration with the blocklist.
    guard: ConnectionGuard,
    /// A future that completes when the certificate is revoked, and so wakes a waiting read.
    revoked: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl RevocationWatch {
    fn new(guard: ConnectionGuard) -> Self {
        let revoked = Box::pin(guard.revoked().clone().cancelled_owned());
        Self { guard, revoked }
    }
}

/// The byte stream below TLS: a TCP connection (left), or a stream through the bus (right).
pub(super) type Socket = Either<TcpStream, Box<ByteStream>>;
/// The byte stream of an accepted connection: plaintext TCP (left), or TLS over a [`Socket`] (right).
pub(super) type Stream = Either<TcpStream, Box<TlsStream<ReadAhead<Socket>>>>;

impl Connection {
    pub(super) fn with_connect_target(mut self, target: Option<Authority>) -> Self {
        self.peer.connect_target = target;
        self
    }

    /// Wraps an accepted stream. `client` is the verified client certificate, with its registration in the blocklist.
    pub(super) fn new(
        stream: Stream,
        address: Option<SocketAddr>,
        client: Option<(Arc<pki::Certificate>, ConnectionGuard)>,
    ) -> Self {
        let (certificate, guard) = client.unzip();
        let connected_to = match &stream {
            Either::Left(tcp) => tcp.local_addr().ok(),
            Either::Right(_tls) => None,
        };
        Self {
            stream,
            peer: Peer { address, connected_to, certificate, connect_target: None },
            revocation: guard.map(RevocationWatch::new),
            is_enrolment: false,
            is_http1: false,
            unread: Bytes::new(),
            pings: None,
            _permit: None,
        }
    }

    /// Makes the connection disconnect a peer that keeps sending HTTP/2 pings more often than `min_interval` allows; `None`
    /// allows any rate. Must be called before the connection is served, because the frames are parsed from the first byte.
    pub(super) fn limit_pings(self, min_interval: Option<Duration>) -> Self {
        Self { pings: min_interval.map(|interval| Box::new(PingLimiter::new(interval))), ..self }
    }

    /// Returns the protocol that the TLS handshake has negotiated, or `None` if there was none or no TLS.
    pub(super) fn alpn(&self) -> Option<&[u8]> {
        let Either::Right(tls) = &self.stream else { return None };
        let (_socket, session) = tls.get_ref();
        session.alpn_protocol()
    }

    /// Makes the connection hold `permit` until it is dropped.
    pub fn with_permit(self, permit: OwnedSemaphorePermit) -> Self {
        Self { _permit: Some(permit), ..self }
    }

    fn revocation_error() -> io::Error {
        io::Error::new(io::ErrorKind::ConnectionAborted, "the client certificate has been revoked")
    }

    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Counts the HTTP/2 pings in the `received` bytes. If the peer pings too often, sends it a GOAWAY frame and returns an
    /// error, which ends the connection.
    fn check_pings(&mut self, cx: &mut Context<'_>, received: &[u8]) -> io::Result<()> {
        let Some(pings) = &mut self.pings else { return Ok(()) };
        if !pings.on_received(received, Instant::now()) {
            return Ok(());
        }
        let address = self.peer.address.map(tracing::field::display);
        tracing::warn!(
            address,
            "the peer's keepalive pings are closer together than --keepalive-min-interval"
        );
        if let Some(goaway) = pings.goaway_frame() {
            let mut stream = Pin::new(&mut self.stream);
            // The results do not matter: the connection ends even if nothing can be written now.
            let _ = stream.as_mut().poll_write(cx, &goaway);
            let _ = stream.as_mut().poll_flush(cx);
            let _ = stream.poll_shutdown(cx);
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
    /// Reads from the stream, beginning with the bytes that protocol detection has put back. Fails if the client's
    /// certificate has been revoked, or the client pings too often.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(watch) = &mut self.revocation
            && watch.revoked.as_mut().poll(cx).is_ready()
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
    /// Writes to the stream, and shows the ping limiter the bytes that were really written. Fails if the client's certificate
    /// has been revoked.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.revocation.as_ref().is_some_and(|watch| watch.guard.revoked().is_cancelled()) {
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
