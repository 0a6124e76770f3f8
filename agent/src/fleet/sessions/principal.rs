//! The principal as the agent's components see it: the names that it has given, its features, and the outbox to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tiphys_model::argocd::label;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Kind, Mode, Object, Payload, Target};
use tiphys_rules::sync::quiet::StatusForm;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};

use super::liveness::Liveness;
use super::namespaces::{GivenName, Namespaces};

/// The `source` of all events, as in argocd-agent. It is the same for every agent, because the principal identifies agents by their
/// credentials only.
pub(crate) const SOURCE: &str = "agent://agent-managed";

/// The state of the agent's relation to its principal, which all components share and which outlasts sessions.
#[derive(Debug)]
pub(crate) struct Principal {
    mode: Mode,
    outbox: Arc<SharedOutbox>,
    namespaces: Namespaces,
    liveness: Liveness,
    agent_name: GivenName,
    /// True from when the principal refuses this process because another replica of the agent is connected, until it takes over.
    is_replaced: AtomicBool,
    /// True from when this process finds another pod of the agent ready, before any principal has accepted it, until it takes over.
    has_yielded: AtomicBool,
    /// The features of the last principal that has announced any, or `None` before that. They stay when the session ends.
    features: Mutex<Option<Features>>,
}

impl Principal {
    pub(crate) fn new(
        mode: Mode,
        outbox: Arc<SharedOutbox>,
        namespaces: Namespaces,
        liveness: Liveness,
    ) -> Self {
        Self {
            mode,
            outbox,
            namespaces,
            liveness,
            agent_name: GivenName::default(),
            is_replaced: AtomicBool::new(false),
            has_yielded: AtomicBool::new(false),
            features: Mutex::default(),
        }
    }

    /// Returns the mode in which this agent connects.
    pub(crate) fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns the queue of everything that waits to be sent to the principal, or to be acknowledged.
    pub(crate) fn outbox(&self) -> &Arc<SharedOutbox> {
        &self.outbox
    }

    pub(crate) fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Returns the intervals of the periodic traffic with the principal.
    pub(crate) fn liveness(&self) -> Liveness {
        self.liveness
    }

    /// Returns the principal's name for this agent, or `None` before the first connection.
    pub(crate) fn agent_name(&self) -> Option<Arc<str>> {
        self.agent_name.get()
    }

    pub(crate) fn set_agent_name(&self, name: &str) {
        self.agent_name.set(name);
    }

    /// Returns true while this process leaves the cluster to another one of the agent, which has replaced it or to which it has
    /// yielded. It then reverts no local changes and recreates no copies.
    pub(crate) fn is_passive(&self) -> bool {
        self.is_replaced() || self.has_yielded.load(Ordering::Relaxed)
    }

    /// Returns true while this process waits for the end of another one that has taken its session.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    /// Records that another process is connected as this agent. Returns true if that was known already.
    pub(crate) fn mark_replaced(&self) -> bool {
        self.is_replaced.swap(true, Ordering::Relaxed)
    }

    /// Makes this process passive until it connects, and returns true. Does nothing if a principal has accepted it already.
    pub(crate) fn yield_unless_accepted(&self) -> bool {
        // A session stores the principal's features before it decides to take over. The lock keeps it from missing this change.
        let features = self.features.lock();
        if features.is_some() {
            return false;
        }
        self.has_yielded.store(true, Ordering::Relaxed);
        true
    }

    /// Records that this process has taken over from the other one, and may write to the cluster.
    pub(crate) fn mark_active(&self) {
        self.is_replaced.store(false, Ordering::Relaxed);
        self.has_yielded.store(false, Ordering::Relaxed);
    }

    pub(crate) fn set_peer_features(&self, peer: &Features) {
        *self.features.lock() = Some(peer.clone());
    }

    /// Returns true if the principal of the current or the last session has announced `feature`. Returns false before any
    /// principal has announced its features.
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.lock().as_ref().is_some_and(|features| features.has(feature))
    }

    /// Returns true if the principal of the current or the last session is a Tiphys principal. Returns false for an argocd-agent
    /// principal, and before any principal has announced its features.
    pub(crate) fn is_tiphys_principal(&self) -> bool {
        self.has(Feature::Resync)
    }

    /// Returns the kinds that the principal sends to this agent: those that the control plane owns in the agent's mode, and that
    /// the principal supports. An autonomous agent can have some, too.
    pub(crate) fn sent_kinds(&self) -> Vec<Kind> {
        let features = self.features.lock().clone().unwrap_or_default();
        let is_sent = |kind: &Kind| kind.mode_at(self.mode) == Mode::Managed && features.knows(*kind);
        Kind::ALL.into_iter().filter(is_sent).collect()
    }

    /// Returns the form in which the principal of the current or the last session compares statuses. Before the first session it
    /// is the quiet one, because a principal that wants every status gets the missed ones from its resync.
    pub(crate) fn status_form(&self) -> StatusForm {
        self.features.lock().as_ref().map_or(StatusForm::Quiet, Features::status_form)
    }

    pub(crate) fn knows_peer_features(&self) -> bool {
        self.features.lock().is_some()
    }

    /// Queues an event for the principal, and does not wait for an answer. It replaces an unsent event of the same `name`. Unlike
    /// the state of a resource, it does not survive a reconnect.
    pub(crate) fn request(&self, name: impl Into<String>, target: Target, kind: EventKind, payload: Payload) {
        let event = Event::request(target, kind, payload);
        self.outbox.fill(|outbox| outbox.request(name, Outgoing::Message(Box::new(event))));
    }

    /// Returns true if the control plane knows this resource: it is a copy of one there, or an autonomous agent publishes it.
    pub(crate) fn is_shared(&self, kind: Kind, object: &Object) -> bool {
        match kind.mode_at(self.mode) {
            Mode::Managed => object.source_uid().is_some(),
            Mode::Autonomous => is_published(kind, object),
        }
    }
}

/// Returns true if an autonomous agent publishes this resource to the control plane: its kind is published, and it does not have the
/// label `ignore-sync`.
pub(crate) fn is_published(kind: Kind, object: &Object) -> bool {
    kind.is_published() && object.label(label::IGNORE_SYNC) != Some("true")
}
