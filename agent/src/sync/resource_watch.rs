//! Follows the synchronised kinds on this cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_kube::informer::Informer;
use tiphys_model::{Kind, Mode};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, Components, ResourceChange, WaitingFor};
use crate::sync::outbound::Outbound;
use crate::sync::resync::Resync;

/// How often the metric with the number of watched resources is updated.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The component that runs the informers, and passes their changes to all components.
pub(super) struct ResourceWatch {
    outbound: Arc<Outbound>,
    resync: Arc<Resync>,
    recorder: EventRecorder,
    /// The informers that have not started yet. `watch` takes them out.
    informers: Mutex<Vec<Informer>>,
}

impl ResourceWatch {
    pub(super) fn new(
        outbound: Arc<Outbound>,
        resync: Arc<Resync>,
        recorder: EventRecorder,
        informers: Vec<Informer>,
    ) -> Self {
        Self { outbound, resync, recorder, informers: Mutex::new(informers) }
    }

    /// Runs one informer, and tells `all` components of each change. `began` is the start from which the duration of the first
    /// list is measured.
    ///
    /// An optional kind, which needs a feature on both sides, is watched only if the control plane owns it, and its first list
    /// may start another resync.
    async fn run_informer(&self, mut informer: Informer, all: &Components, began: Instant) {
        let principal = &self.outbound.principal;
        informer.recorder = self.recorder.clone();
        let store = informer.store();
        let kind = store.kind();
        let mode = kind.mode_at(principal.mode());
        if kind.is_optional() && mode != Mode::Managed {
            return;
        }

        let on_change = |change| {
            let change = ResourceChange { kind, change: &change, mode, is_listed: !store.is_synced() };
            for component in all.iter() {
                component.on_resource(&change);
            }
        };
        let first_list = async {
            store.synced().await;
            self.outbound.metrics.record_list_duration(kind, began.elapsed());
            self.resync.compare_late(kind);
        };
        // The token is never cancelled: the informer ends when this future is dropped.
        tokio::join!(informer.run(CancellationToken::new(), on_change), first_list);
    }
}

#[tonic::async_trait]
impl Component for ResourceWatch {
    async fn watch(&self, all: &Components) {
        let began = Instant::now();
        let informers = std::mem::take(&mut *self.informers.lock());
        let run = |informer| self.run_informer(informer, all, began);
        futures::stream::iter(informers).for_each_concurrent(None, run).await;
    }

    /// Waits for the first lists of Argo CD's core kinds. A managed agent does not wait for kinds that RBAC forbids it to list,
    /// except Applications, because it never deletes anything for being missing in a list.
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        let is_needed =
            |kind| self.outbound.principal.mode() == Mode::Autonomous || kind == Kind::Application;
        self.outbound.reconciler.stores.synced(is_needed, waiting_for).await;
    }

    /// Updates the metric with the number of watched resources, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let stores = &self.outbound.reconciler.stores;
        let mut tick = tokio::time::interval(COUNT_INTERVAL);
        while cancel.run_until_cancelled(tick.tick()).await.is_some() {
            for kind in Kind::ALL.into_iter().filter(|kind| stores.is_known(*kind)) {
                self.outbound.metrics.set_listed(kind, stores.of(kind).len());
            }
        }
    }
}
