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

/// The TCP user timeout of a WebSocket that does not go through a proxy: the kernel closes the connection if sent data stays
/// unacknowledged for this long, as after a NAT has forgotten the connection. The WebSocket's own keepalive must wait longer,
/// because answers to its pings queue behind whole messages.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(7);

/// An open byte stream to a principal, with the TLS handshake done if TLS is used.
pub(super) type Connected = Box<dyn Stream>;

/// Opens a byte stream to a principal before `deadline`, with the current TLS configuration. If `alpn` is given, it replaces
/// the protocols that this configuration offers.
///
/// Several attempts may be made, because a name can have several addresses, and several principals can share an address.
/// See [`first_of_several`].
pub(super) async fn connect(
    options: &DialOptions,
    alpn: Option<Alpn>,
    deadline: Instant,
) -> Result<Connected, Error> {
    if let Some(bus) = &options.bus {
        let agent = bus.name(options.tls.as_ref())?;
        let attempt = |_| async {
            let stream = Box::pin(bus::dial(bus, &agent, options.bus_recipient, deadline)).await?;
            secure(Box::new(stream), options, alpn, deadline).await
        };
        return first_of_several(options.attempt_interval, options.attempts, attempt).await;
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

    // Each attempt starts at another address. The shuffle gives every address its turn at some time, even one that stands
    // behind many that never answer. The resolver's first choice stays first.
    fastrand::shuffle(&mut addresses[1..]);
    first_of_several(options.attempt_interval, options.attempts, |attempt| {
        let mut addresses = addresses.clone();
        let first = attempt % addresses.len();
        addresses.rotate_left(first);
        async move { connect_to(&addresses, options, alpn, deadline).await }
    })
    .await
}

/// Makes one attempt to connect: opens TCP to the first of `addresses` that accepts, and then starts TLS. If the options
/// name a proxy, the addresses are those of the proxy.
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
                let limited = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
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

/// Runs the TLS handshake on `stream`. Returns the stream unchanged if the options ask for plaintext.
async fn secure(
    stream: Connected,
    options: &DialOptions,
    alpn: Option<Alpn>,
    deadline: Instant,
) -> Result<Connected, Error> {
    let Some(tls) = &options.tls else { return Ok(stream) };
    let target = options.target();
    let name = options.server_name()?;
    let mut config = tls.current();
    if let Some(alpn) = alpn {
        Arc::make_mut(&mut config).alpn_protocols = alpn.protocols();
    }

    let handshake = TlsConnector::from(config).connect(name, ReadAhead::new(stream));
    let error = match options.within(deadline, "tls handshake", handshake).await? {
        Ok(stream) => return Ok(Box::new(stream)),
        Err(error) => Error::from_tls(&target, error, "during the tls handshake"),
    };
    match error {
        // `from_tls` assumes that a refused ALPN protocol was HTTP/2, but a WebSocket client offers HTTP/1.1.
        Error::NotHttp2 { target } if alpn == Some(Alpn::Http1) => {
            Err(Error::NotWebSocket { target, reason: "it does not speak http/1.1".to_owned() })
        }
        other => Err(other),
    }
}

/// Looks up the addresses of `host`. Fails if it has none, so the returned list is never empty.
async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
    let host = no_proxy::without_brackets(host);
    let not_found = |source| Error::NameNotFound { host: host.to_owned(), source: Arc::new(source) };
    let addresses: Vec<_> = tokio::net::lookup_host((host, port)).await.map_err(not_found)?.collect();
    if addresses.is_empty() {
        return Err(not_found(io::Error::new(io::ErrorKind::NotFound, "the name has no address")));
    }
    Ok(addresses)
}

/// Opens a TCP connection to the first of `addresses` that accepts one. `target` names the server in errors.
pub(super) async fn tcp(addresses: &[SocketAddr], target: &str) -> Result<TcpStream, Error> {
    let failed = |error| Error::from_connect(target, error);
    let stream = TcpStream::connect(addresses).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    Ok(stream)
}

/// Starts an HTTP/1.1 client that will send one request for an upgrade. `max_head_bytes` limits the status line and headers
/// of the response. Dropping the returned task closes the connection, unless it has been upgraded.
pub(super) async fn http1(
    stream: Connected,
    max_head_bytes: usize,
) -> hyper::Result<(SendRequest<Empty<Bytes>>, AbortOnDropHandle<hyper::Result<()>>)> {
    let (sender, connection) =
        http1::Builder::new().max_buf_size(max_head_bytes).handshake(TokioIo::new(stream)).await?;
    Ok((sender, AbortOnDropHandle::new(tasks::spawn(connection.with_upgrades()))))
}

/// Copies an [`io::Error`], which does not implement `Clone`. The copy has the same kind. An inner error of rustls or of the
/// bus is cloned, so that it can still be classified; any other becomes text.
pub(super) fn clone_error(error: &io::Error) -> io::Error {
    if let Some(inner) = error.get_ref() {
        if let Some(tls) = inner.downcast_ref::<rustls::Error>() {
            return io::Error::new(error.kind(), tls.clone());
        }
        if let Some(bus) = inner.downcast_ref::<bus::Error>() {
            return io::Error::new(error.kind(), bus.clone());
        }
    }
    io::Error::new(error.kind(), error.to_string())
}
