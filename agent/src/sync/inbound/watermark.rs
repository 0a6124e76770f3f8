//! Delays the acknowledgement of a user's request until the informer has it.
//!
//! For the principal, each status after the acknowledgement has seen the request, and statuses are read from the informer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tiphys_core::model::{Object, ResourceKey};
use tiphys_kube::informer::{Store, version};
use tiphys_kube::write_result::WriteResult;
use tiphys_sync::reconciler::WRITE_TIMEOUT;
use tiphys_sync::session::topic::Outcome;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Resource version of the state that has the request.
#[derive(Debug, Default)]
pub(super) struct Watermark(AtomicU64);

impl Watermark {
    /// Call with each state that a decision is based on.
    pub(super) fn read(&self, existing: Option<&Object>) {
        self.0.store(existing.map_or(0, version), Ordering::Relaxed);
    }

    pub(super) fn written(&self, done: &WriteResult) {
        if let WriteResult::Created(object) | WriteResult::Updated { object, .. } = done {
            self.read(Some(object));
        }
    }

    /// Returns at once, unless others have changed the resource just before the write.
    ///
    /// # Errors
    /// The outcome of the event if the watch hangs.
    pub(super) async fn wait(&self, store: &Store, key: &ResourceKey) -> Result<(), Outcome> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        while store.get(key).is_some_and(|known| version(&known) < self.0.load(Ordering::Relaxed)) {
            if Instant::now() >= deadline {
                return Err(Outcome::Retry("the watch has not reported the request yet".to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
