//! Sends the principal the services and keys that this cluster's catalog exports.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::model::catalog::{EXPORTS, EXPORTS_ENTRY, Exports, NAMESPACE};
use tiphys_core::model::{Event, EventKind, Payload, Target};
use tiphys_kube::reflector::Reflector;
use tiphys_sync::protocol::outbox::{Item, Key};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

pub(super) struct ExportsTopic {
    outbox: Arc<SharedOutbox>,
    /// `None`: not known. Other clusters then keep the exports that they have.
    exports: Mutex<Option<Exports>>,
    /// The principal of the present stream takes exports.
    is_supported: AtomicBool,
}

impl ExportsTopic {
    pub(super) fn new(outbox: Arc<SharedOutbox>) -> Self {
        Self { outbox, exports: Mutex::default(), is_supported: AtomicBool::default() }
    }

    /// Watches the catalog's ConfigMap. Never returns.
    pub(super) async fn follow(self: Arc<Self>, maps: Api<ConfigMap>) {
        const CONSEQUENCE: &str =
            "cannot read this cluster's exports; other clusters keep those that they have";
        let (mut states, mut is_invalid) = (Reflector::one(maps, EXPORTS).warning(CONSEQUENCE), false);
        loop {
            let Ok(map) = states.next_state().await else { continue };
            let exports =
                map.and_then(|map| map.data?.remove(EXPORTS_ENTRY)).map(Exports::try_from).transpose();
            if let (Err(error), false) = (&exports, std::mem::replace(&mut is_invalid, exports.is_err())) {
                tracing::warn!(namespace = NAMESPACE, config_map = EXPORTS, %error, "{CONSEQUENCE}");
            }
            self.set(exports.ok().flatten());
        }
    }

    fn set(&self, exports: Option<Exports>) {
        // The outbox calls `render` under its own lock, so this one must be free before `send`.
        let former = std::mem::replace(&mut *self.exports.lock(), exports.clone());
        if former != exports {
            self.send();
        }
    }

    fn send(&self) {
        self.outbox.fill(|outbox| outbox.set_state(Target::Exports, EXPORTS, Outgoing::State));
    }
}

impl Topic for ExportsTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::Exports]
    }

    fn on_open(&self) {
        self.is_supported.store(false, Ordering::Relaxed);
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.is_supported.store(peer.has(Feature::Exports), Ordering::Relaxed);
        // A principal knows the exports only for the length of a session.
        self.send();
        None
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::unsupported(&event.kind, &event.target)))
    }
}

impl Renderer for ExportsTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        let exports = self.exports.lock();
        let exports = exports.as_ref().filter(|_| self.is_supported.load(Ordering::Relaxed))?;
        Some(Event::request(Target::Exports, EventKind::ExportsSet, Payload::Document(json!(exports))))
    }
}
