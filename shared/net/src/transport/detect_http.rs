//! Detects whether a peer speaks HTTP/2 or HTTP/1.1, on ports that serve both.

use std::io;

use bytes::Bytes;
use tokio::io::AsyncReadExt as _;

use super::connection::Connection;

/// The first bytes that an HTTP/2 client sends. No HTTP/1.1 request starts with them.
const HTTP2_PREFIX: &[u8] = b"PRI ";

/// Finds out whether the peer speaks HTTP/1.1 or HTTP/2, and records that in the connection's `is_http1`.
///
/// The protocol that TLS has negotiated decides. Without one, the first bytes are read, and then put back for the server. A
/// connection that ends too early to tell counts as HTTP/2.
pub(super) async fn sniff(mut connection: Connection) -> io::Result<Connection> {
    if let Some(negotiated) = connection.alpn() {
        connection.is_http1 = negotiated == b"http/1.1";
        return Ok(connection);
    }

    let mut head = [0; HTTP2_PREFIX.len()];
    let mut length = 0;
    while length < head.len() && HTTP2_PREFIX.starts_with(&head[..length]) {
        match connection.read(&mut head[length..]).await? {
            0 => break,
            more => length += more,
        }
    }
    connection.is_http1 = !HTTP2_PREFIX.starts_with(&head[..length]);
    connection.unread = Bytes::copy_from_slice(&head[..length]);
    Ok(connection)
}
