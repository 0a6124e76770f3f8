//! Gives an ID to each operation that users request, before it is sent to the agent.
//!
//! A message that starts an operation can be lost or repeated, also by a restarted principal. The ID is stored with the
//! operation, and the cluster remembers the ID of the last one that it started. This way each operation starts once.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use kube::api::ObjectMeta;
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::version;
use tiphys_model::event::random_uuid;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::operations::{self, waiting};
use tiphys_rules::sync::ownership::Decision;
use tiphys_sync::backend::Error;
use tiphys_sync::reconciler::Reconciler;
use tokio_util::sync::CancellationToken;

/// How many operations get their ID at the same time.
const WORKERS: usize = 8;
/// The delay before a failed write of an ID is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Assigns IDs to requested operations, and tells this process's own removals of operations from those of users.
#[derive(Debug, Default)]
pub(crate) struct OperationIds {
    /// The Applications whose operation needs an ID.
    queue: WorkQueue<ResourceKey, Request>,
    /// The Applications from which this process is removing a finished operation, each with the newest resource version
    /// that has the operation. The watch may report that write like a user's: it can be faster than the API server's
    /// answer, or the answer can be lost.
    removing: Mutex<BTreeMap<ResourceKey, u64>>,
}

/// An operation that waits for its ID.
#[derive(Clone, Debug)]
struct Request {
    /// The ID that the operation has inherited from an earlier one.
    used: Option<String>,
    /// When the watch reported the request, or `None` if this process has not seen it arrive.
    requested_at: Option<Timestamp>,
    /// The Application before its requester wrote the same operation again. The operation gets back the ID that it had there.
    repeated: Option<Box<Object>>,
}

impl OperationIds {
    /// Queues an Application whose operation needs an ID. The watch then reports the write that adds it. `old` is the
    /// Application before the request; without it, the request may be from a time when no principal ran.
    pub(crate) fn assign(&self, old: Option<&Object>, new: &Object) {
        let used = operations::name(new).map(str::to_owned);
        let requested_at = old.is_some().then(clock::now);
        let repeated = old.filter(|old| operations::is_repeated(old, new));
        let request = Request { used, requested_at, repeated: repeated.cloned().map(Box::new) };
        if repeated.is_some_and(|old| operations::name(old).is_none()) {
            // An earlier entry may still know the ID.
            self.queue.enqueue_if_absent(new.key(Kind::Application), request);
        } else {
            self.queue.enqueue(new.key(Kind::Application), request);
        }
    }

    /// Returns true if this process, and not a user, has removed the operation that `old` has. Call it once, when the watch
    /// reports that the operation is gone.
    pub(crate) fn take_removal(&self, old: &Object) -> bool {
        self.removing.lock().remove(&old.key(Kind::Application)).is_some_and(|from| from >= version(old))
    }

    /// Notes that this process is about to remove the operation from this state of an Application.
    pub(crate) fn begin_removal(&self, from: &Object) {
        let mut removing = self.removing.lock();
        let newest = removing.entry(from.key(Kind::Application)).or_default();
        *newest = version(from).max(*newest);
    }

    /// Drops the note of [`Self::begin_removal`] after the write, if `known`, the informer's state, is newer or gone. Until
    /// then, the watch may still report the write.
    pub(crate) fn end_removal(&self, key: &ResourceKey, known: Option<&Object>) {
        let mut removing = self.removing.lock();
        if removing.get(key).copied() < known.map(version) || known.is_none() {
            removing.remove(key);
        }
    }

    /// Assigns IDs until cancelled.
    pub(crate) async fn run(&self, reconciler: &Reconciler, cancel: CancellationToken) {
        let work = |key: ResourceKey, request: Request| async move {
            let written = write_id(reconciler, &key, &request).await;
            if let Err(error) = &written {
                tracing::warn!(%key, %error, "cannot assign an ID to an operation; retrying");
            }
            written.is_ok()
        };
        self.queue.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}

/// Gives an ID with the time of its request to the operation of the Application at `key`.
async fn write_id(reconciler: &Reconciler, key: &ResourceKey, request: &Request) -> Result<(), Error> {
    let requested_at = match request.requested_at {
        Some(seen_at) => seen_at,
        None => {
            let metadata = reconciler.read_metadata(key).await?.unwrap_or_default();
            latest_request(&metadata, clock::now())
        }
    };
    let unique = waiting::dated(&random_uuid(), requested_at);
    let decide = |existing: Option<&Object>| match existing {
        Some(application) => {
            let restored =
                request.repeated.as_ref().and_then(|former| operations::restore_id(application, former));
            restored.unwrap_or_else(|| operations::assign_id(application, request.used.as_deref(), &unique))
        }
        None => Decision::Nothing,
    };
    // This leaves the store unchanged: the operation is sent when the watch reports it with its ID.
    reconciler.apply_unrecorded(key, decide).await?;
    Ok(())
}

/// Returns the latest time at which an Application's operation can have been requested.
///
/// The API server records the last write of each field manager. That is the request itself, unless the requester has changed the
/// Application again, as Argo CD's server does for a refresh. So a sync may count as younger than it is, but never as older, which
/// would make it fail without a reason.
fn latest_request(metadata: &ObjectMeta, now: Timestamp) -> Timestamp {
    let managers = metadata.managed_fields.iter().flatten();
    let requesters = managers
        .filter(|entry| entry.fields_v1.as_ref().is_some_and(|fields| fields.0.get("f:operation").is_some()));
    let last_write = requesters.filter_map(|entry| entry.time.as_ref()).map(|time| time.0).max();
    last_write.map_or(now, |written| written.min(now))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unseen_request_counts_from_write_of_its_manager() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let wrote = |field: &str, second: i64| json!({"fieldsV1": {field: {}}, "time": at(second)});
        for (managers, expected) in [
            (json!([wrote("f:status", 10), wrote("f:operation", 40), wrote("f:spec", 70)]), 40),
            (json!([wrote("f:operation", 60), wrote("f:operation", 40)]), 60),
            (json!([wrote("f:operation", 900)]), 100),
            (json!([wrote("f:status", 10)]), 100),
            (json!(null), 100),
        ] {
            let metadata: ObjectMeta = serde_json::from_value(json!({"managedFields": managers})).unwrap();
            assert_eq!(latest_request(&metadata, at(100)), at(expected), "{managers}");
        }
    }

    #[test]
    fn own_removal_is_known_while_watch_lags() {
        let at = |version: &str| -> Object {
            serde_json::from_value(json!({"metadata": {"name": "a", "resourceVersion": version}})).unwrap()
        };
        let (ids, key) = (OperationIds::default(), at("1").key(Kind::Application));
        // The state in the store gives a conflict, before and after the write.
        for version in ["304", "322", "304"] {
            ids.begin_removal(&at(version));
        }
        ids.end_removal(&key, Some(&at("304")));
        assert!(ids.take_removal(&at("322")));
        ids.begin_removal(&at("330"));
        ids.end_removal(&key, Some(&at("331")));
        assert!(!ids.take_removal(&at("330")));
    }
}
