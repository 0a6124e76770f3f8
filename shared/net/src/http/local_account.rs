//! Finds the Unix account that owns one end of a TCP connection on this host.

use std::net::SocketAddr;

use crate::transport::Peer;

/// Returns the user ID that owns the socket at `local` which is connected to `remote`, or `None` if the kernel's tables
/// list no such socket.
#[cfg(target_os = "linux")]
pub fn of(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    use procfs::net::{TcpNetEntry, TcpState};

    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    // The kernel lists a socket that is closed or not yet accepted as belonging to root, so such sockets are ignored.
    let is_wanted = |socket: &TcpNetEntry| {
        socket.state == TcpState::Established
            && socket.inode != 0
            && canonical(socket.local_address) == canonical(local)
            && canonical(socket.remote_address) == canonical(remote)
    };
    for read_table in [procfs::net::tcp, procfs::net::tcp6] {
        let Ok(sockets) = read_table() else { continue };
        if let Some(socket) = sockets.into_iter().find(is_wanted) {
            return Some(socket.uid);
        }
    }
    None
}

/// Returns the user ID of the process with the socket at `local` that is connected to `remote`, or `None` if it is not
/// found. Blocks while `lsof` runs. That tool comes with macOS, and shows the processes of other accounts only to root.
#[cfg(not(target_os = "linux"))]
pub fn of(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let mut lsof = std::process::Command::new("/usr/sbin/lsof");
    lsof.args(["-nPw", "-Fun", "-sTCP:ESTABLISHED", &format!("-iTCP:{}", remote.port())]);
    find_in_lsof(&String::from_utf8_lossy(&lsof.output().ok()?.stdout), local, remote)
}

/// Finds the user ID for a connection in the output of `lsof -F`. Each line of it is one field, named by its first letter:
/// `p` begins a process, `u` is that process's user ID, and `n` names one of its sockets.
#[cfg(any(test, not(target_os = "linux")))]
fn find_in_lsof(fields: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let wanted = format!("{local}->{remote}");
    let mut account = None;
    for (field, value) in fields.lines().filter_map(|line| line.split_at_checked(1)) {
        match field {
            "p" => account = None,
            "u" => account = value.parse().ok(),
            "n" if value == wanted => return account,
            _ => {}
        }
    }
    None
}

/// Returns true if the client is a process on this host that runs as root or with the account of this process. Returns false if
/// its socket cannot be found, and for all connections with TLS. The version outside Linux accepts every client on this host.
#[cfg(target_os = "linux")]
pub(super) fn is_own(peer: &Peer) -> bool {
    let Some((client, server)) = peer.address.zip(peer.connected_to) else { return false };
    let Some(client_account) = of(client, server) else { return false };
    let is_root = client_account == 0;
    let own_status = procfs::process::Process::myself().and_then(|process| process.status());
    is_root || own_status.is_ok_and(|status| status.euid == client_account)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn is_own(peer: &Peer) -> bool {
    peer.is_same_host()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn accepted_socket_has_the_account_of_its_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let _client = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        // Linux can skip a socket while other tests open and close theirs.
        let account = (0..10).find_map(|_| of(server, client));
        assert_eq!(account, Some(rustix::process::geteuid().as_raw()));
    }

    #[test]
    fn lsof_names_the_account_of_each_end() {
        let fields = "p7\nu501\nf9\nn127.0.0.1:1->127.0.0.1:2\np8\nu502\nn127.0.0.1:2->127.0.0.1:1\n\
                      p9\nn127.0.0.1:3->127.0.0.1:1\n";
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let found = [(1, 2), (2, 1), (3, 1), (2, 11)]
            .map(|(local, remote)| find_in_lsof(fields, at(local), at(remote)));
        assert_eq!(found, [Some(501), Some(502), None, None]);
    }
}
