//! Options for a cluster without Git access.

use clap::Args;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Cluster without Git access")]
pub(crate) struct RepoServerOptions {
    /// Serve the application controller at this port in place of a repo-server, with manifests from the control plane; 0 turns it off
    #[arg(long, env = "TIPHYS_AGENT_REPO_SERVER_PORT", value_name = "PORT", default_value = "0")]
    pub(crate) repo_server_port: u16,
}
