//! Accepts connections and runs many handshakes at once.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tiphys_core::model::AgentName;
use tiphys_core::security::pki;
use tiphys_core::security::tls::{ReadAhead, ServerTls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};
use tokio_util::either::Either;

use super::bus;
use super::connection::{Connection, Socket};
use super::detect_http::sniff;
use super::error::is_hang_up;

/// Pause when no connection can be accepted, for example without free file descriptors: a retry would fail at once.
const ACCEPT_DELAY: Duration = Duration::from_millis(200);

/// Watches and terminals may be idle for hours. Only TCP keepalive then detects that the client has vanished.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(15));
/// Time for a refused peer to read the reason.
const LINGER: Duration = Duration::from_secs(1);

/// Called for each connection that fails before it is served.
pub type OnFailure = Arc<dyn Fn(&HandshakeFailure) + Send + Sync>;

/// Limits of a listener, most of them for peers that are not authenticated yet.
#[derive(Clone)]
pub struct Limits {
    pub handshake_timeout: Duration,
    /// Concurrent handshakes. Further connections wait in the kernel's queue.
    pub max_handshakes: usize,
    /// Peers that send HTTP/2 pings at shorter intervals are disconnected with `too_many_pings`.
    pub min_ping_interval: Option<Duration>,
    /// For metrics: failures are logged in any case.
    pub on_failure: Option<OnFailure>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(10),
            max_handshakes: 512,
            min_ping_interval: None,
            on_failure: None,
        }
    }
}

/// A connection that failed before it was served.
#[derive(Debug)]
pub struct HandshakeFailure {
    /// `None` if the connection could not be accepted, or came through the bus.
    pub address: Option<SocketAddr>,
    /// The name in the subjects of a connection through the bus.
    pub bus_name: Option<AgentName>,
    pub error: HandshakeError,
}

impl HandshakeFailure {
    pub(super) fn report(&self, on_failure: Option<&OnFailure>) {
        let Self { address, bus_name, error } = self;
        let address = address.map(tracing::field::display);
        let bus_name = bus_name.as_ref().map(AgentName::as_str);
        tracing::warn!(address, bus_name, reason = error.reason(), %error, "incoming connection failed");
        if let Some(on_failure) = on_failure {
            on_failure(self);
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("cannot accept: {0}")]
    Accept(io::Error),
    #[error(transparent)]
    Bus(bus::Error),
    #[error("no tls handshake within {0:?}")]
    Timeout(Duration),
    #[error("no request within {0:?}")]
    NoRequest(Duration),
    #[error("peer closed the connection during the handshake: {0}")]
    Closed(io::Error),
    #[error("peer does not speak tls: {0}")]
    NotTls(rustls::Error),
    #[error("peer presented no certificate")]
    NoCertificate,
    #[error("peer's certificate was refused: {0}")]
    BadCertificate(String),
    #[error("peer's certificate has been revoked")]
    Revoked,
    /// Too many connections of this kind are open or waiting. The peer may retry.
    #[error("too many connections at the moment")]
    TooMany,
    /// The peer sent a TLS alert, for example because it does not trust this side's certificate.
    #[error("peer refused the handshake: {0:?}")]
    Refused(rustls::AlertDescription),
    #[error("peer does not speak grpc over websocket: {0}")]
    WebSocket(String),
    /// Any other error, for example no TLS version or cipher suite in common.
    #[error("tls handshake failed: {0}")]
    Tls(rustls::Error),
}

impl HandshakeError {
    /// Label value for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Accept(_) => "accept",
            Self::Bus(_) => "bus",
            Self::Timeout(_) | Self::NoRequest(_) => "timeout",
            Self::Closed(_) => "closed",
            Self::NotTls(_) => "not-tls",
            Self::NoCertificate => "no-certificate",
            Self::BadCertificate(_) => "bad-certificate",
            Self::Revoked => "revoked",
            Self::TooMany => "turned-away",
            Self::Refused(_) => "refused",
            Self::WebSocket(_) => "websocket",
            Self::Tls(_) => "tls",
        }
    }

    fn classify(error: io::Error) -> Self {
        match error.downcast::<rustls::Error>() {
            Ok(rustls::Error::NoCertificatesPresented) => Self::NoCertificate,
            Ok(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked)) => Self::Revoked,
            Ok(rustls::Error::InvalidCertificate(reason)) => Self::BadCertificate(reason.to_string()),
            Ok(e @ rustls::Error::InvalidMessage(_)) => Self::NotTls(e),
            Ok(rustls::Error::AlertReceived(alert)) => Self::Refused(alert),
            Ok(e) => Self::Tls(e),
            Err(e) => e.downcast().map_or_else(Self::Closed, Self::Bus),
        }
    }
}

/// A port and the connections that are about to be served. See [`listen`].
pub struct Incoming {
    listener: TcpListener,
    bus: Option<bus::Listener>,
    tls: Option<ServerTls>,
    limits: Limits,
    handshakes: JoinSet<Result<Connection, HandshakeFailure>>,
    /// No connection is accepted before this time.
    paused_until: Option<Instant>,
    enrolments: Option<mpsc::Sender<Connection>>,
    websockets: Option<mpsc::Sender<Connection>>,
}

/// Accepts connections, which [`Incoming::next`] returns.
///
/// Handshakes run concurrently: a slow peer does not delay others. Each handshake uses the certificates that are
/// current when it starts. Connections that fail are logged and reported to [`Limits::on_failure`]. Dropping the returned
/// value closes the port and aborts the running handshakes.
pub fn listen(listener: TcpListener, tls: Option<ServerTls>, limits: Limits) -> Incoming {
    let handshakes = JoinSet::new();
    Incoming {
        listener,
        bus: None,
        tls,
        limits,
        handshakes,
        paused_until: None,
        enrolments: None,
        websockets: None,
    }
}

impl Incoming {
    /// Also accepts connections through the bus, provided that this port has TLS.
    pub fn with_bus(self, bus: bus::Listener) -> Self {
        Self { bus: Some(bus), ..self }
    }

    /// Sends connections of peers that request their first certificate to `enrolments`. They are closed if the channel
    /// is full.
    pub fn with_enrolments(self, enrolments: mpsc::Sender<Connection>) -> Self {
        Self { enrolments: Some(enrolments), ..self }
    }

    /// Sends HTTP/1.1 connections to `websockets`. Without this call, the protocol of a connection is not detected.
    pub fn with_websockets(self, websockets: mpsc::Sender<Connection>) -> Self {
        Self { websockets: Some(websockets), ..self }
    }

    /// Waits for the next connection that is ready to be served. Cancel safe.
    pub async fn next(&mut self) -> Connection {
        loop {
            let accepting = async {
                if let Some(end) = self.paused_until {
                    sleep_until(end).await;
                }
                self.listener.accept().await
            };
            let requested = async { Some((self.tls.clone()?, self.bus.as_mut()?.next().await?)) };
            let (timeout, has_room) =
                (self.limits.handshake_timeout, self.handshakes.len() < self.limits.max_handshakes);
            tokio::select! {
                biased;
                Some(prepared) = self.handshakes.join_next() => match prepared {
                    Ok(Ok(connection)) => {
                        if let Some(connection) = self.dispatch(connection) {
                            return connection;
                        }
                    }
                    Ok(Err(failure)) => failure.report(self.limits.on_failure.as_ref()),
                    // The task panicked. Only its own connection is lost.
                    Err(error) => tracing::error!(%error, "tls handshake ended abnormally"),
                },
                accepted = accepting, if has_room => match accepted {
                    Ok((stream, address)) => {
                        let sniffs = self.websockets.is_some();
                        let preparing = prepare_connection(self.tls.clone(), stream, address, timeout, sniffs);
                        let failure = move |error| HandshakeFailure { address: Some(address), bus_name: None, error };
                        self.handshakes.spawn(async move { preparing.await.map_err(failure) });
                    }
                    Err(error) => {
                        if !is_hang_up(error.kind()) {
                            self.paused_until = Some(Instant::now() + ACCEPT_DELAY);
                        }
                        self.report(None, HandshakeError::Accept(error));
                    }
                },
                Some((tls, request)) = requested, if has_room => {
                    let bus_name = Some(request.agent().clone());
                    let failure = |error| HandshakeFailure { address: None, bus_name, error };
                    self.handshakes.spawn(async move { prepare_on_bus(tls, request, timeout).await.map_err(failure) });
                }
            }
        }
    }

    /// Hands enrolments and HTTP/1.1 connections to their channels. Returns the others.
    fn dispatch(&self, connection: Connection) -> Option<Connection> {
        let to = match (connection.is_enrolment, connection.is_http1) {
            (true, _) => &self.enrolments,
            (false, true) => &self.websockets,
            (false, false) => return Some(connection.limit_pings(self.limits.min_ping_interval)),
        };
        let address = connection.peer().address;
        if to.as_ref().is_none_or(|to| to.try_send(connection).is_err()) {
            self.report(address, HandshakeError::TooMany);
        }
        None
    }

    /// Reports a connection that is closed because too many are open.
    pub fn turn_away(&self, connection: &Connection) {
        self.report(connection.peer().address, HandshakeError::TooMany);
    }

    fn report(&self, address: Option<SocketAddr>, error: HandshakeError) {
        HandshakeFailure { address, bus_name: None, error }.report(self.limits.on_failure.as_ref());
    }
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)
}

/// Sets the socket's options, runs the TLS handshake and detects the protocol, if configured.
async fn prepare_connection(
    tls: Option<ServerTls>,
    stream: TcpStream,
    address: SocketAddr,
    timeout: Duration,
    sniffs: bool,
) -> Result<Connection, HandshakeError> {
    if let Err(error) = set_socket_options(&stream) {
        // The peer has gone already, and the next read will fail.
        tracing::debug!(%address, %error, "cannot set the options of a connection");
    }
    let connection = match tls {
        None => Connection::new(Either::Left(stream), Some(address), None),
        Some(tls) => {
            let readable = async {
                // A client that had to wait may have connected to another principal. A handshake would waste CPU time.
                match stream.ready(Interest::READABLE).await?.is_read_closed() {
                    true => Err(io::ErrorKind::UnexpectedEof.into()),
                    false => Ok(Either::Left(stream)),
                }
            };
            handshake(tls, readable, Some(address), timeout).await?
        }
    };
    if !sniffs || connection.is_enrolment {
        return Ok(connection);
    }
    let sniffed = tokio::time::timeout(timeout, sniff(connection)).await;
    sniffed.map_err(|_| HandshakeError::NoRequest(timeout))?.map_err(HandshakeError::classify)
}

async fn prepare_on_bus(
    tls: ServerTls,
    request: bus::Request,
    timeout: Duration,
) -> Result<Connection, HandshakeError> {
    let accepted = async { Ok(Either::Right(Box::new(request.accept().await.map_err(io::Error::other)?))) };
    handshake(tls, accepted, None, timeout).await
}

/// `timeout` includes the wait for `socket`.
async fn handshake(
    tls: ServerTls,
    socket: impl Future<Output = io::Result<Socket>>,
    address: Option<SocketAddr>,
    timeout: Duration,
) -> Result<Connection, HandshakeError> {
    let accepting = async { accept_tls(&tls, ReadAhead::new(socket.await?)).await };
    let accepted = tokio::time::timeout(timeout, accepting).await;
    let (stream, is_enrolment) =
        accepted.map_err(|_| HandshakeError::Timeout(timeout))?.map_err(HandshakeError::classify)?;
    let client = match stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()) {
        Some(leaf) if !is_enrolment => {
            let certificate = pki::Certificate::from_der(leaf)
                .map_err(|error| HandshakeError::BadCertificate(error.to_string()))?;
            let pass = tls.blocklist().register_connection(&certificate);
            Some((certificate, pass.map_err(|_| HandshakeError::Revoked)?))
        }
        _ => None,
    };
    let mut connection = Connection::new(Either::Right(Box::new(stream)), address, client);
    connection.is_enrolment = is_enrolment;
    Ok(connection)
}

/// Also returns whether the peer requests its first certificate.
async fn accept_tls(
    tls: &ServerTls,
    stream: ReadAhead<Socket>,
) -> io::Result<(TlsStream<ReadAhead<Socket>>, bool)> {
    let (accept, is_enrolment) = match tls.enrolment() {
        None => (TlsAcceptor::from(tls.current()).accept(stream), false),
        Some(enrolment) => {
            let begun = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
            if ServerTls::wants_enrolment(&begun.client_hello()) {
                (begun.into_stream(enrolment), true)
            } else {
                (begun.into_stream(tls.current()), false)
            }
        }
    };
    match accept.into_fallible().await {
        Ok(stream) => Ok((stream, is_enrolment)),
        Err((error, stream)) => {
            linger(stream).await;
            Err(error)
        }
    }
}

/// Gives a refused peer time to read the TLS alert. With TLS 1.3 the peer has already sent its first request, and
/// closing the connection with unread data would discard the alert.
async fn linger(mut stream: ReadAhead<Socket>) {
    let mut unread = [0; 1024];
    let hang_up = async {
        stream.shutdown().await?;
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // The connection is closed in any case.
    _ = tokio::time::timeout(LINGER, hang_up).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepted_sockets_have_keepalive() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let _peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        set_socket_options(&stream).unwrap();
        assert!(stream.nodelay().unwrap());
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }
}
