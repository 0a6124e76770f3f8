//! Delays the acknowledgement of a user's request until the informer has it.
//!
//! The principal assumes that each status after the acknowledgement reflects the request, and statuses are read from the informer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tiphys_kube::informer::{Store, version};
use tiphys_kube::write_result::WriteResult;
use tiphys_model::{Object, ResourceKey};
use tiphys_sync::reconciler::WRITE_TIMEOUT;
use tiphys_sync::session::topic::Outcome;
use tokio::time::{Instant, sleep};

/// The time between two checks of whether the informer has caught up.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The resource version from which on a resource contains a user's request.
#[derive(Debug, Default)]
pub(crate) struct Watermark(AtomicU64);

impl Watermark {
    /// Records the version of the state that a decision is based on. It counts if the decision writes nothing.
    pub(crate) fn read(&self, existing: Option<&Object>) {
        self.0.store(existing.map_or(0, version), Ordering::Relaxed);
    }

    /// Records the version that a write has produced, if it has changed the resource.
    pub(crate) fn written(&self, done: &WriteResult) {
        if let WriteResult::Created(object) | WriteResult::Updated { object, .. } = done {
            self.read(Some(object));
        }
    }

    /// Waits until `store` has the resource in the recorded version or a later one, or does not have it at all. That is so at
    /// once, unless others have changed the resource just before the write.
    ///
    /// # Errors
    /// Returns [`Outcome::Retry`] if the watch does not catch up in time.
    pub(crate) async fn wait(&self, store: &Store, key: &ResourceKey) -> Result<(), Outcome> {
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
