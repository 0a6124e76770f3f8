//! Starts tasks with their futures boxed. Tokio would otherwise add some kilobytes of its own code to the program for each type
//! of future, and copy large ones over the stack.

use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as BoxFuture<'static, T>)
}

/// Tasks whose end can be waited for. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Tasks(TaskTracker);

impl Tasks {
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.0.spawn(Box::pin(task) as BoxFuture<'static, T>)
    }

    pub fn running(&self) -> usize {
        self.0.len()
    }

    /// Waits until none runs, including those that are started meanwhile.
    pub async fn finish(&self) {
        self.0.close();
        self.0.wait().await;
    }
}
