//! The runner's socket or port, and the identity of those who connect.

use std::fs::{self, DirBuilder, Permissions};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, io};

use http::header::{HOST, ORIGIN};
use http::request::Parts;
use http::uri::Authority;
use tiphys_net::transport::Stream;
use tiphys_runs::runner::{self, Caller};
use tokio::net::{TcpListener, UnixListener, UnixSocket, UnixStream};

use crate::account::{self, Account};

/// The value of `--listen`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Unix(PathBuf),
    /// On loopback.
    Tcp(SocketAddr),
}

#[derive(Debug, thiserror::Error)]
#[error("write unix:PATH or 127.0.0.1:{}", runner::PORT)]
pub struct InvalidAddress;

impl FromStr for Address {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        match (text.strip_prefix("unix:"), text.parse()) {
            (Some(path), _) if !path.is_empty() => Ok(Self::Unix(path.into())),
            (_, Ok(address)) => Ok(Self::Tcp(address)),
            _ => Err(InvalidAddress),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Tcp(address) => address.fmt(f),
        }
    }
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(crate) enum Client {
    Tcp,
    Unix {
        account: String,
        /// It may speak for others.
        is_trusted: bool,
    },
    /// It has reached a port, which has no mode to keep it out.
    Stranger,
}

impl Client {
    /// The caller of a request, or the reason to refuse it.
    pub(crate) fn caller(&self, request: &Parts) -> Result<Caller, &'static str> {
        let (account, is_trusted) = match self {
            Self::Unix { account, is_trusted } => (account.as_str(), *is_trusted),
            Self::Tcp if is_from_browser(request) => return Err("the runner does not answer web pages"),
            Self::Tcp => ("unknown", true),
            Self::Stranger => return Err("a runner that is root answers only root and its --agent-user"),
        };
        let caller = Caller::read(&request.headers);
        if is_trusted && !caller.user.is_empty() {
            return Ok(caller);
        }
        Ok(Caller { user: format!("local:{account}"), pause: caller.pause, ..Caller::default() })
    }
}

/// A page can send requests to loopback, also under its own name if that resolves to it.
fn is_from_browser(request: &Parts) -> bool {
    let header = request.headers.get(HOST).map(|host| Authority::try_from(host.as_bytes()).ok());
    let is_local = |authority: Authority| {
        let host = authority.host().trim_matches(['[', ']']);
        [runner::HOST, "localhost"].contains(&host) || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let mut hosts = header.into_iter().chain(request.uri.authority().cloned().map(Some));
    request.headers.contains_key(ORIGIN) || !hosts.all(|host| host.is_some_and(is_local))
}

enum Socket {
    Unix(UnixListener),
    Tcp(TcpListener),
}

pub(crate) struct Listener {
    socket: Socket,
    /// With the port that the system has chosen.
    pub(crate) address: Address,
    /// Root, the runner and the agent.
    trusted: Vec<u32>,
}

impl Listener {
    pub(crate) async fn bind(address: &Address, agent: Option<u32>, group: Option<u32>) -> io::Result<Self> {
        let (socket, address) = match address {
            Address::Unix(path) => (Socket::Unix(bind_unix(path, agent, group).await?), address.clone()),
            Address::Tcp(address) if address.ip().is_loopback() => {
                let listener = TcpListener::bind(address).await?;
                let address = Address::Tcp(listener.local_addr()?);
                (Socket::Tcp(listener), address)
            }
            Address::Tcp(_) => {
                return Err(io::Error::other("the runner has no login, so it listens only on loopback"));
            }
        };
        Ok(Self { socket, address, trusted: [0, Account::own().uid].into_iter().chain(agent).collect() })
    }

    pub(crate) async fn accept(&self) -> io::Result<(Box<dyn Stream>, Client)> {
        match &self.socket {
            Socket::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let uid = stream.peer_cred()?.uid();
                let client =
                    Client::Unix { account: Account::of(uid).name, is_trusted: self.trusted.contains(&uid) };
                Ok((Box::new(stream), client))
            }
            Socket::Tcp(listener) => {
                let (stream, from) = listener.accept().await?;
                stream.set_nodelay(true)?;
                // The commands of a runner that is root have other accounts, and must not name a user of their choice.
                let is_trusted =
                    !account::is_root() || is_owned_by(&self.trusted, from, stream.local_addr()?);
                Ok((Box::new(stream), if is_trusted { Client::Tcp } else { Client::Stranger }))
            }
        }
    }
}

/// True if one of `accounts` has opened the connection.
#[cfg(target_os = "linux")]
fn is_owned_by(accounts: &[u32], client: SocketAddr, server: SocketAddr) -> bool {
    let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    // The tables can skip a socket while others open and close.
    let tables = [procfs::net::tcp, procfs::net::tcp6].into_iter().cycle().take(6);
    let sockets = tables.flat_map(|read| read().unwrap_or_default());
    // A closed socket would count as one of root.
    sockets.filter(|socket| socket.state == procfs::net::TcpState::Established).any(|socket| {
        [socket.local_address, socket.remote_address].map(canonical) == [client, server].map(canonical)
            && accounts.contains(&socket.uid)
    })
}

#[cfg(not(target_os = "linux"))]
fn is_owned_by(_: &[u32], _: SocketAddr, _: SocketAddr) -> bool {
    false
}

async fn bind_unix(path: &Path, agent: Option<u32>, group: Option<u32>) -> io::Result<UnixListener> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
    }
    if let Ok(existing) = fs::symlink_metadata(path) {
        if !existing.file_type().is_socket() {
            return Err(io::Error::other("it exists, and is not a socket"));
        }
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path)?,
            Err(error) => return Err(error),
            Ok(_) => return Err(io::Error::other("another runner listens there")),
        }
    }
    let owner = agent.filter(|agent| *agent != 0 && *agent != Account::own().uid);
    if owner.is_some() && !account::is_root() && group.is_none() {
        return Err(io::Error::other("only root can give it to --agent-user; name a --socket-group of both"));
    }
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    // It takes no connection before it listens.
    fs::set_permissions(path, Permissions::from_mode(if group.is_some() { 0o660 } else { 0o600 }))?;
    chown(path, owner.filter(|_| account::is_root()), group)?;
    socket.listen(128)
}
