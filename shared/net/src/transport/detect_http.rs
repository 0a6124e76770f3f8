//! Detects whether a peer speaks HTTP/2 or HTTP/1.1, on ports that serve both.

use std::io;

use bytes::Bytes;
use tokio::io::AsyncReadExt as _;

use super::connection::Connection;

/// Start of the HTTP/2 preface. No HTTP/1.1 request starts with it.
const HTTP2: &[u8] = b"PRI ";

/// Uses the protocol negotiated by TLS, or else the first bytes. A connection that ends too early counts as HTTP/2.
pub(super) async fn sniff(mut connection: Connection) -> io::Result<Connection> {
    if let Some(negotiated) = connection.alpn() {
        connection.is_http1 = negotiated == b"http/1.1";
        return Ok(connection);
    }
    let mut head = [0; HTTP2.len()];
    let mut length = 0;
    while length < head.len() && HTTP2.starts_with(&head[..length]) {
        match connection.read(&mut head[length..]).await? {
            0 => break,
            more => length += more,
        }
    }
    connection.is_http1 = !HTTP2.starts_with(&head[..length]);
    connection.unread = Bytes::copy_from_slice(&head[..length]);
    Ok(connection)
}
