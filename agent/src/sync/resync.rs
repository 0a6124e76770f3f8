//! Resyncs: finds differences between this cluster and the control plane, and repairs them.

use std::sync::Arc;

use tiphys_core::model::event::{Checksum, Payload, RequestUpdate, SyncedResource, SyncedResourceList};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{EventKind, Kind, Mode, Object, ResourceKey, SourceUid, Target};
use tiphys_sync::protocol::checksum;
use tiphys_sync::protocol::outbox::Outbox;
use tiphys_sync::protocol::resync::cache::TreeCache;
use tiphys_sync::protocol::resync::digest::Scope;
use tiphys_sync::protocol::resync::exchange::{self, Query, Report};
use tiphys_sync::protocol::resync::tree::{Leaf, LeafName, Tree};

use super::outbound::{Outbound, has_reportable_change};
use crate::connection::principal::is_published;
use crate::sync::absent::AbsentObjects;

pub(crate) struct Resync {
    outbound: Arc<Outbound>,
    absent: Arc<AbsentObjects>,
    trees: TreeCache,
}

impl Resync {
    pub(crate) fn new(outbound: Arc<Outbound>, absent: Arc<AbsentObjects>) -> Self {
        Self { outbound, absent, trees: TreeCache::default() }
    }

    /// The name of a local resource in comparisons, which is the control plane's.
    fn leaf_name(&self, key: &ResourceKey) -> LeafName {
        let namespace = match key.kind {
            Kind::Application if self.outbound.principal.namespaces.keep_namespaces => {
                self.outbound.principal.namespaces.to_control_plane(&key.namespace)
            }
            _ => String::new(),
        };
        LeafName { kind: key.kind, namespace, name: key.name.clone() }
    }

    /// The local resource of this name.
    fn key_of(&self, name: &LeafName) -> Option<ResourceKey> {
        let namespace = match self.outbound.principal.mode {
            Mode::Managed => name.namespace.as_str(),
            Mode::Autonomous => self.outbound.principal.namespaces.own.as_str(),
        };
        self.outbound.principal.namespaces.key(name.kind, namespace, &name.name).ok()
    }

    /// The hash tree of this side's resources, for comparisons of `scope`.
    fn tree(&self, scope: Scope) -> Arc<Tree> {
        let now = tokio::time::Instant::now().into_std();
        self.trees.get(scope, now, || self.build_tree(scope))
    }

    fn build_tree(&self, scope: Scope) -> Tree {
        match (self.outbound.principal.mode, scope) {
            (_, Scope::Spec) => {
                let kinds = self.outbound.principal.sent_kinds();
                let mirror = self.outbound.reconciler.mirror.lock();
                mirror
                    .all()
                    .filter(|(key, _)| kinds.contains(&key.kind))
                    .filter_map(|(key, _)| mirror.leaf(key, |_| Some(self.leaf_name(key))))
                    .collect()
            }
            (Mode::Managed, Scope::Status) => self
                .outbound
                .reconciler
                .stores
                .applications()
                .all()
                .iter()
                .filter_map(|object| {
                    let name = self.leaf_name(&object.key(Kind::Application));
                    let digest = self.outbound.digests.digest_of(Kind::Application, scope, object);
                    Some(Leaf { name, uid: object.source_uid()?, digest })
                })
                .collect(),
            (Mode::Autonomous, Scope::Whole) => self
                .originals()
                .into_iter()
                .map(|(kind, object)| Leaf {
                    name: self.leaf_name(&object.key(kind)),
                    uid: SourceUid(object.uid().to_owned()),
                    digest: self.outbound.digests.digest_of(kind, scope, &object),
                })
                .collect(),
            _ => Tree::default(),
        }
    }

    /// The resources that an autonomous agent publishes.
    fn originals(&self) -> Vec<(Kind, Arc<Object>)> {
        Kind::ALL
            .into_iter()
            .filter(|kind| kind.is_published())
            .flat_map(|kind| {
                self.outbound.reconciler.stores.of(kind).all().into_iter().map(move |object| (kind, object))
            })
            .filter(|(kind, object)| is_published(*kind, object))
            .collect()
    }

    /// Starts a resync with a Tiphys principal, by sending the root of the hash tree.
    pub(crate) fn start_resync(&self) {
        self.trees.clear();
        self.report(&exchange::summary(Scope::Spec, &self.tree(Scope::Spec)));
        self.outbound.principal.metrics.resync_rounds.inc();
    }

    /// Called after the first list of a kind. Sessions do not wait for optional kinds, so a comparison may have lacked
    /// their copies.
    pub(crate) fn compare_late(&self, kind: Kind) {
        if kind.is_optional() && self.outbound.principal.sent_kinds().contains(&kind) {
            self.start_resync();
        }
    }

    fn report(&self, report: &Report) {
        let first = report.nodes.first().map(|node| node.at.to_string()).unwrap_or_default();
        self.send_document(format!("report/{:?}/{first}", report.scope), EventKind::ResyncReport, report);
    }

    /// Sends the parts of the hash tree that the principal asks for.
    pub(crate) fn answer_query(&self, query: &Query) {
        if self.outbound.principal.outbox.read(Outbox::is_crowded) {
            return;
        }
        for report in exchange::answer(&self.tree(query.scope), query) {
            self.report(&report);
        }
    }

    /// Compares the principal's hash tree with this side's; asks for details or sends the resources that differ.
    pub(crate) fn compare_report(&self, report: &Report) {
        if self.outbound.principal.outbox.read(Outbox::is_crowded) {
            return;
        }
        let verdict = exchange::compare(&self.tree(report.scope), report);
        if !verdict.nodes_to_query.is_empty() {
            let first = verdict.nodes_to_query.first().map(ToString::to_string).unwrap_or_default();
            let query = Query { scope: report.scope, nodes: verdict.nodes_to_query };
            self.send_document(format!("query/{:?}/{first}", query.scope), EventKind::ResyncQuery, &query);
        }
        let unknown = verdict.unknown.into_iter().map(|leaf| (leaf.name, Some(leaf.uid)));
        for (name, uid) in verdict.differing.into_iter().map(|name| (name, None)).chain(unknown) {
            let Some(key) = self.key_of(&name) else { continue };
            // A requested resource may have been overwritten after the principal has handled the message in flight.
            if !report.is_request() && self.outbound.principal.outbox.read(|outbox| outbox.is_pending(&key)) {
                continue;
            }
            // Sends the current state, which may be newer than the compared one.
            match (self.outbound.reconciler.stores.of(key.kind).get(&key), self.outbound.principal.mode) {
                (Some(object), Mode::Autonomous) if is_published(key.kind, &object) => {
                    self.outbound.put(key.kind, &object, true);
                }
                (Some(object), Mode::Managed) if object.source_uid().is_some() => {
                    self.outbound.put(key.kind, &object, false);
                }
                (_, Mode::Autonomous) => match uid {
                    Some(uid) => self.absent.check_unknown(key, &uid),
                    None => continue,
                },
                // The control plane decides whether an Application exists.
                (_, Mode::Managed) => continue,
            }
            self.outbound.principal.metrics.resync_repaired.inc();
        }
    }

    fn send_document(&self, name: String, kind: EventKind, document: &impl serde::Serialize) {
        match serde_json::to_value(document) {
            Ok(document) => self.outbound.principal.request(
                name,
                Target::ResourceResync,
                kind,
                Payload::Document(document),
            ),
            Err(error) => tracing::error!(%error, "cannot serialise a resync message"),
        }
    }

    /// Compares all resources with an argocd-agent principal, which has no hash trees.
    pub(crate) fn compare_by_list(&self) {
        match self.outbound.principal.mode {
            Mode::Managed => {
                self.request_resync();
                for object in self.outbound.reconciler.stores.applications().all() {
                    if object.source_uid().is_some() && has_reportable_change(None, &object) {
                        self.outbound.put(Kind::Application, &object, true);
                    }
                }
            }
            Mode::Autonomous => {
                // An argocd-agent principal creates Applications on create events only. Projects are sent as updates, which also create
                // them: a create event for an existing project would fail.
                for (kind, object) in self.originals() {
                    self.outbound.put(kind, &object, kind == Kind::Application);
                }
                let nothing = Payload::Document(serde_json::json!({}));
                self.outbound.principal.request(
                    "resync",
                    Target::ResourceResync,
                    EventKind::RequestResourceResync,
                    nothing,
                );
            }
        }
    }

    /// Asks the principal to compare all copies with their originals.
    pub(crate) fn request_resync(&self) {
        let copies: Vec<(Kind, Arc<Object>, SourceUid)> = Kind::of_argocd()
            .flat_map(|kind| {
                self.outbound.reconciler.stores.of(kind).all().into_iter().map(move |object| (kind, object))
            })
            .filter(|(_, object)| !object.is_deleting())
            .filter_map(|(kind, object)| object.source_uid().map(|uid| (kind, object, uid)))
            .collect();
        let list = checksum::set(copies.iter().map(|(kind, object, uid)| (*kind, object.name(), uid)));
        for (kind, object, _) in &copies {
            self.request_update(&object.key(*kind), Some(object));
        }
        let list = Payload::SyncedResourceList(SyncedResourceList { checksum: list });
        self.outbound.principal.request(
            "set",
            Target::ResourceResync,
            EventKind::RequestSyncedResourceList,
            list,
        );
    }

    pub(crate) fn request_update(&self, key: &ResourceKey, held: Option<&Object>) {
        let namespace = match key.kind {
            Kind::Application if self.outbound.principal.namespaces.keep_namespaces => {
                self.outbound.principal.namespaces.to_control_plane(&key.namespace)
            }
            _ => key.namespace.clone(),
        };
        let request = RequestUpdate {
            name: key.name.clone(),
            namespace,
            uid: held.and_then(|object| object.source_uid()).map(|uid| uid.0).unwrap_or_default(),
            kind: key.kind.as_str().to_owned(),
            checksum: held.map_or_else(Checksum::default, |object| checksum::content(key.kind, object)),
        };
        let request = Payload::RequestUpdate(request);
        self.outbound.principal.request(
            format!("update/{key}"),
            Target::ResourceResync,
            EventKind::RequestUpdate,
            request,
        );
    }

    /// Answers an argocd-agent principal that asks for all resources. Sends nothing if its checksum shows that it knows
    /// them.
    pub(crate) fn list_originals(&self, list: &SyncedResourceList) {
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
            let named = Payload::SyncedResource(named);
            let name = format!("named/{}", object.key(kind));
            self.outbound.principal.request(
                name,
                Target::ResourceResync,
                EventKind::ResponseSyncedResource,
                named,
            );
        }
    }

    /// Answers an argocd-agent principal that compares one of its copies with the original.
    pub(crate) fn compare_original(&self, request: &RequestUpdate) {
        let Some(kind) = Kind::parse(&request.kind).filter(|kind| kind.is_published()) else {
            return;
        };
        let mut name = request.name.as_str();
        if let (Kind::AppProject, Some(agent)) = (kind, self.outbound.principal.agent_name.get()) {
            // At the control plane, a project's name has the agent's name as a prefix.
            let rest = name.strip_prefix(&*agent).and_then(|rest| rest.strip_prefix('-'));
            name = rest.filter(|rest| !rest.is_empty()).unwrap_or(name);
        }
        let key = ResourceKey::new(kind, self.outbound.principal.namespaces.own.as_str(), name);
        match self.outbound.reconciler.stores.of(kind).get(&key).filter(|object| is_published(kind, object)) {
            Some(object) => {
                let same =
                    object.uid() == request.uid && checksum::content(kind, &object) == request.checksum;
                if !same {
                    self.outbound.put(kind, &object, request.uid.is_empty());
                }
            }
            None if request.uid.is_empty() || self.outbound.principal.outbox.read(Outbox::is_crowded) => {}
            None => self.absent.check_unknown(key, &SourceUid(request.uid.clone())),
        }
    }
}
