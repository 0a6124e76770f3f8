//! Opens a byte stream to a principal: directly, through a proxy or through the bus, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tiphys_core::process::{no_proxy, tasks};
use tiphys_core::security::tls::{Alpn, ReadAhead};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::attempts::first_of_several;
use super::dial::DialOptions;
use super::error::{CONNECTING, Error};
use super::{Stream, bus, proxy};

/// The kernel ends a WebSocket whose data the other side has not acknowledged for this long, as after a NAT has forgotten it. The
/// WebSocket's own limit is longer, because its answers wait behind whole messages.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED: std::time::Duration = std::time::Duration::from_secs(7);

pub(super) type Connected = Box<dyn Stream>;

/// Connects with the current TLS configuration. `alpn` replaces its protocols.
///
/// A name can have several addresses, and several principals can share an address. See [`first_of_several`].
pub(super) async fn connect(
    options: &DialOptions,
    alpn: Option<Alpn>,
    deadline: Instant,
) -> Result<Connected, Error> {
    if let Some(bus) = &options.bus {
        let agent = bus.name(options.tls.as_ref())?;
        let attempt = |_| async {
            let stream = Box::pin(bus::dial(bus, &agent, deadline)).await?;
            secure(Box::new(stream), options, alpn, deadline).await
        };
        return first_of_several(options.time_limit, options.attempts, attempt).await;
    }
    let (host, port) = match &options.proxy {
        Some(proxy) => (&proxy.host, proxy.port),
        None => (&options.host, options.port),
    };
    let resolved = options.within(deadline, CONNECTING, resolve(host, port)).await?;
    let mut addresses = resolved.map_err(|error| match &options.proxy {
        Some(proxy) => Error::Proxy { proxy: proxy.to_string(), reason: error.to_string() },
        None => error,
    })?;
    // Each address has its turn at some time, also behind many that never answer.
    fastrand::shuffle(&mut addresses[1..]);
    first_of_several(options.time_limit, options.attempts, |attempt| {
        let (first, last) = addresses.split_at(attempt % addresses.len());
        let addresses = [last, first].concat();
        async move { connect_to(&addresses, options, alpn, deadline).await }
    })
    .await
}

/// Tries the addresses in turn.
async fn connect_to(
    addresses: &[SocketAddr],
    options: &DialOptions,
    alpn: Option<Alpn>,
    deadline: Instant,
) -> Result<Connected, Error> {
    let target = options.target();
    let stream: Connected = match &options.proxy {
        None => {
            let connecting = tcp(addresses, &target);
            let stream = options.within(deadline, CONNECTING, connecting).await??;
            #[cfg(target_os = "linux")]
            if options.websocket {
                let limited = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED));
                limited.map_err(|error| Error::from_connect(&target, error))?;
            }
            Box::new(stream)
        }
        Some(proxy) => {
            let connecting = proxy::tunnel(proxy, addresses, &target);
            options.within(deadline, "connecting through the proxy", connecting).await??
        }
    };
    secure(stream, options, alpn, deadline).await
}

/// Runs the TLS handshake, unless the options ask for plaintext.
async fn secure(
    stream: Connected,
    options: &DialOptions,
    alpn: Option<Alpn>,
    deadline: Instant,
) -> Result<Connected, Error> {
    let Some(tls) = &options.tls else { return Ok(stream) };
    let (target, name) = (options.target(), options.server_name()?);
    let mut config = tls.current();
    if let Some(alpn) = alpn {
        Arc::make_mut(&mut config).alpn_protocols = alpn.protocols();
    }
    let handshake = TlsConnector::from(config).connect(name, ReadAhead::new(stream));
    match options.within(deadline, "tls handshake", handshake).await? {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(match Error::from_tls(&target, error, "during the tls handshake") {
            Error::NotHttp2 { target } if alpn == Some(Alpn::Http1) => {
                Error::NotWebSocket { target, reason: "it does not speak http/1.1".to_owned() }
            }
            other => other,
        }),
    }
}

/// Returns at least one address.
async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
    let host = no_proxy::without_brackets(host);
    let not_found = |source| Error::NameNotFound { host: host.to_owned(), source: Arc::new(source) };
    let addresses: Vec<_> = tokio::net::lookup_host((host, port)).await.map_err(not_found)?.collect();
    if addresses.is_empty() {
        return Err(not_found(io::Error::new(io::ErrorKind::NotFound, "the name has no address")));
    }
    Ok(addresses)
}

pub(super) async fn tcp(addresses: &[SocketAddr], target: &str) -> Result<TcpStream, Error> {
    let connected = TcpStream::connect(addresses).await;
    let configured = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
    configured.map_err(|error| Error::from_connect(target, error))
}

/// Starts an HTTP/1.1 client for one request for an upgrade. `head` limits the head of the response, in bytes. Dropping
/// the returned task closes the connection, unless it has been upgraded.
pub(super) async fn http1(
    stream: Connected,
    head: usize,
) -> hyper::Result<(SendRequest<Empty<Bytes>>, AbortOnDropHandle<hyper::Result<()>>)> {
    let (sender, connection) =
        http1::Builder::new().max_buf_size(head).handshake(TokioIo::new(stream)).await?;
    Ok((sender, AbortOnDropHandle::new(tasks::spawn(connection.with_upgrades()))))
}

/// [`io::Error`] cannot be cloned. The copy keeps the kind, and the error of rustls or the bus if it contains one.
pub(super) fn clone_error(error: &io::Error) -> io::Error {
    let inner = error.get_ref();
    match (
        inner.and_then(|it| it.downcast_ref::<rustls::Error>()),
        inner.and_then(|it| it.downcast_ref::<bus::Error>()),
    ) {
        (Some(tls), _) => io::Error::new(error.kind(), tls.clone()),
        (None, Some(bus)) => io::Error::new(error.kind(), bus.clone()),
        (None, None) => io::Error::new(error.kind(), error.to_string()),
    }
}
