//! Accepts connections and runs many handshakes at once.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tiphys_core::security::tls::{ReadAhead, ServerTls};
use tiphys_model::AgentName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};
use tokio_util::either::Either;

use super::connection::{Connection, Socket};
use super::detect_http::sniff;
use super::error::is_hang_up;
use super::{bus, http_connect};

/// The delay after a failure to accept a connection, for example without free file descriptors. An immediate retry would
/// fail again.
const ACCEPT_DELAY: Duration = Duration::from_millis(200);

/// The TCP keepalive of accepted connections. Watches and terminals may be idle for hours, and then nothing else detects
/// that the client has vanished. It begins later than the principal's pings, so an agent's connection does not pay for both.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(40)).with_interval(Duration::from_secs(15));
/// How long a connection stays open after a failed TLS handshake, so that the peer can read the reason.
const LINGER: Duration = Duration::from_secs(1);

/// A callback that is told about each connection that fails before it is served.
pub type OnFailure = Arc<dyn Fn(&HandshakeFailure) + Send + Sync>;

/// The limits of a listener. Most of them protect it from peers that are not authenticated yet.
#[derive(Clone)]
pub struct Limits {
    pub handshake_timeout: Duration,
    /// The limit of concurrent handshakes. Further connections wait in the kernel's queue.
    pub max_handshakes: usize,
    /// Peers that keep sending HTTP/2 pings at shorter intervals are disconnected with `too_many_pings`. `None` allows any rate.
    /// WebSockets, and peers that request their first certificate, are not limited.
    pub min_ping_interval: Option<Duration>,
    /// A callback that can count failed connections in metrics. They are logged whether or not it is set.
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
    /// The peer's address, or `None` if the connection could not be accepted or came through the bus.
    pub address: Option<SocketAddr>,
    /// The agent's name in the NATS subjects, if the connection came through the bus.
    pub bus_name: Option<AgentName>,
    pub error: HandshakeError,
}

impl HandshakeFailure {
    /// Logs the failure, and passes it to `on_failure` if there is such a callback.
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

/// The reason why an incoming connection failed before it was served.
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
    /// The TLS handshake failed for another reason, for example because the sides have no version or cipher suite in common.
    #[error("tls handshake failed: {0}")]
    Tls(rustls::Error),
}

impl HandshakeError {
    /// Returns the word that stands for this error in the `reason` label of metrics and in logs.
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

    /// Converts the I/O error of a handshake, which may wrap an error of rustls or of the bus.
    fn classify(error: io::Error) -> Self {
        match error.downcast::<rustls::Error>() {
            Ok(rustls::Error::NoCertificatesPresented) => Self::NoCertificate,
            Ok(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked)) => Self::Revoked,
            Ok(rustls::Error::InvalidCertificate(reason)) => Self::BadCertificate(reason.to_string()),
            Ok(error @ rustls::Error::InvalidMessage(_)) => Self::NotTls(error),
            Ok(rustls::Error::AlertReceived(alert)) => Self::Refused(alert),
            Ok(error) => Self::Tls(error),
            Err(error) => match error.downcast::<bus::Error>() {
                Ok(error) => Self::Bus(error),
                Err(error) => Self::Closed(error),
            },
        }
    }
}

/// A listening port, together with its connections that are still in their handshake. [`listen`] creates it.
pub struct Incoming {
    listener: TcpListener,
    bus: Option<bus::Listener>,
    tls: Option<ServerTls>,
    limits: Limits,
    handshakes: JoinSet<Result<Connection, HandshakeFailure>>,
    /// After a failure to accept a connection, the time until which no further one is accepted.
    paused_until: Option<Instant>,
    /// Where the connections of peers go that request their first certificate. With `None`, they are closed.
    enrolments: Option<mpsc::Sender<Connection>>,
    /// Where HTTP/1.1 connections go. With `None`, the protocol is not detected, and `next` returns them like all others.
    websockets: Option<mpsc::Sender<Connection>>,
    accepts_http_connect: bool,
}

/// What may surround the TLS handshake of a TCP connection.
#[derive(Clone, Copy)]
struct Framing {
    /// A `CONNECT` request may come before the handshake.
    accepts_http_connect: bool,
    /// The version of HTTP is detected after it.
    detects_protocol: bool,
}

/// Starts listening for connections, which [`Incoming::next`] returns once their handshake is done.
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
        accepts_http_connect: false,
    }
}

impl Incoming {
    /// Makes this listener also accept connections through the bus. They are accepted only if the port has TLS.
    pub fn with_bus(self, bus: bus::Listener) -> Self {
        Self { bus: Some(bus), ..self }
    }

    /// Sends connections of peers that request their first certificate to `enrolments`, so that `next` does not return them. They
    /// are closed if the channel is full.
    pub fn with_enrolments(self, enrolments: mpsc::Sender<Connection>) -> Self {
        Self { enrolments: Some(enrolments), ..self }
    }

    /// Sends HTTP/1.1 connections to `websockets`. Without this call, the protocol of a connection is not detected.
    pub fn with_websockets(self, websockets: mpsc::Sender<Connection>) -> Self {
        Self { websockets: Some(websockets), ..self }
    }

    /// Lets clients name this port as their HTTP proxy, if it has TLS. They reach this port, whatever target they ask for.
    pub fn with_http_connect(self) -> Self {
        Self { accepts_http_connect: true, ..self }
    }

    /// Waits for the next connection that is ready to be served. Meanwhile it accepts new connections from the port and the
    /// bus, starts their handshakes, and reports those that fail. This is cancel safe.
    pub async fn next(&mut self) -> Connection {
        loop {
            let accepting = async {
                if let Some(end) = self.paused_until {
                    sleep_until(end).await;
                }
                self.listener.accept().await
            };
            let bus_request = async {
                let tls = self.tls.clone()?;
                let request = self.bus.as_mut()?.next().await?;
                Some((tls, request))
            };
            let has_room = self.handshakes.len() < self.limits.max_handshakes;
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
                    Ok((stream, address)) => self.start_tcp_handshake(stream, address),
                    Err(error) => {
                        if !is_hang_up(error.kind()) {
                            self.paused_until = Some(Instant::now() + ACCEPT_DELAY);
                        }
                        self.report(None, HandshakeError::Accept(error));
                    }
                },
                Some((tls, request)) = bus_request, if has_room => self.start_bus_handshake(tls, request),
            }
        }
    }

    /// Runs the handshake of a new TCP connection in a task.
    fn start_tcp_handshake(&mut self, stream: TcpStream, address: SocketAddr) {
        let framing = Framing {
            accepts_http_connect: self.accepts_http_connect,
            detects_protocol: self.websockets.is_some(),
        };
        let timeout = self.limits.handshake_timeout;
        let preparing = prepare_connection(self.tls.clone(), stream, address, timeout, framing);
        let failure = move |error| HandshakeFailure { address: Some(address), bus_name: None, error };
        self.handshakes.spawn(async move { preparing.await.map_err(failure) });
    }

    /// Accepts an agent's request for a stream through the bus, and runs the handshake, in a task.
    fn start_bus_handshake(&mut self, tls: ServerTls, request: bus::Request) {
        let timeout = self.limits.handshake_timeout;
        let bus_name = Some(request.agent().clone());
        let failure = |error| HandshakeFailure { address: None, bus_name, error };
        self.handshakes.spawn(async move { prepare_on_bus(tls, request, timeout).await.map_err(failure) });
    }

    /// Returns `connection` if it is an ordinary one, which the caller of [`Self::next`] serves. Enrolments and HTTP/1.1
    /// connections go to their channels instead, or are closed if the channel is missing or full.
    fn dispatch(&self, connection: Connection) -> Option<Connection> {
        let channel = if connection.is_enrolment {
            &self.enrolments
        } else if connection.is_http1 {
            &self.websockets
        } else {
            return Some(connection.limit_pings(self.limits.min_ping_interval));
        };
        let address = connection.peer().address;
        let is_handed_over = channel.as_ref().is_some_and(|channel| channel.try_send(connection).is_ok());
        if !is_handed_over {
            self.report(address, HandshakeError::TooMany);
        }
        None
    }

    /// Logs a connection as turned away because too many are open, and tells `on_failure`. The caller closes it, by dropping it.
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

/// Makes an accepted TCP connection ready to be served. Sets the socket's options, runs the TLS handshake if the port has
/// TLS, and finds out the version of HTTP if `framing` asks for that. The last two steps may each take `timeout`.
async fn prepare_connection(
    tls: Option<ServerTls>,
    mut stream: TcpStream,
    address: SocketAddr,
    timeout: Duration,
    framing: Framing,
) -> Result<Connection, HandshakeError> {
    if let Err(error) = set_socket_options(&stream) {
        // The peer has gone already, and the next read will fail.
        tracing::debug!(%address, %error, "cannot set the options of a connection");
    }
    let connection = match tls {
        None => Connection::new(Either::Left(stream), Some(address), None),
        Some(tls) => {
            let mut connect_target = None;
            let readable = async {
                // A client that had to wait may have given up and connected to another principal. A handshake would then
                // only waste CPU time.
                if stream.ready(Interest::READABLE).await?.is_read_closed() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                if framing.accepts_http_connect {
                    connect_target = http_connect::accept(&mut stream).await?;
                }
                Ok(Either::Left(stream))
            };
            let connection = handshake(tls, readable, Some(address), timeout).await?;
            connection.with_connect_target(connect_target)
        }
    };
    if !framing.detects_protocol || connection.is_enrolment {
        return Ok(connection);
    }
    let sniffed = tokio::time::timeout(timeout, sniff(connection)).await;
    sniffed.map_err(|_| HandshakeError::NoRequest(timeout))?.map_err(HandshakeError::classify)
}

/// Opens the stream that an agent has asked for through the bus, and runs the TLS handshake in it.
async fn prepare_on_bus(
    tls: ServerTls,
    request: bus::Request,
    timeout: Duration,
) -> Result<Connection, HandshakeError> {
    let accepted = async {
        let stream = request.accept().await.map_err(io::Error::other)?;
        Ok(Either::Right(Box::new(stream)))
    };
    handshake(tls, accepted, None, timeout).await
}

/// Waits for `socket` and runs the server's TLS handshake on it, both within `timeout`. The client's certificate is
/// registered with the blocklist, so that revoking it later closes the connection.
async fn handshake(
    tls: ServerTls,
    socket: impl Future<Output = io::Result<Socket>>,
    address: Option<SocketAddr>,
    timeout: Duration,
) -> Result<Connection, HandshakeError> {
    let accepting = async { accept_tls(&tls, ReadAhead::new(socket.await?)).await };
    let accepted = tokio::time::timeout(timeout, accepting).await;
    let AcceptedTls { stream, is_enrolment } =
        accepted.map_err(|_| HandshakeError::Timeout(timeout))?.map_err(HandshakeError::classify)?;

    let (_socket, session) = stream.get_ref();
    let client = match session.peer_certificates().and_then(|chain| chain.split_first()) {
        Some((leaf, intermediates)) if !is_enrolment => {
            let chain = tls
                .client_chain(leaf, intermediates)
                .map_err(|error| HandshakeError::BadCertificate(error.to_string()))?;
            let certificate = Arc::clone(&chain.leaf);
            let guard = tls.blocklist().register_connection(chain).map_err(|_| HandshakeError::Revoked)?;
            Some((certificate, guard))
        }
        _ => None,
    };
    let mut connection = Connection::new(Either::Right(Box::new(stream)), address, client);
    connection.is_enrolment = is_enrolment;
    Ok(connection)
}

/// A stream on which the TLS handshake has succeeded.
struct AcceptedTls {
    stream: TlsStream<ReadAhead<Socket>>,
    /// True if the peer has no certificate yet, and connects to request its first one.
    is_enrolment: bool,
}

/// Runs the server's side of the TLS handshake. If the port allows enrolment, the client's hello decides between the
/// configuration for enrolment and the ordinary one.
async fn accept_tls(tls: &ServerTls, stream: ReadAhead<Socket>) -> io::Result<AcceptedTls> {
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
        Ok(stream) => Ok(AcceptedTls { stream, is_enrolment }),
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
    // The connection is closed in any case, so neither an error nor the timeout matters.
    let _ = tokio::time::timeout(LINGER, hang_up).await;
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
        assert!(SockRef::from(&stream).tcp_keepalive_time().unwrap() > crate::transport::KEEPALIVE.interval);
    }
}
