//! Rewrites copies that an earlier release wrote differently, or that do not suit the settings of Argo CD here.

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::Change;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tiphys_rules::sync::held_spec;
use tiphys_rules::sync::mirror::Desired;
use tiphys_sync::reconciler::Cause;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, ResourceChange};
use crate::sync::outbound::Outbound;
use crate::sync::spec::to_local;

/// The delay after each rewritten Application. Argo CD compares each of them again, and should not get all at once.
const PACE: Duration = Duration::from_millis(50);
/// The delay before a copy is checked again that waits for Argo CD's settings or for the AppProjects.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The component of a managed agent that rewrites copies which an earlier release has written differently, or which do not suit
/// the present settings of this cluster's Argo CD. It needs no connection to the principal.
pub(crate) struct OutdatedCopies {
    outbound: Arc<Outbound>,
    outdated: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for OutdatedCopies {
    async fn run(&self, cancel: CancellationToken) {
        if self.outbound.principal.mode() == Mode::Managed {
            tokio::join!(self.update_outdated(cancel.clone()), self.follow_settings(cancel));
        }
    }

    fn on_resource(&self, change: &ResourceChange<'_>) {
        if let ResourceChange {
            kind, change: Change::Applied { old: None, new }, mode: Mode::Managed, ..
        } = change
            && self.is_outdated(*kind, new)
        {
            self.outdated.enqueue(new.key(*kind), ());
        }
    }
}

impl OutdatedCopies {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { outbound, outdated: WorkQueue::default() }
    }

    /// Returns true if a copy on the cluster has to be translated anew. Its preserved annotations and labels are no edit,
    /// and neither is a spec that is held back.
    fn is_outdated(&self, kind: Kind, copy: &Object) -> bool {
        let visible = self.outbound.reconciler.rules.preserved.hide(copy);
        to_local::update(kind, &held_spec::as_wanted(&visible), &self.outbound.settings()).is_some()
    }

    /// Queues the copies that do not suit new settings, until cancelled.
    async fn follow_settings(&self, cancel: CancellationToken) {
        let mut changes = self.outbound.settings.clone();
        while let Some(Ok(())) = cancel.run_until_cancelled(changes.changed()).await {
            for kind in Kind::ALL {
                for copy in self.outbound.reconciler.stores.of(kind).all() {
                    if self.is_outdated(kind, &copy) {
                        self.outdated.enqueue(copy.key(kind), ());
                    }
                }
            }
        }
    }

    /// Rewrites queued copies one after another, until cancelled.
    async fn update_outdated(&self, cancel: CancellationToken) {
        let work = |key: ResourceKey, ()| async move {
            if self.outbound.settings.borrow().is_none() || self.awaits_project(&key) {
                return false;
            }
            if self.update_desired(&key) {
                self.outbound.reconciler.mark(key.clone(), Cause::Unwritten);
                if key.kind == Kind::Application {
                    tokio::time::sleep(PACE).await;
                }
            }
            true
        };
        self.outdated.run(1, RETRY_DELAY, cancel, work).await;
    }

    /// Translates a copy's desired state in the mirror anew. Returns false if nothing changes, as when the control plane has sent
    /// the resource again meanwhile.
    fn update_desired(&self, key: &ResourceKey) -> bool {
        let mut mirror = self.outbound.reconciler.mirror.lock();
        let Some(Desired::Present(wanted)) = mirror.get(key) else { return false };
        let Some(next) = to_local::update(key.kind, wanted, &self.outbound.settings()) else { return false };
        mirror.accept(key.clone(), Desired::Present(Arc::new(next)));
        true
    }

    /// Returns true if `key` is an Application, and any AppProject may still be outdated. The Application has to wait then,
    /// because the old sync windows would not apply to its new destination.
    fn awaits_project(&self, key: &ResourceKey) -> bool {
        let projects = self.outbound.reconciler.stores.of(Kind::AppProject);
        let is_outdated = || projects.all().iter().any(|copy| self.is_outdated(Kind::AppProject, copy));
        key.kind == Kind::Application && (!projects.is_synced() || is_outdated())
    }
}
