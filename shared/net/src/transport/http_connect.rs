//! Lets a client reach a TLS port as if that were an HTTP proxy.
//!
//! The client sends `CONNECT HOST:PORT`, and then begins its TLS handshake. No connection is ever made to that target: the
//! handshake is with this port, under its usual rules.

use std::io;

use http::uri::Authority;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The size limit of the request line and the headers, in bytes.
const MAX_HEAD: usize = 4096;
const MAX_HEADERS: usize = 32;
const ESTABLISHED: &[u8] = b"HTTP/1.1 200 Connection established\r\n\r\n";

/// Answers the `CONNECT` request with which `stream` begins, and returns its target. Returns `None`, and reads nothing, if the
/// stream begins otherwise.
pub(super) async fn accept(stream: &mut TcpStream) -> io::Result<Option<Authority>> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    // A TLS handshake begins with the byte 22.
    if first != *b"C" {
        return Ok(None);
    }

    // The bytes are read one by one, because all that follow the head belong to TLS.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == MAX_HEAD {
            return Err(invalid("its CONNECT request is too long"));
        }
        head.push(stream.read_u8().await?);
    }
    let target = target_of(&head).ok_or_else(|| invalid("its request is no CONNECT to a host and a port"))?;
    stream.write_all(ESTABLISHED).await?;
    Ok(Some(target))
}

fn target_of(head: &[u8]) -> Option<Authority> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    request.parse(head).ok()?;
    if request.method != Some("CONNECT") {
        return None;
    }
    request.path?.parse().ok()
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connect_has_a_target() {
        for (line, expected) in [
            ("CONNECT api.example.com:6443 HTTP/1.1", Some("api.example.com:6443")),
            ("CONNECT [2001:db8::1]:443 HTTP/1.1", Some("[2001:db8::1]:443")),
            ("CONNECT http://api.example.com/ HTTP/1.1", None),
            ("COPY api.example.com:6443 HTTP/1.1", None),
            ("CONNECT", None),
        ] {
            let target = target_of(format!("{line}\r\nUser-Agent: Go\r\n\r\n").as_bytes());
            assert_eq!(target.as_ref().map(Authority::as_str), expected, "{line}");
        }
    }
}
