//! Gives an ID to each operation that users request, before it is sent to the agent.
//!
//! A message that starts an operation can be lost or repeated, also by a restarted principal. The ID is stored with the
//! operation, and the cluster remembers the ID of the last one that it started. This way each operation starts once.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::version;
use tiphys_sync::protocol::operations;
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::reconciler::Reconciler;
use tokio_util::sync::CancellationToken;

const WORKERS: usize = 8;
/// Pause before a retry.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Queue of Applications whose requested operation has no ID of its own yet.
#[derive(Debug, Default)]
pub(crate) struct OperationIds {
    /// With the ID that the operation has from an earlier one.
    queue: WorkQueue<ResourceKey, Option<String>>,
    /// Applications from which this process is removing an operation that their clusters do not show, with the newest
    /// resource version that has it. The watch may report that as a change: before the API server's answer, or because it was lost.
    removing: Mutex<BTreeMap<ResourceKey, u64>>,
}

impl OperationIds {
    /// Queues the Application. The watch reports the change that adds the ID.
    pub(crate) fn assign(&self, application: &Object) {
        let used = operations::name(application).map(str::to_owned);
        self.queue.enqueue(application.key(Kind::Application), used);
    }

    /// True if the operation of this state was not withdrawn by a user. Call when the watch reports that it is gone.
    pub(crate) fn take_removal(&self, old: &Object) -> bool {
        self.removing.lock().remove(&old.key(Kind::Application)).is_some_and(|from| from >= version(old))
    }

    /// Call before a write that removes the operation of this state.
    pub(crate) fn begin_removal(&self, from: &Object) {
        let mut removing = self.removing.lock();
        let newest = removing.entry(from.key(Kind::Application)).or_default();
        *newest = version(from).max(*newest);
    }

    /// Call after the write, with the state in the store. Until that is newer, the watch may still report the write.
    pub(crate) fn end_removal(&self, key: &ResourceKey, known: Option<&Object>) {
        let mut removing = self.removing.lock();
        if removing.get(key).copied() < known.map(version) || known.is_none() {
            removing.remove(key);
        }
    }

    /// Assigns IDs until cancelled.
    pub(crate) async fn run(&self, reconciler: &Reconciler, cancel: CancellationToken) {
        let work = |key: ResourceKey, used: Option<String>| async move {
            let unique = tiphys_core::model::event::random_uuid();
            // Leaves the store unchanged: the operation is sent when the watch reports it with its ID.
            let named = reconciler
                .apply_unrecorded(&key, |existing| {
                    existing
                        .map_or(Decision::Nothing, |it| operations::assign_id(it, used.as_deref(), &unique))
                })
                .await;
            if let Err(error) = &named {
                tracing::warn!(%key, %error, "cannot assign an ID to an operation; retrying");
            }
            named.is_ok()
        };
        self.queue.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_removal_is_known_while_watch_lags() {
        let at = |version: &str| -> Object {
            serde_json::from_value(serde_json::json!({"metadata": {"name": "a", "resourceVersion": version}}))
                .unwrap()
        };
        let (ids, key) = (OperationIds::default(), at("1").key(Kind::Application));
        // The state in the store gives a conflict, before and after the write.
        ["304", "322", "304"].into_iter().for_each(|version| ids.begin_removal(&at(version)));
        ids.end_removal(&key, Some(&at("304")));
        assert!(ids.take_removal(&at("322")));
        ids.begin_removal(&at("330"));
        ids.end_removal(&key, Some(&at("331")));
        assert!(!ids.take_removal(&at("330")));
    }
}
