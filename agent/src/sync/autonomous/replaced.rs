//! Restores resources of an autonomous cluster that were overwritten while the agent was wrongly started in managed
//! mode.

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::process::clock;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::backup;
use tokio_util::sync::CancellationToken;

use crate::component::Component;
use crate::sync::outbound::Outbound;

/// Delay before a failed request to the API server is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The component that gives an autonomous cluster its own resources back, after copies have overwritten them while the agent ran
/// in managed mode by mistake. It restores them from the backup in their annotation.
pub(crate) struct ReplacedObjects {
    outbound: Arc<Outbound>,
    replaced: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for ReplacedObjects {
    /// Restores queued resources, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        // The work returns true when it is done or has failed for good, and false to be retried.
        let work = |key: ResourceKey, ()| async move {
            let preserved = &self.outbound.reconciler.rules.preserved;
            let put_back = |existing: Option<&Object>| {
                preserved.decide(existing, |visible| backup::restore_backup(key.kind, visible, clock::now()))
            };
            match self.outbound.reconciler.apply_unrecorded(&key, put_back).await {
                Ok(WriteResult::ChangedOwner) => {
                    tracing::warn!(%key, "restored a resource that was overwritten while this agent ran in managed mode");
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%key, %error, "cannot restore an overwritten resource; retrying");
                    return !error.is_transient();
                }
            }
            true
        };
        self.replaced.run(1, RETRY_DELAY, cancel, work).await;
    }
}

impl ReplacedObjects {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { outbound, replaced: WorkQueue::default() }
    }

    /// Queues all overwritten resources. Called once the principal has accepted this agent as autonomous.
    pub(crate) fn check_replaced(&self) {
        for kind in Kind::ALL {
            let all = self.outbound.reconciler.stores.of(kind).all();
            for object in all.iter().filter(|object| object.annotation(annotation::REPLACED).is_some()) {
                self.replaced.enqueue(object.key(kind), ());
            }
        }
    }
}
