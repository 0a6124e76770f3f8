//! The ports of the demo's principals, and the addresses that lead to them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// The number of principals at each site. With `--once` and without `--distributed`, only one runs.
pub(super) const REPLICAS: usize = 2;

/// The addresses through which users and agents reach the principals: those of load balancers or, if only one principal runs,
/// its own.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    /// The port for agents at the first site. Its principals tell the agents the address of the second site.
    pub(super) agents: SocketAddr,
    /// The resource proxy of whichever site is active.
    pub(super) proxy: SocketAddr,
    /// The web page of whichever site is active.
    pub(super) web: SocketAddr,
}

/// A free port that is reserved for a principal or agent. The port goes into the options, so it has to be chosen before the
/// process listens on it, which at a standby can be hours later.
pub(super) struct Port {
    pub(super) address: SocketAddr,
    /// A bound socket that holds the port. Linux lets a listener share the port with it, but does not hand the port out as free.
    /// On other systems this is `None`, and the port is not protected.
    _reservation: Option<TcpSocket>,
}

impl Port {
    pub(super) fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        // This socket never listens.
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;
        Ok(Self { address, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }
}

/// The ports of one principal.
pub(super) struct Ports {
    pub(super) agents: Port,
    pub(super) proxy: Port,
    pub(super) web: Port,
    /// The port for other principals. It is part of the Lease's name, so with the same port a restarted principal replaces the
    /// Lease of the killed one.
    pub(super) peers: Port,
}

impl Ports {
    pub(super) fn reserve() -> io::Result<Self> {
        Ok(Self {
            agents: Port::reserve()?,
            proxy: Port::reserve()?,
            web: Port::reserve()?,
            peers: Port::reserve()?,
        })
    }
}
