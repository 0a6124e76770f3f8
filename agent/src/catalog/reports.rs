//! Sends the principal the ConfigMaps that this cluster's catalog writes for it: its exports, and its look-ups of other clusters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_core::model::catalog::{self, Exports, NAMESPACE};
use tiphys_core::model::uses::{self, Uses};
use tiphys_core::model::{Event, EventKind, Payload, Target};
use tiphys_kube::reflector::Reflector;
use tiphys_sync::protocol::outbox::{Item, Key};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

/// One entry of a ConfigMap, and the event that carries it.
pub(super) struct Report {
    map: &'static str,
    entry: &'static str,
    read: fn(String) -> Result<Value, String>,
    target: &'static [Target; 1],
    kind: EventKind,
    feature: Feature,
    /// For the log, if it cannot be read.
    consequence: &'static str,
}

pub(super) const EXPORTS: Report = Report {
    map: catalog::EXPORTS,
    entry: catalog::EXPORTS_ENTRY,
    read: |text| Exports::try_from(text).map(|exports| json!(exports)).map_err(|error| error.to_string()),
    target: &[Target::Exports],
    kind: EventKind::ExportsSet,
    feature: Feature::Exports,
    consequence: "cannot read this cluster's exports; other clusters keep those that they have",
};

pub(super) const USES: Report = Report {
    map: uses::USES,
    entry: uses::USES_ENTRY,
    read: |text| {
        serde_json::from_str::<Uses>(&text).map(|uses| json!(uses)).map_err(|error| error.to_string())
    },
    target: &[Target::Uses],
    kind: EventKind::UsesSet,
    feature: Feature::Uses,
    consequence: "cannot read this cluster's look-ups of others; the topology lacks them",
};

pub(super) struct ReportTopic {
    report: Report,
    outbox: Arc<SharedOutbox>,
    /// `None`: not known. The principal then keeps what it has.
    content: Mutex<Option<Value>>,
    /// The principal of the present stream takes the report.
    is_supported: AtomicBool,
}

impl ReportTopic {
    pub(super) fn new(report: Report, outbox: Arc<SharedOutbox>) -> Self {
        Self { report, outbox, content: Mutex::default(), is_supported: AtomicBool::default() }
    }

    /// Watches the catalog's ConfigMap. Never returns.
    pub(super) async fn follow(&self, maps: Api<ConfigMap>) {
        let Report { map: name, entry, read, consequence, .. } = self.report;
        let (mut states, mut is_invalid) = (Reflector::one(maps, name).warning(consequence), false);
        loop {
            let Ok(map) = states.next_state().await else { continue };
            let content = map.and_then(|map| map.data?.remove(entry)).map(read).transpose();
            if let (Err(error), false) = (&content, std::mem::replace(&mut is_invalid, content.is_err())) {
                tracing::warn!(namespace = NAMESPACE, config_map = name, %error, "{consequence}");
            }
            self.set(content.ok().flatten());
        }
    }

    fn set(&self, content: Option<Value>) {
        // The outbox calls `render` under its own lock, so this one must be free before `send`.
        let former = std::mem::replace(&mut *self.content.lock(), content.clone());
        if former != content {
            self.send();
        }
    }

    fn send(&self) {
        let [target] = self.report.target.clone();
        self.outbox.fill(|outbox| outbox.set_state(target, self.report.map, Outgoing::State));
    }
}

impl Topic for ReportTopic {
    fn targets(&self) -> &'static [Target] {
        self.report.target
    }

    fn on_open(&self) {
        self.is_supported.store(false, Ordering::Relaxed);
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.is_supported.store(peer.has(self.report.feature), Ordering::Relaxed);
        // A principal knows a report only for the length of a session.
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

impl Renderer for ReportTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        let content = self.content.lock().clone().filter(|_| self.is_supported.load(Ordering::Relaxed))?;
        let [target] = self.report.target.clone();
        Some(Event::request(target, self.report.kind.clone(), Payload::Document(content)))
    }
}
