//! The account of a process on this host that has one end of a connection.

use std::net::SocketAddr;

use crate::transport::Peer;

/// The account of the socket at `local` that is connected to `remote`. Only Linux tells it.
#[cfg(target_os = "linux")]
pub fn of(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    use procfs::net::{TcpNetEntry, TcpState};

    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    // A socket that is closed or not yet accepted would count as one of root.
    let is_wanted = |socket: &TcpNetEntry| {
        socket.state == TcpState::Established
            && socket.inode != 0
            && [socket.local_address, socket.remote_address].map(canonical) == [local, remote].map(canonical)
    };
    let tables = [procfs::net::tcp, procfs::net::tcp6];
    tables.into_iter().flat_map(|read| read()).flatten().find(is_wanted).map(|socket| socket.uid)
}

#[cfg(not(target_os = "linux"))]
pub fn of(_: SocketAddr, _: SocketAddr) -> Option<u32> {
    None
}

/// Returns true if the client runs as root or with the account of this process. Outside Linux, all clients on this host
/// count.
#[cfg(target_os = "linux")]
pub(super) fn is_own(peer: &Peer) -> bool {
    let account = peer.address.zip(peer.connected_to).and_then(|(client, server)| of(client, server));
    let own =
        procfs::process::Process::myself().and_then(|process| process.status()).map(|status| status.euid);
    account.is_some_and(|account| account == 0 || own.is_ok_and(|own| own == account))
}

#[cfg(not(target_os = "linux"))]
pub(super) fn is_own(peer: &Peer) -> bool {
    peer.is_same_host()
}
