//! Checks resources that have disappeared from the agent's informers, and reports those that are really gone.
//!
//! A resource also disappears if a label excludes it, and a deleted one may have been restored meanwhile.

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::Change;
use tiphys_kube::kinds;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Mode, Object, ResourceKey, SourceUid};
use tiphys_sync::session::pump::Outgoing;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, ResourceChange};
use crate::fleet::sessions::principal::is_published;
use crate::sync::outbound::Outbound;

/// The number of resources that are checked at the same time.
const WORKERS: usize = 4;
/// Delay before a failed request to the API server is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The component that checks at the API server that a resource is really gone, before its deletion is reported to the principal.
/// It handles copies on a managed cluster, and originals on an autonomous one.
pub(crate) struct AbsentObjects {
    outbound: Arc<Outbound>,
    /// The resources that wait for their check, each with its last known state.
    absent: WorkQueue<ResourceKey, Arc<Object>>,
}

#[tonic::async_trait]
impl Component for AbsentObjects {
    async fn run(&self, cancel: CancellationToken) {
        match self.outbound.principal.mode() {
            Mode::Managed => self.report_deleted_copies(cancel).await,
            Mode::Autonomous => self.report_deleted_originals(cancel).await,
        }
    }

    /// Queues a check of each original that disappears from an autonomous cluster. This includes originals that were no longer
    /// published, because the control plane has kept their last state.
    fn on_resource(&self, change: &ResourceChange<'_>) {
        if let ResourceChange { kind, change: Change::Deleted(last), mode: Mode::Autonomous, .. } = change
            && kind.is_published()
        {
            self.check_absent(last.key(*kind), Arc::clone(last));
        }
    }
}

impl AbsentObjects {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { outbound, absent: WorkQueue::default() }
    }

    /// Queues a check of whether a resource was deleted. `last` is its last known state.
    pub(crate) fn check_absent(&self, key: ResourceKey, last: Arc<Object>) {
        self.absent.enqueue(key, last);
    }

    /// Queues a check of whether a resource was deleted, when only its key and UID are known.
    pub(crate) fn check_unknown(&self, key: ResourceKey, uid: &SourceUid) {
        let mut last = Object::new(&key.name, &kinds::api_resource(key.kind));
        last.metadata.namespace = Some(key.namespace.clone());
        last.metadata.uid = Some(uid.0.clone());
        self.absent.enqueue_if_absent(key, Arc::new(last));
    }

    /// Reports each queued copy as gone if the API server does not have it, until cancelled.
    ///
    /// A copy that a user has deleted is restored, sometimes before the watch reports its deletion. Without this check, the
    /// control plane would take that for the end of the restored copy and its workload.
    async fn report_deleted_copies(&self, cancel: CancellationToken) {
        // The work returns true when it is done, and false to be retried.
        let work = |key: ResourceKey, last: Arc<Object>| async move {
            if self.outbound.reconciler.stores.of(key.kind).has_unreadable(&last.origin_uid()) {
                return true;
            }
            match self.outbound.reconciler.has_copy(&key, &last.origin_uid()).await {
                Ok(true) => {}
                Ok(false) => self.outbound.report_gone(key, last),
                Err(error) => {
                    tracing::warn!(%key, %error, "cannot check whether a copy is gone; retrying");
                    return false;
                }
            }
            true
        };
        self.absent.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }

    /// Reports originals as deleted if the API server does not have them, until cancelled. Originals that are merely
    /// excluded by the label selector or the label `ignore-sync` stay at the control plane.
    async fn report_deleted_originals(&self, cancel: CancellationToken) {
        // The work returns true when it is done, and false to be retried.
        let work = |key: ResourceKey, last: Arc<Object>| async move {
            if self.outbound.reconciler.stores.of(key.kind).has_unreadable(&last.origin_uid()) {
                return true;
            }
            match self.outbound.reconciler.read(&key).await {
                Ok(Some(there)) if there.uid() == last.uid() => {}
                Ok(_) => self.outbound.principal.outbox().fill(|outbox| {
                    // A new original of the same name is reported by its own event, which replaces this one at the
                    // control plane.
                    let next = self.outbound.reconciler.stores.of(key.kind).get(&key);
                    if next.is_none_or(|next| !is_published(key.kind, &next)) {
                        outbox.remove(key, Outgoing::Object(last));
                    }
                }),
                Err(error) => {
                    tracing::warn!(%key, %error, "cannot check whether this was deleted; retrying");
                    return false;
                }
            }
            true
        };
        self.absent.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}
