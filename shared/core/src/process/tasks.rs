//! Starts tasks with their futures boxed. Tokio would otherwise add some kilobytes of its own code to the binary for each
//! type of future, and copy large futures over the stack.

use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// Starts a task as [`tokio::spawn`] does, but boxes its future first.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as BoxFuture<'static, T>)
}

/// A group of tasks whose end can be waited for. Clones share the group.
#[derive(Clone, Debug, Default)]
pub struct Tasks(TaskTracker);

impl Tasks {
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.0.spawn(Box::pin(task) as BoxFuture<'static, T>)
    }

    pub fn running(&self) -> usize {
        self.0.len()
    }

    /// Waits until no task of the group is running, including those that are started meanwhile.
    pub async fn finish(&self) {
        self.0.close();
        self.0.wait().await;
    }
}
