//! gRPC over WebSocket, for networks that pass only HTTP/1.1. Each call has its own WebSocket.
//!
//! The protocol is argocd-agent's. The handshake is a GET of the method's path with the subprotocol `grpc-ws`; its
//! headers are the call's metadata. After that, each binary message is a frame: a flag, a length and as many bytes.
//!
//! ```text
//! client ─▶ message, message, …, end of the stream
//!        ◀─ metadata, message, message, …, trailers, close
//!    or  ◀─ metadata with a grpc-status, close
//! ```
//!
//! HTTP/2 is not involved: TCP provides flow control, WebSocket pings serve as keepalive, and a call is cancelled by
//! closing its connection.

mod body;
mod client;
mod frame;
mod server;
mod socket;

use std::time::Duration;

pub(super) use self::client::Client;
pub use self::server::{CallOptions, WebSocketServer};

const PROTOCOL: &str = "grpc-ws";
/// Largest frame with its head, in bytes. The same limit as in argocd-agent.
const LARGEST: usize = 64 << 20;
/// Largest gRPC message, in bytes.
pub const LARGEST_MESSAGE: usize = LARGEST - frame::HEAD;
/// Longest head of a request or an answer, in bytes.
const HTTP_HEAD: usize = 64 << 10;
/// Time to read what the other side has sent, after a call has ended or writing has failed.
const LINGER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
