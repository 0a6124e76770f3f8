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
pub(super) mod frame;
mod server;
mod socket;

use std::time::Duration;

pub(super) use self::client::Client;
pub use self::server::{CallOptions, WebSocketServer};

const PROTOCOL: &str = "grpc-ws";
/// The size limit of a frame including its header, in bytes. argocd-agent has the same limit.
const MAX_FRAME_BYTES: usize = 64 << 20;
/// The largest gRPC message that a WebSocket can carry, in bytes.
pub const LARGEST_MESSAGE: usize = MAX_FRAME_BYTES - frame::HEADER_LEN;
/// The size limit for the HTTP headers of a handshake's request or response, in bytes.
const MAX_HTTP_HEAD: usize = 64 << 10;
/// How long the other side's remaining data is still read after a call has ended or writing has failed.
const LINGER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
