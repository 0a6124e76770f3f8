//! Reacts to changes in this cluster: queues updates for the principal, and marks copies that must be reverted.
//!
//! A managed agent sends status and reverts changes to specs; an autonomous agent sends specs and status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_shared::kube::informer::Change;
use tiphys_shared::kube::reconciler::{Cause, Reconciler};
use tiphys_shared::model::argocd::{self, AGENT_ERROR, annotation};
use tiphys_shared::model::cluster_claims::{ClusterClaims, SAMPLE_SIZE};
use tiphys_shared::model::event::{Failure, Payload};
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{Event, EventId, EventKind, Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_shared::process::work_queue::WorkQueue;
use tiphys_shared::protocol::annotations;
use tiphys_shared::protocol::mirror::Mirror;
use tiphys_shared::protocol::outbox::{Acked, Item, Key};
use tiphys_shared::protocol::ownership::{self, Decision};
use tiphys_shared::protocol::resync::cache::{DigestCache, TreeCache};
use tiphys_shared::protocol::resync::digest::Scope;
use tiphys_shared::session::pump::{Outgoing, resource_ids};
use tiphys_shared::session::topic::Renderer;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::argocd_settings::ArgoCdSettings;
use crate::connection::principal::{Principal, is_published};
use crate::sync::claims::OwnNames;
use crate::sync::debouncer::Debouncer;
use crate::sync::late_applications::Late;
use crate::sync::other_namespaces::OtherCopy;
use crate::sync::{SyncTopic, to_local};

#[derive(Debug)]
pub(crate) struct Outbound {
    pub(crate) principal: Arc<Principal>,
    pub(crate) reconciler: Arc<Reconciler>,
    pub(crate) digests: DigestCache,
    pub(crate) trees: TreeCache,
    /// Limits updates per Application; `None` sends each at once.
    pub(crate) debouncer: Option<Mutex<Debouncer>>,
    pub(crate) debouncer_changed: Notify,
    /// Originals that disappeared from the informers, with their last known state. Autonomous agents only.
    pub(crate) absent: WorkQueue<ResourceKey, Arc<Object>>,
    /// Copies that the agent has in other namespaces.
    pub(crate) elsewhere: WorkQueue<ResourceKey, SourceUid>,
    /// Copies that an earlier release wrote differently.
    pub(crate) outdated: WorkQueue<ResourceKey, ()>,
    /// Settings of Argo CD here. `None` until they are known.
    pub(crate) settings: watch::Receiver<Option<ArgoCdSettings>>,
    /// AppProjects that allow other syncs than before.
    pub(crate) opened: WorkQueue<ResourceKey, Late>,
    /// Objects that the agent overwrote with copies while it was wrongly started in managed mode. Autonomous agents
    /// only.
    pub(crate) replaced: WorkQueue<ResourceKey, ()>,
}

impl Outbound {
    /// Describes this cluster, so that the principal can detect a wrong agent name, mode or mapping.
    pub(crate) fn claims(&self, elsewhere: &[OtherCopy], own: OwnNames) -> ClusterClaims {
        // Only Applications count: copies of other kinds are the same for every agent.
        let applications = self.reconciler.stores.applications().all();
        let copies_of = applications.iter().filter_map(|copy| copy.annotation(annotation::AGENT));
        let mut control_planes = BTreeMap::new();
        for copy in applications.iter().filter(|copy| copy.source_uid().is_some()) {
            if let Some(uid) = copy.annotation(annotation::PRINCIPAL_UID) {
                *control_planes.entry(uid.to_owned()).or_default() += 1;
            }
        }
        let projects = self.reconciler.stores.of(Kind::AppProject).all();
        let elsewhere = if self.has_copies() { &[] } else { elsewhere };
        let claims = ClusterClaims {
            destination_based_mapping: self.principal.namespaces.keep_namespaces,
            copies: applications.iter().filter_map(|copy| copy.source_uid()).take(SAMPLE_SIZE).collect(),
            copies_of: copies_of
                .map(str::to_owned)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .take(SAMPLE_SIZE)
                .collect(),
            control_planes,
            has_global_restrictions: projects
                .iter()
                .any(|it| it.annotation(annotation::GLOBAL_RESTRICTIONS).is_some()),
            namespaces_of: elsewhere
                .iter()
                .map(|copy| (copy.agent.clone(), copy.key.namespace.clone()))
                .collect(),
            copies_elsewhere: elsewhere
                .iter()
                .map(|copy| (copy.agent.clone(), (copy.control_plane.clone(), copy.uid.clone())))
                .collect(),
            namespace: self.principal.namespaces.own.clone(),
            cluster: self.principal.cluster.get().cloned(),
            cluster_names: own.names,
            cluster_servers: own.servers,
            instance: Some(self.principal.instance.clone()),
            is_replaced: self.principal.is_replaced(),
            session: Some(self.principal.next_session()),
            ..ClusterClaims::default()
        };
        claims.with_newest_changes(&self.principal.newest_changes.lock())
    }

    fn has_copies(&self) -> bool {
        let has = |kind| self.reconciler.stores.of(kind).all().iter().any(|it| it.source_uid().is_some());
        Kind::of_argocd().any(has)
    }

    /// Called when the principal has accepted this process after another one. That one has changed copies meanwhile, so the
    /// present ones count, as after a start.
    pub(crate) fn take_over(&self) {
        let mut mirror = self.reconciler.mirror.lock();
        mirror.remove_matching(|_, _| true);
        for kind in Kind::ALL.into_iter().filter(|kind| kind.mode_at(self.principal.mode) == Mode::Managed) {
            let copies = self.reconciler.stores.of(kind).all();
            copies.iter().for_each(|copy| assume(&mut mirror, kind, copy));
        }
        drop(mirror);
        self.principal.is_replaced.store(false, Ordering::Relaxed);
    }

    /// Handles a change from an informer. `listed` objects come from its first list; they are sent by the resync on
    /// connect.
    pub(crate) fn on_change(&self, kind: Kind, change: &Change, listed: bool) {
        if let Change::Deleted(last) = change {
            self.digests.remove(&last.key(kind));
        }
        match kind.mode_at(self.principal.mode) {
            Mode::Managed => self.copy_changed(kind, change, listed),
            Mode::Autonomous => self.original_changed(kind, change, listed),
        }
        if let (Kind::AppProject, Change::Applied { new, .. }) = (kind, change) {
            self.reconciler.check_windows(&new.key(kind), new);
        }
    }

    fn copy_changed(&self, kind: Kind, change: &Change, listed: bool) {
        let key = change.object().key(kind);
        self.reconciler.copy_changed(&key, change);
        match change {
            Change::Applied { old, new } => {
                if old.is_none() {
                    assume(&mut self.reconciler.mirror.lock(), kind, new);
                    if to_local::update(kind, new, &self.settings()).is_some() {
                        self.outdated.enqueue(key.clone(), ());
                    }
                }
                if self.reconciler.is_changed(&key, new) {
                    self.reconciler.mark(key, Cause::Changed);
                }
                if kind == Kind::Application
                    && new.source_uid().is_some()
                    && !listed
                    && has_reportable_change(old.as_deref(), new)
                {
                    self.put_debounced(kind, new, old.is_none());
                }
            }
            Change::Deleted(last) => {
                self.discard_pending(&key);
                let wanted_gone = {
                    let mut mirror = self.reconciler.mirror.lock();
                    if let Some(request) = last.annotation(annotation::OPERATION_TAKEN) {
                        mirror.record_taken_operation(&key, &last.origin_uid(), request);
                    }
                    mirror.confirm_deletion(&key, &last.origin_uid())
                };
                if wanted_gone && kind == Kind::Application {
                    self.check_absent(key, Arc::clone(last));
                } else if !wanted_gone
                    && !self.principal.is_replaced()
                    && self.reconciler.decide(&key, None) != Decision::Nothing
                {
                    tracing::info!(%key, "was deleted here, but not at the control plane; recreating it");
                    self.reconciler.mark(key, Cause::Deleted(last.origin_uid()));
                }
            }
        }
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
            // Also checks resources that were unpublished when they were deleted, because the control plane kept their
            // last state.
            Change::Deleted(last) if kind.is_published() => {
                self.discard_pending(&last.key(kind));
                self.check_absent(last.key(kind), Arc::clone(last));
            }
            Change::Deleted(_) => {}
        }
    }

    /// The control plane's view of an original changed.
    fn differs(&self, kind: Kind, old: &Object, new: &Object) -> bool {
        old.uid() != new.uid()
            || old.field("operation").is_some() != new.field("operation").is_some()
            || annotations::requests(old) != annotations::requests(new)
            || self.digests.digest_of(kind, Scope::Whole, old)
                != self.digests.digest_of(kind, Scope::Whole, new)
    }

    /// Queues an update, subject to the limit per Application.
    fn put_debounced(&self, kind: Kind, object: &Arc<Object>, created: bool) {
        if let (Kind::Application, false, Some(pace)) = (kind, created, &self.debouncer) {
            let now = tokio::time::Instant::now().into_std();
            if !pace.lock().offer(&object.key(kind), object, now) {
                self.debouncer_changed.notify_one();
                return;
            }
        }
        self.put(kind, object, created);
    }

    fn discard_pending(&self, key: &ResourceKey) {
        if let Some(pace) = &self.debouncer {
            pace.lock().discard_pending(key);
        }
    }

    /// Queues delayed updates when their interval ends, until cancelled.
    pub(crate) async fn send_debounced(&self, cancel: CancellationToken) {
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
        let mut last = Object::new(&key.name, &tiphys_shared::kube::kinds::api_resource(key.kind));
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

impl Renderer for SyncTopic {
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event> {
        let (Key::Resource(key), Outgoing::Object(object)) = (key, item.value()) else { return None };
        let object = &match item {
            // The present state: the queued one may be older than a request that this agent has acknowledged since, and would end
            // it. A deletion is reported separately, perhaps already.
            Item::State { .. } => {
                self.outbound.reconciler.stores.of(key.kind).get(key).filter(|present| {
                    present.uid() == object.uid()
                        && (self.outbound.principal.mode == Mode::Managed || is_published(key.kind, present))
                })?
            }
            _ => Arc::clone(object),
        };
        // A Tiphys principal checks these copies before it accepts the agent. An argocd-agent principal would overwrite
        // its originals with them.
        if self.outbound.principal.mode == Mode::Autonomous
            && !self.outbound.principal.is_tiphys_principal()
            && object.annotation(annotation::PRINCIPAL_UID).is_some()
        {
            tracing::warn!(
                %key,
                "not sent, because it is a control plane's copy: start the agent with --agent-mode managed, or remove the \
                 annotation {} if this cluster should own it", annotation::PRINCIPAL_UID
            );
            return None;
        }
        let kind = match (item, self.outbound.principal.mode) {
            (Item::Delete(_), _) => EventKind::Delete,
            (_, Mode::Managed) => EventKind::StatusUpdate,
            (Item::State { created: true, .. }, Mode::Autonomous) => EventKind::Create,
            (_, Mode::Autonomous) => EventKind::SpecUpdate,
        };
        let mut seen = (**object).clone();
        if let Some(annotations) = &mut seen.metadata.annotations {
            annotations.remove(annotation::LAST_APPLIED);
        }
        if !self.outbound.principal.is_tiphys_principal() {
            // An argocd-agent principal would mistake it for an operation requested there, and request it again.
            seen.set_field("operation", None);
        }
        if kind == EventKind::StatusUpdate
            && let Some(refusal) = self.outbound.reconciler.mirror.lock().refusal(key)
            && refusal.is_lasting()
        {
            let agent = self.outbound.principal.agent_name.get().unwrap_or_default();
            // Otherwise the status of the old copy would hide the condition that the principal shows.
            let message = format!("agent {agent}: {}", refusal.reason);
            argocd::add_condition(&mut seen, argocd::condition(AGENT_ERROR, &message, refusal.since));
        }
        if key.kind == Kind::Application && self.outbound.principal.namespaces.keep_namespaces {
            seen.metadata.namespace =
                Some(self.outbound.principal.namespaces.to_control_plane(&key.namespace));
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
            self.outbound.principal.metrics.record_acknowledged(lag, refused);
        }
        if let (Some(reason), Outgoing::Object(object)) = (refused, acked.item.value()) {
            let (namespace, name) = (object.namespace(), object.name());
            tracing::warn!(namespace, name, reason, "principal refused an update from this agent");
        }
    }
}

/// Uses a copy as the state that the control plane wants, until that is known.
fn assume(mirror: &mut Mirror, kind: Kind, copy: &Object) {
    if let Some(assumed) = ownership::desired_from_copy(kind, Scope::Spec, copy) {
        mirror.insert_if_unknown(copy.key(kind), Arc::new(assumed));
    }
}

/// A copy changed in a field that the control plane shows.
fn has_reportable_change(old: Option<&Object>, new: &Object) -> bool {
    let Some(old) = old else { return new.status.is_some() || new.field("operation").is_some() };
    old.status != new.status
        || old.field("operation") != new.field("operation")
        || annotations::requests(old) != annotations::requests(new)
        || old.source_uid() != new.source_uid()
}
