//! Connections between principal and agent, and the HTTP server.

pub mod http;
pub mod transport;

/// Returns the name of this host, as `hostname` prints it.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
