//! Queues updates for the principal: a managed agent sends status, an autonomous agent specs and status.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::argocd::{self, AGENT_ERROR, annotation};
use tiphys_core::model::event::{Failure, Payload};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, EventId, EventKind, Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_kube::informer::Change;
use tiphys_sync::protocol::annotations;
use tiphys_sync::protocol::outbox::{Acked, Item, Key};
use tiphys_sync::protocol::resync::cache::DigestCache;
use tiphys_sync::protocol::resync::digest::Scope;
use tiphys_sync::reconciler::Reconciler;
use tiphys_sync::session::pump::{Outgoing, resource_ids};
use tiphys_sync::session::topic::Renderer;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::argocd_settings::ArgoCdSettings;
use crate::component::{Component, ResourceChange};
use crate::connection::principal::{Principal, is_published};
use crate::sync::debouncer::Debouncer;

#[derive(Debug)]
pub(crate) struct Outbound {
    pub(crate) principal: Arc<Principal>,
    pub(crate) reconciler: Arc<Reconciler>,
    pub(crate) digests: DigestCache,
    /// Settings of Argo CD here. `None` until they are known.
    pub(crate) settings: watch::Receiver<Option<ArgoCdSettings>>,
    /// Limits updates per Application; `None` sends each at once.
    debouncer: Option<Mutex<Debouncer>>,
    debouncer_changed: Notify,
}

#[tonic::async_trait]
impl Component for Outbound {
    /// Queues delayed updates when their interval ends, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let Some(pace) = &self.debouncer else { return };
        loop {
            let due = pace.lock().next_due().map(tokio::time::Instant::from_std);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = async { tokio::time::sleep_until(due.unwrap_or_else(tokio::time::Instant::now)).await },
                    if due.is_some() => {}
                () = self.debouncer_changed.notified() => {}
            }
            let released = pace.lock().take_due(tokio::time::Instant::now().into_std());
            for (key, object) in released {
                self.put(key.kind, &object, false);
            }
        }
    }

    fn on_resource(&self, &ResourceChange { kind, change, mode, is_listed }: &ResourceChange<'_>) {
        if let Some(last) = change.with_void_versions() {
            self.digests.remove(&last.key(kind));
        }
        if mode == Mode::Autonomous {
            self.original_changed(kind, change, is_listed);
        }
    }
}

impl Outbound {
    /// `interval` is the shortest time between two updates of an Application.
    pub(crate) fn new(
        principal: Arc<Principal>,
        reconciler: Arc<Reconciler>,
        settings: watch::Receiver<Option<ArgoCdSettings>>,
        interval: Option<Duration>,
    ) -> Self {
        let debouncer = interval.map(|interval| Mutex::new(Debouncer::new(interval)));
        Self {
            principal,
            reconciler,
            digests: DigestCache::default(),
            settings,
            debouncer,
            debouncer_changed: Notify::new(),
        }
    }

    pub(crate) fn settings(&self) -> ArgoCdSettings {
        self.settings.borrow().clone().unwrap_or_default()
    }

    fn original_changed(&self, kind: Kind, change: &Change, listed: bool) {
        match change {
            Change::Applied { old, new } => {
                let was = old.as_ref().filter(|old| is_published(kind, old));
                match (was, is_published(kind, new)) {
                    // No longer published: the control plane keeps the last state.
                    (Some(old), false) => self.discard_pending(&old.key(kind)),
                    (was, true) if !listed && was.is_none_or(|old| self.differs(kind, old, new)) => {
                        self.put_debounced(kind, new, was.is_none());
                    }
                    _ => {}
                }
            }
            Change::Deleted(last) => self.discard_pending(&last.key(kind)),
        }
    }

    /// The control plane's view of an original changed.
    fn differs(&self, kind: Kind, old: &Object, new: &Object) -> bool {
        old.uid() != new.uid()
            // The API server was restored. The cache of digests cannot tell these two states apart.
            || old.resource_version() == new.resource_version()
            || old.field("operation").is_some() != new.field("operation").is_some()
            || annotations::requests(old) != annotations::requests(new)
            || self.digests.digest_of(kind, Scope::Whole, old)
                != self.digests.digest_of(kind, Scope::Whole, new)
    }

    /// Queues an update, subject to the limit per Application.
    pub(crate) fn put_debounced(&self, kind: Kind, object: &Arc<Object>, created: bool) {
        if let (Kind::Application, false, Some(pace)) = (kind, created, &self.debouncer) {
            let now = tokio::time::Instant::now().into_std();
            if !pace.lock().offer(&object.key(kind), object, now) {
                self.debouncer_changed.notify_one();
                return;
            }
        }
        self.put(kind, object, created);
    }

    pub(crate) fn discard_pending(&self, key: &ResourceKey) {
        if let Some(pace) = &self.debouncer {
            pace.lock().discard_pending(key);
        }
    }

    /// Queues the resource's state, if the control plane may see it.
    pub(crate) fn put(&self, kind: Kind, object: &Arc<Object>, created: bool) {
        if self.principal.mode == Mode::Autonomous && !is_published(kind, object) {
            return;
        }
        let (key, object) = (object.key(kind), Outgoing::Object(Arc::clone(object)));
        self.principal.outbox.fill(|outbox| outbox.put(key, object, created));
    }

    /// Confirms a deletion by the control plane: there is no copy of this UID here, so the original can be deleted,
    /// too.
    pub(crate) fn report_absent(&self, key: &ResourceKey, source_uid: SourceUid) {
        self.reconciler.mirror.lock().confirm_deletion(key, &source_uid);
        if key.kind != Kind::Application {
            return;
        }
        let mut last = Object::new(&key.name, &tiphys_kube::kinds::api_resource(key.kind));
        last.metadata.namespace = Some(key.namespace.clone());
        // Gives reports about different UIDs different event IDs.
        last.metadata.uid = Some(source_uid.0.clone());
        last.annotate(annotation::SOURCE_UID, source_uid.0);
        self.report_gone(key.clone(), Arc::new(last));
    }

    pub(crate) fn report_gone(&self, key: ResourceKey, last: Arc<Object>) {
        let same_uid = |one: &Outgoing, other: &Outgoing| match (one, other) {
            (Outgoing::Object(one), Outgoing::Object(other)) => one.origin_uid() == other.origin_uid(),
            _ => false,
        };
        self.principal.outbox.fill(|outbox| outbox.report_gone(key, Outgoing::Object(last), same_uid));
    }

    /// Sends the status of an Application's copy, if it exists and has the given source UID.
    pub(crate) fn send_status(&self, key: &ResourceKey, source_uid: Option<&SourceUid>) {
        let copy = self.reconciler.stores.of(key.kind).get(key);
        if key.kind == Kind::Application
            && let Some(copy) = copy
            && (source_uid.is_none() || copy.source_uid().as_ref() == source_uid)
        {
            self.put(key.kind, &copy, false);
        }
    }

    /// Reports that a change from the control plane failed.
    pub(crate) fn report_failure(&self, key: &ResourceKey, message: &str) {
        // Only Applications have conditions in which the control plane can show the error.
        if key.kind != Kind::Application {
            tracing::error!(%key, message, "cannot apply a resource from the control plane");
            return;
        }
        let failure = Failure {
            resource_name: key.name.clone(),
            resource_namespace: key.namespace.clone(),
            message: message.to_owned(),
        };
        self.principal.request(
            format!("error/{key}"),
            key.kind.target(),
            EventKind::Error,
            Payload::Failure(failure),
        );
    }
}

impl Renderer for Outbound {
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event> {
        let (Key::Resource(key), Outgoing::Object(object)) = (key, item.value()) else { return None };
        let object = &match item {
            // The present state: the queued one may be older than a request that this agent has acknowledged since, and would end
            // it. A deletion is reported separately, perhaps already.
            Item::State { .. } => self.reconciler.stores.of(key.kind).get(key).filter(|present| {
                present.uid() == object.uid()
                    && (self.principal.mode == Mode::Managed || is_published(key.kind, present))
            })?,
            _ => Arc::clone(object),
        };
        // A Tiphys principal checks these copies before it accepts the agent. An argocd-agent principal would overwrite
        // its originals with them.
        if self.principal.mode == Mode::Autonomous
            && !self.principal.is_tiphys_principal()
            && object.annotation(annotation::PRINCIPAL_UID).is_some()
        {
            tracing::warn!(
                %key,
                "not sent, because it is a control plane's copy: start the agent with --agent-mode managed, or remove the \
                 annotation {} if this cluster should own it", annotation::PRINCIPAL_UID
            );
            return None;
        }
        let kind = match (item, self.principal.mode) {
            (Item::Delete(_), _) => EventKind::Delete,
            (_, Mode::Managed) => EventKind::StatusUpdate,
            (Item::State { created: true, .. }, Mode::Autonomous) => EventKind::Create,
            (_, Mode::Autonomous) => EventKind::SpecUpdate,
        };
        let mut seen = (**object).clone();
        if let Some(annotations) = &mut seen.metadata.annotations {
            annotations.remove(annotation::LAST_APPLIED);
        }
        if !self.principal.is_tiphys_principal() {
            // An argocd-agent principal would mistake it for an operation requested there, and request it again.
            seen.set_field("operation", None);
        }
        if kind == EventKind::StatusUpdate
            && let Some(refusal) = self.reconciler.mirror.lock().refusal(key)
            && refusal.is_lasting()
        {
            let agent = self.principal.agent_name.get().unwrap_or_default();
            // Otherwise the status of the old copy would hide the condition that the principal shows.
            let message = format!("agent {agent}: {}", refusal.reason);
            argocd::add_condition(&mut seen, argocd::condition(AGENT_ERROR, &message, refusal.since));
        }
        if key.kind == Kind::Application && self.principal.namespaces.keep_namespaces {
            seen.metadata.namespace = Some(self.principal.namespaces.to_control_plane(&key.namespace));
        }
        let (id, resource_id) = resource_ids(object.name(), object.uid(), object.resource_version());
        Some(Event {
            source: String::new(),
            target: key.kind.target(),
            id: if kind == EventKind::Delete { EventId(format!("{id}_{kind}")) } else { id },
            kind,
            resource_id,
            subject: Some(format!("{}/{}", object.namespace(), object.name())),
            sent_at: None,
            principal_uid: None,
            extensions: Default::default(),
            payload: Payload::Object(Box::new(seen)),
            acks_before: 0,
        })
    }

    fn on_acked(&self, acked: &Acked<Outgoing>, lag: Duration, refused: Option<&str>) {
        if let Key::Resource(key) = &acked.key {
            let refused = refused.map(|_| (acked.item.label(), key.kind));
            self.principal.metrics.record_acknowledged(lag, refused);
        }
        if let (Some(reason), Outgoing::Object(object)) = (refused, acked.item.value()) {
            let (namespace, name) = (object.namespace(), object.name());
            tracing::warn!(namespace, name, reason, "principal refused an update from this agent");
        }
    }
}

/// A copy changed in a field that the control plane shows.
pub(crate) fn has_reportable_change(old: Option<&Object>, new: &Object) -> bool {
    let Some(old) = old else { return new.status.is_some() || new.field("operation").is_some() };
    old.status != new.status
        || old.field("operation") != new.field("operation")
        || annotations::requests(old) != annotations::requests(new)
        || old.source_uid() != new.source_uid()
}
