//! The principal as the agent's features see it: names, features and the outbox to it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tiphys_core::model::argocd::label;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, EventKind, Kind, Mode, Object, Payload, Target};
use tiphys_core::process::clock;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};

use super::namespaces::{GivenName, Namespaces};
use crate::metrics::Metrics;

/// Source of all events, as in argocd-agent. The principal identifies agents by their credentials only.
pub(crate) const SOURCE: &str = "agent://agent-managed";

#[derive(Debug)]
pub(crate) struct Principal {
    /// Mode of this agent.
    pub(crate) mode: Mode,
    pub(crate) outbox: Arc<SharedOutbox>,
    pub(crate) namespaces: Namespaces,
    pub(crate) metrics: Arc<Metrics>,
    /// The principal's name for this agent.
    pub(crate) agent_name: GivenName,
    /// Identity of this cluster. Unset without the permission to read it.
    pub(crate) cluster: OnceLock<String>,
    /// Random ID of this process.
    pub(crate) instance: String,
    /// Another process is connected as this agent. This one writes nothing to the cluster.
    pub(crate) is_replaced: AtomicBool,
    /// `None` until the principal has announced its features.
    features: Mutex<Option<Features>>,
    /// See `ClusterClaims`.
    pub(crate) newest_changes: Mutex<BTreeMap<Kind, u64>>,
    /// Number of the last session.
    last_session: Mutex<u64>,
}

impl Principal {
    pub(crate) fn new(
        mode: Mode,
        outbox: Arc<SharedOutbox>,
        namespaces: Namespaces,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            mode,
            outbox,
            namespaces,
            metrics,
            agent_name: GivenName::default(),
            cluster: OnceLock::new(),
            instance: uuid::Uuid::new_v4().to_string(),
            is_replaced: AtomicBool::new(false),
            features: Mutex::default(),
            newest_changes: Mutex::default(),
            last_session: Mutex::default(),
        }
    }

    /// Number of a new session. It is larger than all before, also those before a restart.
    pub(crate) fn next_session(&self) -> u64 {
        let mut last = self.last_session.lock();
        *last = (*last + 1).max(clock::now().as_millisecond().unsigned_abs());
        *last
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    pub(crate) fn set_peer_features(&self, peer: &Features) {
        *self.features.lock() = Some(peer.clone());
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.lock().as_ref().is_some_and(|features| features.has(feature))
    }

    pub(crate) fn is_tiphys_principal(&self) -> bool {
        self.has(Feature::Resync)
    }

    /// The kinds of which this principal sends its originals to this agent.
    pub(crate) fn sent_kinds(&self) -> Vec<Kind> {
        let features = self.features.lock().clone().unwrap_or_default();
        let is_sent = |kind: &Kind| kind.mode_at(self.mode) == Mode::Managed && features.knows(*kind);
        Kind::ALL.into_iter().filter(is_sent).collect()
    }

    pub(crate) fn knows_peer_features(&self) -> bool {
        self.features.lock().is_some()
    }

    /// Queues a request. It replaces an unsent one of the same name.
    pub(crate) fn request(&self, name: impl Into<String>, target: Target, kind: EventKind, payload: Payload) {
        let event = Event::request(target, kind, payload);
        self.outbox.fill(|outbox| outbox.request(name, Outgoing::Message(Box::new(event))));
    }

    /// The control plane knows this resource: it is a copy of one there, or an autonomous agent publishes it.
    pub(crate) fn is_shared(&self, kind: Kind, object: &Object) -> bool {
        match kind.mode_at(self.mode) {
            Mode::Managed => object.source_uid().is_some(),
            Mode::Autonomous => is_published(kind, object),
        }
    }
}

/// An autonomous agent publishes this resource to the control plane.
pub(crate) fn is_published(kind: Kind, object: &Object) -> bool {
    kind.is_published() && object.label(label::IGNORE_SYNC) != Some("true")
}
