//! Addresses to listen on and to connect to.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;
use std::{fmt, io};

use tiphys_model::value::InvalidValue;
use tokio::net::TcpListener;

use super::Problem;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenAddress {
    /// The name or address of the interface to listen on, or `None` for all interfaces.
    pub host: Option<String>,
    /// The port to listen on. With 0, the kernel chooses a free one.
    pub port: u16,
}

impl ListenAddress {
    pub fn all_interfaces(port: u16) -> Self {
        Self { host: None, port }
    }

    /// Returns the address for `port` on all interfaces, or `None` if `port` is 0, which turns a listener off.
    pub fn all_interfaces_unless_zero(port: u16) -> Option<Self> {
        (port != 0).then(|| Self::all_interfaces(port))
    }

    /// Returns the address of the loopback interface, with a port that the kernel chooses.
    pub fn loopback() -> Self {
        Self { host: Some(Ipv4Addr::LOCALHOST.to_string()), port: 0 }
    }

    /// Returns the address for `port` on the loopback interface, or `None` if `port` is 0, which turns a listener off.
    pub fn loopback_unless_zero(port: u16) -> Option<Self> {
        (port != 0).then(|| Self { port, ..Self::loopback() })
    }

    /// Returns the address of a port for metrics or health checks, or `None` if `port` is 0, which turns a listener off.
    pub fn for_monitoring(port: u16, is_on_loopback: bool) -> Option<Self> {
        if is_on_loopback { Self::loopback_unless_zero(port) } else { Self::all_interfaces_unless_zero(port) }
    }

    /// Resolves this to the socket address to bind. As in Go, all interfaces are one dual-stack address if the machine
    /// has IPv6.
    pub fn address(&self) -> io::Result<SocketAddr> {
        match &self.host {
            Some(host) => (host.as_str(), self.port)
                .to_socket_addrs()?
                .next()
                .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"))),
            None if has_ipv6() => Ok((Ipv6Addr::UNSPECIFIED, self.port).into()),
            None => Ok((Ipv4Addr::UNSPECIFIED, self.port).into()),
        }
    }

    pub async fn bind(&self) -> io::Result<TcpListener> {
        TcpListener::bind(self.address()?).await
    }
}

/// Returns a problem for each two options that name the same port. `ports` has the name and the value of each option. Port 0
/// means off and is ignored, and it is not checked whether a port is free.
pub fn check_ports(ports: &[(&str, u16)]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, (name, port)) in ports.iter().enumerate() {
        for (earlier_name, earlier_port) in &ports[..index] {
            if earlier_port == port && *port != 0 {
                let message = format!("{earlier_name} and {name} are both {port}");
                problems.push(Problem::new(message, "give each its own port"));
            }
        }
    }
    problems
}

fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_host_port(f, self.host.as_deref().unwrap_or("*"), self.port)
    }
}

/// The host and port of a server to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// A DNS name or an IP address. An IPv6 address has no brackets here.
    pub host: String,
    /// The TCP port, which is never 0.
    pub port: u16,
}

impl HostPort {
    /// Checks a host and a port. An IPv6 address is accepted with or without brackets.
    pub fn new(host: &str, port: u16) -> Result<Self, InvalidValue> {
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let is_v6 = bare.parse::<Ipv6Addr>().is_ok();
        let is_name = !bare.is_empty()
            && bare.len() <= 253
            && bare.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.' || b == b'_');
        if !is_v6 && !is_name {
            return Err(InvalidValue::new(
                format!("{host:?} is not a host name or an address"),
                "write a DNS name, an IPv4 or an IPv6 address, without scheme, path or port",
            ));
        }
        if port == 0 {
            return Err(InvalidValue::new("cannot connect to port 0", "write a port from 1 to 65535"));
        }
        Ok(Self { host: bare.to_owned(), port })
    }
}

impl FromStr for HostPort {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parts = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or_else(|| {
            InvalidValue::new(
                format!("{text:?} is not HOST:PORT"),
                "write an address such as example.com:8443",
            )
        })?;
        Self::new(host, port)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_host_port(f, &self.host, self.port)
    }
}

fn write_host_port(f: &mut fmt::Formatter<'_>, host: &str, port: u16) -> fmt::Result {
    if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_host_and_port_are_accepted() {
        for (host, shown) in [
            ("principal.example.com", "principal.example.com:443"),
            ("10.0.0.1", "10.0.0.1:443"),
            ("::1", "[::1]:443"),
            ("[fd00::1]", "[fd00::1]:443"),
        ] {
            assert_eq!(HostPort::new(host, 443).unwrap().to_string(), shown);
        }
        for bad in ["", "https://a", "a:443", "a/b", "a b", "ä", "[a"] {
            assert!(HostPort::new(bad, 443).is_err(), "{bad:?} was accepted");
        }
        assert!(HostPort::new("a", 0).is_err());
        assert_eq!("[::1]:443".parse(), HostPort::new("::1", 443));
        for bad in ["a", "a:b", ":443", "a:0", "https://a:443"] {
            assert!(bad.parse::<HostPort>().is_err(), "{bad:?} was accepted");
        }
    }

    #[tokio::test]
    async fn port_zero_binds_free_port() {
        let socket = ListenAddress::all_interfaces(0).bind().await.unwrap();
        let port = socket.local_addr().unwrap().port();
        assert_ne!(port, 0);
        let busy = ListenAddress { host: None, port }.bind().await.unwrap_err();
        assert_eq!(busy.kind(), io::ErrorKind::AddrInUse);
    }
}
