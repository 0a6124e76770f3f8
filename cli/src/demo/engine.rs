//! Owns everything that the demo has started, and shuts it down in order.

use std::time::Duration;

use tempfile::TempDir;

use super::distributed;
use super::layer::Layer;
use crate::failure::Failure;

/// How long each group of tasks (agents, principals, API servers) may take to shut down before it is aborted. It leaves time to
/// kill a child process that ignores SIGTERM.
const DRAIN: Duration = distributed::GRACE_PERIOD.saturating_add(Duration::from_secs(1));

/// Owns the demo's tasks and its temporary directory.
pub(super) struct Engine {
    pub(super) folder: TempDir,
    /// The agents, with the runners, the catalogs and the stand-ins for Argo CD.
    pub(super) agents: Layer,
    pub(super) principals: Layer,
    pub(super) api_servers: Layer,
}

impl Engine {
    /// Waits until a task of any layer fails or ends unexpectedly.
    pub(super) async fn broken(&mut self) -> Failure {
        tokio::select! {
            failure = self.agents.broken("an agent") => failure,
            failure = self.principals.broken("a principal") => failure,
            failure = self.api_servers.broken("an API server") => failure,
        }
    }

    /// Stops the agents, then the principals, then the API servers, and removes the temporary directory.
    pub(super) async fn end(self) {
        let Self { folder, agents, principals, api_servers } = self;
        for layer in [agents, principals, api_servers] {
            layer.shut_down(DRAIN).await;
        }
        if let Err(error) = folder.close() {
            tracing::warn!(%error, "the temporary directory could not be removed");
        }
    }
}
