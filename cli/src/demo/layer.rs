//! Groups the demo's tasks, so that each group can be stopped by itself.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;

/// A group of the demo's tasks that are stopped together, such as all agents, all principals or all API servers.
#[derive(Default)]
pub(super) struct Layer {
    pub(super) stop: CancellationToken,
    tasks: JoinSet<Result<(), Failure>>,
}

impl Layer {
    /// Spawns the future that `task` returns. `task` gets the token that is cancelled when this layer stops.
    pub(super) fn spawn<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.tasks.spawn(task(self.stop.clone()));
    }

    /// Tells the tasks to stop, and aborts those that have not ended within `timeout`.
    pub(super) async fn shut_down(mut self, timeout: Duration) {
        self.stop.cancel();
        if tokio::time::timeout(timeout, self.drain()).await.is_err() {
            tracing::warn!(left = self.tasks.len(), "some parts did not end in time");
            self.tasks.shutdown().await;
        }
    }

    /// Waits until all tasks have ended, and logs the errors that they return. It does not tell them to stop.
    pub(super) async fn drain(&mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Ok(Err(failure)) = ended {
                tracing::error!(error = failure.what(), "a part failed at the shutdown");
            }
        }
    }

    /// Waits until a task ends, and returns that as a failure, because tasks run until they are stopped. Without tasks, it waits
    /// for ever. The argument names the tasks in the message.
    pub(super) async fn broken(&mut self, what: &str) -> Failure {
        match self.tasks.join_next().await {
            Some(Ok(Ok(()))) => Failure::new(format!("{what} ended unexpectedly")),
            Some(Ok(Err(failure))) => failure,
            Some(Err(error)) => Failure::because(&format!("{what} failed"), &error),
            None => std::future::pending().await,
        }
    }
}
