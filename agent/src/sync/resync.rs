//! Resyncs: finds differences between this cluster and the control plane, and repairs them.

use std::sync::Arc;

use tiphys_model::event::{Checksum, Payload, RequestUpdate, SyncedResource, SyncedResourceList};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{EventKind, Kind, Mode, Object, ResourceKey, SourceUid, Target};
use tiphys_rules::sync::checksum;
use tiphys_rules::sync::outbox::Outbox;
use tiphys_rules::sync::resync::cache::TreeCache;
use tiphys_rules::sync::resync::digest::Scope;
use tiphys_rules::sync::resync::exchange::{self, Query, Report};
use tiphys_rules::sync::resync::tree::{Leaf, LeafName, Tree};

use super::outbound::{Outbound, has_reportable_change};
use crate::fleet::sessions::principal::is_published;
use crate::sync::deletion::absent::AbsentObjects;

/// Compares this cluster's resources with the control plane's: by hash trees with a Tiphys principal, and one by one with an
/// argocd-agent principal.
pub(super) struct Resync {
    outbound: Arc<Outbound>,
    absent: Arc<AbsentObjects>,
    trees: TreeCache,
}

impl Resync {
    pub(super) fn new(outbound: Arc<Outbound>, absent: Arc<AbsentObjects>) -> Self {
        Self { outbound, absent, trees: TreeCache::default() }
    }

    /// Returns the name that a local resource has in the hash trees. Only Applications under destination-based mapping have a
    /// namespace in it, which is that at the control plane.
    fn leaf_name(&self, key: &ResourceKey) -> LeafName {
        let namespace = match key.kind {
            Kind::Application if self.outbound.principal.namespaces().are_kept() => {
                self.outbound.principal.namespaces().to_control_plane(&key.namespace)
            }
            _ => String::new(),
        };
        LeafName { kind: key.kind, namespace, name: key.name.clone() }
    }

    /// Returns the local key for a name in a hash tree. Returns `None` if the name is empty, or for an Application in a namespace
    /// that is neither the agent's own nor among `--allowed-namespaces`.
    fn key_of(&self, name: &LeafName) -> Option<ResourceKey> {
        let namespace = match self.outbound.principal.mode() {
            Mode::Managed => name.namespace.as_str(),
            Mode::Autonomous => self.outbound.principal.namespaces().own(),
        };
        self.outbound.principal.namespaces().key(name.kind, namespace, &name.name).ok()
    }

    /// Returns the hash tree of this cluster's resources for `scope`, from the cache if it has a recent one.
    fn tree(&self, scope: Scope) -> Arc<Tree> {
        let now = tokio::time::Instant::now().into_std();
        self.trees.get(scope, now, || self.build_tree(scope))
    }

    /// Builds the hash tree for `scope`. It is empty if an agent of this mode has nothing to compare in that scope.
    fn build_tree(&self, scope: Scope) -> Tree {
        match (self.outbound.principal.mode(), scope) {
            (_, Scope::Spec) => self.tree_of_desired_states(),
            (Mode::Managed, Scope::Status) => self.tree_of_statuses(),
            (Mode::Autonomous, Scope::Whole) => self.tree_of_originals(),
            _ => Tree::default(),
        }
    }

    /// Builds the tree of the states that the agent has accepted from the control plane.
    fn tree_of_desired_states(&self) -> Tree {
        let kinds = self.outbound.principal.sent_kinds();
        let mirror = self.outbound.reconciler.mirror.lock();
        mirror
            .all()
            .filter(|(key, _)| kinds.contains(&key.kind))
            .filter_map(|(key, _)| mirror.leaf(key, |_| Some(self.leaf_name(key))))
            .collect()
    }

    /// Builds the tree of the statuses of a managed cluster's Applications. It leaves out those that are no copies.
    fn tree_of_statuses(&self) -> Tree {
        let conditions = self.outbound.added_conditions();
        let leaf = |application: &Arc<Object>| {
            let name = self.leaf_name(&application.key(Kind::Application));
            let digest = self.outbound.status_digest(application, conditions.get(application.uid()));
            Some(Leaf { name, uid: application.source_uid()?, digest })
        };
        let applications = self.outbound.reconciler.stores.applications().all();
        applications.iter().filter_map(leaf).collect()
    }

    /// Builds the tree of the resources that an autonomous agent publishes.
    fn tree_of_originals(&self) -> Tree {
        let leaf = |(kind, object): (Kind, Arc<Object>)| Leaf {
            name: self.leaf_name(&object.key(kind)),
            uid: SourceUid(object.uid().to_owned()),
            digest: self.outbound.digest(kind, Scope::Whole, &object),
        };
        self.originals().into_iter().map(leaf).collect()
    }

    /// Returns the resources that an autonomous agent publishes.
    fn originals(&self) -> Vec<(Kind, Arc<Object>)> {
        let mut originals = Vec::new();
        for kind in Kind::ALL.into_iter().filter(|kind| kind.is_published()) {
            for object in self.outbound.reconciler.stores.of(kind).all() {
                if is_published(kind, &object) {
                    originals.push((kind, object));
                }
            }
        }
        originals
    }

    /// Starts a resync of the specs that the control plane owns, by sending a Tiphys principal the root of the hash tree of the
    /// states that the agent has accepted.
    pub(super) fn start_resync(&self) {
        self.trees.clear();
        self.report(&exchange::summary(Scope::Spec, &self.tree(Scope::Spec)));
        self.outbound.metrics.resync_rounds.inc();
    }

    /// Starts another resync after the first list of an optional kind. Sessions do not wait for these lists, so the first resync
    /// may have lacked the copies of that kind.
    pub(super) fn compare_late(&self, kind: Kind) {
        if kind.is_optional() && self.outbound.principal.sent_kinds().contains(&kind) {
            self.start_resync();
        }
    }

    /// Queues a part of a hash tree for the principal. It replaces an unsent report that begins with the same node.
    fn report(&self, report: &Report) {
        let first = report.nodes.first().map(|node| node.at.to_string()).unwrap_or_default();
        self.send_document(format!("report/{:?}/{first}", report.scope), EventKind::ResyncReport, report);
    }

    /// Sends the parts of the hash tree that the principal asks for. Does nothing while the outbox is crowded.
    pub(super) fn answer_query(&self, query: &Query) {
        if self.outbound.principal.outbox().read(Outbox::is_crowded) {
            return;
        }
        for report in exchange::answer(&self.tree(query.scope), query) {
            self.report(&report);
        }
    }

    /// Compares a part of the principal's hash tree with this cluster's. Asks for the details of nodes that differ, and sends the
    /// resources that differ. Does nothing while the outbox is crowded.
    pub(super) fn compare_report(&self, report: &Report) {
        if self.outbound.principal.outbox().read(Outbox::is_crowded) {
            return;
        }
        let verdict = exchange::compare(&self.tree(report.scope), report);
        if !verdict.nodes_to_query.is_empty() {
            let first = verdict.nodes_to_query.first().map(ToString::to_string).unwrap_or_default();
            let query = Query { scope: report.scope, nodes: verdict.nodes_to_query };
            self.send_document(format!("query/{:?}/{first}", query.scope), EventKind::ResyncQuery, &query);
        }
        for name in verdict.differing {
            self.repair(report, &name, None);
        }
        for leaf in verdict.unknown {
            self.repair(report, &leaf.name, Some(leaf.uid));
        }
    }

    /// Sends the current state of a resource that differs in `report`. If an autonomous cluster lacks the resource, and the
    /// principal has it with `uid_at_principal`, a check of its deletion is queued instead. A managed cluster without the copy
    /// sends only the reason, if it has one. A resource that is in the outbox already is skipped, unless the principal has
    /// requested it.
    fn repair(&self, report: &Report, name: &LeafName, uid_at_principal: Option<SourceUid>) {
        let principal = &self.outbound.principal;
        let Some(key) = self.key_of(name) else { return };
        // A pending message repairs the difference. This does not hold for a resource that the principal has requested, which may
        // have been overwritten there after that message was handled.
        if !report.is_request() && principal.outbox().read(|outbox| outbox.is_pending(&key)) {
            return;
        }
        self.outbound.report_missing_copy(&key);
        match (self.outbound.reconciler.stores.of(key.kind).get(&key), principal.mode()) {
            (Some(object), Mode::Autonomous) if is_published(key.kind, &object) => {
                self.outbound.put_created(key.kind, &object);
            }
            (Some(object), Mode::Managed) if object.source_uid().is_some() => {
                self.outbound.put_update(key.kind, &object);
            }
            (_, Mode::Autonomous) => {
                let Some(uid) = uid_at_principal else { return };
                self.absent.check_unknown(key, &uid);
            }
            // The control plane decides whether an Application exists.
            (_, Mode::Managed) => return,
        }
        self.outbound.metrics.resync_repaired.inc();
    }

    /// Queues a resync message. It replaces an unsent one of the same `name`.
    fn send(&self, name: impl Into<String>, kind: EventKind, payload: Payload) {
        self.outbound.principal.request(name, Target::ResourceResync, kind, payload);
    }

    fn send_document(&self, name: String, kind: EventKind, document: &impl serde::Serialize) {
        match serde_json::to_value(document) {
            Ok(document) => self.send(name, kind, Payload::Document(document)),
            Err(error) => tracing::error!(%error, "cannot serialise a resync message"),
        }
    }

    /// Resyncs with an argocd-agent principal, which has no hash trees. A managed agent asks for all specs and sends all statuses.
    /// An autonomous agent sends all its originals, and asks the principal to compare its copies.
    pub(super) fn compare_by_list(&self) {
        match self.outbound.principal.mode() {
            Mode::Managed => {
                self.request_resync();
                for object in self.outbound.reconciler.stores.applications().all() {
                    if object.source_uid().is_some() && has_reportable_change(None, &object) {
                        self.outbound.put_created(Kind::Application, &object);
                    }
                }
            }
            Mode::Autonomous => {
                // An argocd-agent principal creates Applications on create events only. Projects are sent as updates, which also create
                // them: a create event for an existing project would fail.
                for (kind, object) in self.originals() {
                    let created = kind == Kind::Application;
                    self.outbound.put(kind, &object, created);
                }
                self.send(
                    "resync",
                    EventKind::RequestResourceResync,
                    Payload::Document(serde_json::json!({})),
                );
            }
        }
    }

    /// Asks an argocd-agent principal to compare each copy with its original, and to name the originals that have no copy.
    pub(super) fn request_resync(&self) {
        let mut copies: Vec<(Kind, Arc<Object>, SourceUid)> = Vec::new();
        for kind in Kind::of_argocd() {
            for object in self.outbound.reconciler.stores.of(kind).all() {
                if !object.is_deleting()
                    && let Some(uid) = object.source_uid()
                {
                    copies.push((kind, object, uid));
                }
            }
        }
        let checksum = checksum::set(copies.iter().map(|(kind, object, uid)| (*kind, object.name(), uid)));
        for (kind, object, _) in &copies {
            self.request_update(&object.key(*kind), Some(object));
        }
        let list = Payload::SyncedResourceList(SyncedResourceList { checksum });
        self.send("set", EventKind::RequestSyncedResourceList, list);
    }

    /// Asks an argocd-agent principal to send the original for `key` if it differs from `copy`. `None` says that this cluster has
    /// no copy.
    pub(super) fn request_update(&self, key: &ResourceKey, copy: Option<&Object>) {
        let namespace = match key.kind {
            Kind::Application if self.outbound.principal.namespaces().are_kept() => {
                self.outbound.principal.namespaces().to_control_plane(&key.namespace)
            }
            _ => key.namespace.clone(),
        };
        let request = RequestUpdate {
            name: key.name.clone(),
            namespace,
            uid: copy.and_then(|object| object.source_uid()).map(|uid| uid.0).unwrap_or_default(),
            kind: key.kind.as_str().to_owned(),
            checksum: copy.map_or_else(Checksum::default, |object| checksum::content(key.kind, object)),
        };
        self.send(format!("update/{key}"), EventKind::RequestUpdate, Payload::RequestUpdate(request));
    }

    /// Answers an argocd-agent principal that asks for all resources. Sends nothing if its checksum shows that it knows
    /// them.
    pub(super) fn list_originals(&self, list: &SyncedResourceList) {
        let originals = self.originals();
        let uids: Vec<SourceUid> =
            originals.iter().map(|(_, object)| SourceUid(object.uid().to_owned())).collect();
        let names = originals.iter().zip(&uids).map(|((kind, object), uid)| (*kind, object.name(), uid));
        if checksum::set(names) == list.checksum {
            return;
        }
        for (kind, object) in originals {
            let named = SyncedResource {
                name: object.name().to_owned(),
                namespace: object.namespace().to_owned(),
                uid: object.uid().to_owned(),
                kind: kind.as_str().to_owned(),
            };
            let name = format!("named/{}", object.key(kind));
            self.send(name, EventKind::ResponseSyncedResource, Payload::SyncedResource(named));
        }
    }

    /// Answers an argocd-agent principal that asks whether one of its copies is current. Sends the original if it differs, or
    /// queues a check of its deletion if this cluster does not have it.
    pub(super) fn compare_original(&self, request: &RequestUpdate) {
        let Some(kind) = Kind::parse(&request.kind).filter(|kind| kind.is_published()) else {
            return;
        };
        let mut name = request.name.as_str();
        if let (Kind::AppProject, Some(agent)) = (kind, self.outbound.principal.agent_name()) {
            // At the control plane, a project's name has the agent's name as a prefix.
            let rest = name.strip_prefix(&*agent).and_then(|rest| rest.strip_prefix('-'));
            name = rest.filter(|rest| !rest.is_empty()).unwrap_or(name);
        }
        let key = ResourceKey::new(kind, self.outbound.principal.namespaces().own(), name);
        match self.outbound.reconciler.stores.of(kind).get(&key).filter(|object| is_published(kind, object)) {
            Some(object) => {
                let is_current =
                    object.uid() == request.uid && checksum::content(kind, &object) == request.checksum;
                if !is_current {
                    let is_missing_at_principal = request.uid.is_empty();
                    self.outbound.put(kind, &object, is_missing_at_principal);
                }
            }
            None if request.uid.is_empty() || self.outbound.principal.outbox().read(Outbox::is_crowded) => {}
            None => self.absent.check_unknown(key, &SourceUid(request.uid.clone())),
        }
    }
}
