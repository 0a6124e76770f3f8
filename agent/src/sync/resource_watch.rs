//! Follows the synchronised kinds on this cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tiphys_core::model::{Kind, Mode};
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_kube::informer::Informer;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, Components, ResourceChange, WaitingFor};
use crate::sync::outbound::Outbound;
use crate::sync::resync::Resync;

const COUNT_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct ResourceWatch {
    pub(crate) outbound: Arc<Outbound>,
    pub(crate) resync: Arc<Resync>,
    pub(crate) recorder: EventRecorder,
    /// Taken when they start.
    pub(crate) informers: Mutex<Vec<Informer>>,
}

#[tonic::async_trait]
impl Component for ResourceWatch {
    async fn watch(&self, all: &Components) {
        let (principal, began) = (&self.outbound.principal, Instant::now());
        let informers = std::mem::take(&mut *self.informers.lock());
        let run = |mut informer: Informer| async move {
            informer.recorder = self.recorder.clone();
            let store = informer.store();
            let (kind, mode) = (store.kind(), store.kind().mode_at(principal.mode));
            let on_change = |change| {
                let change = ResourceChange { kind, change: &change, mode, is_listed: !store.is_synced() };
                all.iter().for_each(|component| component.on_resource(&change));
            };
            let first_list = async {
                store.synced().await;
                principal.metrics.record_list_duration(kind, began.elapsed());
                self.resync.compare_late(kind);
            };
            if !kind.is_optional() || mode == Mode::Managed {
                // It ends when it is dropped.
                tokio::join!(informer.run(CancellationToken::new(), on_change), first_list);
            }
        };
        futures::stream::iter(informers).for_each_concurrent(None, run).await;
    }

    /// A managed agent deletes nothing because it is missing in a list, so it can serve the kinds that it may read.
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        let is_needed = |kind| self.outbound.principal.mode == Mode::Autonomous || kind == Kind::Application;
        self.outbound.reconciler.stores.synced(is_needed, waiting_for).await;
    }

    /// Updates the metric of listed resources.
    async fn run(&self, cancel: CancellationToken) {
        let (stores, mut tick) = (&self.outbound.reconciler.stores, tokio::time::interval(COUNT_INTERVAL));
        while cancel.run_until_cancelled(tick.tick()).await.is_some() {
            for kind in Kind::ALL.into_iter().filter(|kind| stores.is_known(*kind)) {
                self.outbound.principal.metrics.set_listed(kind, stores.of(kind).len());
            }
        }
    }
}
