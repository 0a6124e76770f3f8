//! Options for the principal's ports and the agents' connections.

use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use tiphys_core::process::options;

use crate::WithoutLogin;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Server")]
pub(super) struct ServerOptions {
    /// Host name or address of the interface that agents reach; empty means all interfaces
    #[arg(long, env = "ARGOCD_PRINCIPAL_LISTEN_HOST", value_name = "HOST")]
    pub(super) listen_host: Option<String>,
    /// Port that agents reach; 0 lets the kernel choose
    #[arg(long, env = "ARGOCD_PRINCIPAL_LISTEN_PORT", value_name = "PORT", default_value_t = 8443)]
    pub(super) listen_port: u16,
    /// Port of the Prometheus metrics; 0 turns them off
    #[arg(long, env = "ARGOCD_PRINCIPAL_METRICS_PORT", value_name = "PORT", default_value_t = 8000)]
    pub(super) metrics_port: u16,
    /// Requests to the operator API on the port of the metrics that need a token of the API server
    #[arg(
        long,
        env = "TIPHYS_PRINCIPAL_METRICS_LOGIN",
        value_name = "WHICH",
        default_value = "remote-or-changes"
    )]
    pub(super) metrics_login: LoginNeeded,
    /// Port of the health checks; 0 turns them off
    #[arg(long, env = "ARGOCD_PRINCIPAL_HEALTH_CHECK_PORT", value_name = "PORT", default_value_t = 8003)]
    pub(super) healthz_port: u16,
    /// Serve metrics and health checks only on 127.0.0.1; not for pods, whose probes come from outside
    #[arg(long, env = "TIPHYS_PRINCIPAL_METRICS_ON_LOOPBACK", action = ArgAction::Set, default_value = "false")]
    pub(super) metrics_on_loopback: bool,
    /// Largest gRPC message to send or accept, in bytes
    #[arg(
        long,
        env = "ARGOCD_PRINCIPAL_GRPC_MAX_MESSAGE_SIZE",
        value_name = "BYTES",
        default_value_t = options::MAX_MESSAGE_SIZE
    )]
    pub(super) grpc_max_message_size: u32,
    /// Accept agents over WebSocket too, for networks that block HTTP/2
    #[arg(long, env = "ARGOCD_PRINCIPAL_ENABLE_WEBSOCKET", action = ArgAction::Set, default_value = "false")]
    pub(super) enable_websocket: bool,
    /// Disconnect agents that send keepalive pings more often than this; 0 sets no limit
    #[arg(long, env = "ARGOCD_PRINCIPAL_KEEP_ALIVE_MIN_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "0s", value_parser = options::duration)]
    pub(super) keepalive_min_interval: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum LoginNeeded {
    /// Those from other hosts, and all changes
    RemoteOrChanges,
    /// Those from other hosts. In a pod, port-forwards come from the same host
    Remote,
    /// All requests
    All,
    /// Changes from other hosts
    Changes,
}

impl From<LoginNeeded> for WithoutLogin {
    fn from(needed: LoginNeeded) -> Self {
        match needed {
            LoginNeeded::RemoteOrChanges => Self::SameHostReads,
            LoginNeeded::Remote => Self::SameHost,
            LoginNeeded::All => Self::Nothing,
            LoginNeeded::Changes => Self::Reads,
        }
    }
}
