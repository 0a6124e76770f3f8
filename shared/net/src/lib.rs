//! Connections between principal and agent, and the HTTP server.

pub mod body;
pub mod headers;
pub mod http;
pub mod transport;
