//! Finds and repairs differences between an agent and the control plane.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tiphys_core::model::event::{Checksum, Payload, RequestUpdate, SyncedResource, SyncedResourceList};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{EventKind, Kind, Mode, ResourceKey, SourceUid};
use tiphys_sync::protocol::mirror::Desired;
use tiphys_sync::protocol::outbox::Outbox;
use tiphys_sync::protocol::resync::digest::{Digest, Scope};
use tiphys_sync::protocol::resync::exchange::{self, Query, Report};
use tiphys_sync::protocol::resync::tree::{Leaf, LeafName, Prefix, Tree};
use tiphys_sync::protocol::{annotations, checksum};
use tiphys_sync::session::features::{Feature, Features};

use super::outbound::Outbound;
use crate::agents::Agent;
use crate::sync::SyncState;
use crate::sync::inventory::Inventory;
use crate::sync::removals::Removals;
use crate::sync::resync_messages::{request_update, send_document, send_report, send_request};

#[derive(Debug)]
pub(crate) struct Resync {
    inventory: Arc<Inventory>,
    removals: Arc<Removals>,
    outbound: Arc<Outbound>,
}

impl Resync {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self {
            inventory: Arc::clone(&outbound.inventory),
            removals: Arc::clone(&outbound.removals),
            outbound,
        }
    }

    /// Starts a comparison with an agent. Returns true if it has to be repeated periodically.
    pub(crate) fn compare(&self, agent: &Agent, peer: &Features) -> bool {
        if peer.has(Feature::Resync) {
            let scope = match agent.mode {
                Mode::Managed => Scope::Status,
                Mode::Autonomous => Scope::Whole,
            };
            agent.state::<SyncState>().trees.clear();
            self.outbound.destinations.update_former_names(&agent.name);
            self.removals.compare(&agent.name);
            send_report(agent, &exchange::summary(scope, &self.tree(agent, scope)));
            self.outbound.metrics.count_comparison(&agent.name);
            return true;
        }
        match agent.mode {
            // One request is enough, because argocd-agent compares by itself whenever it starts.
            Mode::Managed if agent.state::<SyncState>().has_acknowledged_resync() => {}
            Mode::Managed => {
                let nothing = Payload::Document(serde_json::json!({}));
                send_request(agent, "resync".to_owned(), EventKind::RequestResourceResync, nothing);
            }
            Mode::Autonomous => self.compare_by_list(agent),
        }
        false
    }

    /// Digest tree of the agent's resources at the control plane.
    fn tree(&self, agent: &Agent, scope: Scope) -> Arc<Tree> {
        let now = tokio::time::Instant::now().into_std();
        agent.state::<SyncState>().trees.get(scope, now, || self.build_tree(agent, scope))
    }

    fn build_tree(&self, agent: &Agent, scope: Scope) -> Tree {
        match scope {
            Scope::Whole => self.mirror_tree(agent),
            Scope::Spec => {
                let of_kind = |kind| {
                    let originals = self.inventory.originals_of_kind(kind, &agent.name).into_iter();
                    originals.map(move |object| {
                        self.inventory.leaf(kind, &object, self.inventory.spec_digest(agent, kind, &object))
                    })
                };
                let leaves = Kind::ALL.into_iter().filter(|kind| agent.gets(*kind)).flat_map(of_kind);
                // Held copies count as correct, unless another original has their name.
                let held = self.removals.held_leaves(&agent.name, scope).into_iter();
                held.filter(|leaf| agent.gets(leaf.name.kind)).chain(leaves).collect()
            }
            Scope::Status => {
                let belongings = self.inventory.originals_for(&agent.name);
                let applications = belongings.iter().filter(|(kind, _)| *kind == Kind::Application);
                let leaves = applications.map(|(kind, object)| {
                    self.inventory.leaf(*kind, object, self.inventory.digests.digest_of(*kind, scope, object))
                });
                self.removals.held_leaves(&agent.name, scope).into_iter().chain(leaves).collect()
            }
        }
    }

    fn mirror_tree(&self, agent: &Agent) -> Tree {
        let place = self.inventory.mirror_location(&agent.name);
        // Applications with requests that the agent has acknowledged but that still exist here. The cluster may have
        // carried them out, so it has to report the Applications again.
        let open: BTreeSet<String> = self
            .inventory
            .stores
            .applications()
            .in_namespace(agent.name.as_str())
            .into_iter()
            .filter(|object| object.field("operation").is_some() || !annotations::requests(object).is_empty())
            .filter(|object| !agent.outbox.read(|outbox| outbox.is_pending(&object.key(Kind::Application))))
            .map(|object| object.name().to_owned())
            .collect();
        let shown = self.inventory.copies_from(&agent.name);
        let cluster = self.inventory.cluster_names(agent);
        // The others are missing or outdated, so the agent has to report their originals again.
        let current = shown.iter().filter(|(kind, object)| place.is_current(*kind, object, &cluster));
        let current: BTreeSet<ResourceKey> = current.map(|(kind, object)| object.key(*kind)).collect();
        // If their originals are back, the agent reports them.
        let held = self.removals.held_keys(&agent.name);
        let mirror = self.inventory.reconciler.mirror.lock();
        // A restored API server may have a copy of an older original with the same name. Its deletion is not known to
        // this process. A copy also outlasts a deletion that the agent has reported under another name, with a wrong certificate.
        let older_copies = shown.iter().filter_map(|(kind, object)| {
            let uid = object.source_uid()?;
            let wanted = mirror.desired_for(&object.key(*kind), Some(object));
            let is_older =
                matches!(wanted, Some(Desired::Absent(ending)) if ending.uid != uid || !object.is_deleting());
            let name = place.name(object, *kind).filter(|_| is_older)?;
            Some(Leaf { name, uid, digest: Digest::default() })
        });
        Kind::ALL
            .into_iter()
            .filter(|kind| kind.is_published())
            .flat_map(|kind| mirror.in_namespace(kind, self.inventory.namespace_of_copies(kind, &agent.name)))
            .filter_map(|(key, _)| {
                let leaf = mirror.leaf(key, |object| place.name(object, key.kind))?;
                let is_stale = !current.contains(key)
                    || held.contains(key)
                    || (key.kind == Kind::Application && open.contains(&key.name));
                Some(if is_stale { Leaf { digest: Digest::default(), ..leaf } } else { leaf })
            })
            .chain(older_copies)
            .collect()
    }

    /// Sends the parts of the digest tree that the agent asks for.
    pub(crate) fn answer_query(&self, agent: &Agent, query: &Query) {
        if agent.outbox.read(Outbox::is_crowded) {
            return;
        }
        for report in exchange::answer(&self.tree(agent, query.scope), query) {
            send_report(agent, &report);
        }
    }

    /// Compares an agent's report about its copies with the originals, and repairs the differences.
    pub(crate) fn handle_report(&self, agent: &Agent, report: &Report) {
        if agent.outbox.read(Outbox::is_crowded) {
            return;
        }
        let is_summary =
            matches!(report.nodes.as_slice(), [node] if node.at == Prefix::root() && node.leaves.is_none());
        let earlier = agent.state::<SyncState>().comparisons.fetch_add(is_summary.into(), Ordering::Relaxed);
        // The first comparison is also how a new cluster gets its resources.
        let is_delivery = |name: &LeafName| {
            let mut listed = report.nodes.iter().flat_map(|node| node.leaves.iter().flatten());
            earlier + u64::from(is_summary) <= 1 && listed.all(|leaf| leaf.name != *name)
        };
        let verdict = exchange::compare(&self.tree(agent, Scope::Spec), report);
        if !verdict.nodes_to_query.is_empty() {
            let first = verdict.nodes_to_query.first().map(ToString::to_string).unwrap_or_default();
            let query = Query { scope: Scope::Spec, nodes: verdict.nodes_to_query };
            send_document(agent, format!("query/{:?}/{first}", query.scope), EventKind::ResyncQuery, &query);
        }
        let unknown = verdict.unknown.into_iter().map(|leaf| (leaf.name.clone(), Some(leaf)));
        for (name, copy) in verdict.differing.into_iter().map(|name| (name, None)).chain(unknown) {
            if !agent.gets(name.kind) || !self.inventory.stores.is_known(name.kind) {
                continue;
            }
            let key = self.inventory.key_of(agent, name.kind, &name.namespace, &name.name);
            if agent.outbox.read(|outbox| outbox.is_pending(&key)) {
                continue;
            }
            // The tree may be outdated, so the current originals decide.
            match (self.inventory.original_for(agent, &key), copy) {
                (Some(object), _) => {
                    self.outbound.send(agent, key.kind, &object, true);
                }
                (None, _) if key.kind.merged_entries().is_some() => continue,
                (None, Some(copy)) => {
                    self.removals.ask_about_missing(&agent.name, key, copy.uid.clone(), Some(copy));
                }
                // A held copy is gone or has changed. In the second case the next comparison reports it again.
                (None, None) => {
                    self.removals.release_copy(&agent.name, &key);
                    if key.kind == Kind::AppProject {
                        self.outbound.ask_about_excluding_project(agent, &key.name);
                    }
                    continue;
                }
            }
            if !is_delivery(&name) {
                self.outbound.metrics.count_repaired(&agent.name);
            }
        }
    }

    /// Compares the names of argocd-agent's resources. If they differ, it is sent all its resources, and ignores those
    /// that it has already.
    pub(crate) fn compare_names(&self, agent: &Agent, list: &SyncedResourceList) {
        let belongings = self.inventory.originals_for(&agent.name);
        let names: Vec<(Kind, String, SourceUid)> = belongings
            .iter()
            .map(|(kind, object)| (*kind, object.name().to_owned(), object.origin_uid()))
            .collect();
        let ours = checksum::set(names.iter().map(|(kind, name, uid)| (*kind, name.as_str(), uid)));
        if ours == list.checksum {
            return;
        }
        for (kind, object) in belongings {
            self.outbound.send(agent, kind, &object, true);
        }
    }

    /// Compares one resource of argocd-agent, at its request. If the original is missing, `removals` decides whether
    /// the copy is deleted.
    pub(crate) fn compare_resource(&self, agent: &Agent, request: &RequestUpdate) {
        let Some(kind) = Kind::parse(&request.kind).filter(|kind| !kind.is_optional()) else {
            tracing::debug!(agent = %agent.name, kind = request.kind, "agent asks about a kind that is not synchronised");
            return;
        };
        let key = self.inventory.key_of(agent, kind, &request.namespace, &request.name);
        let held = SourceUid(request.uid.clone());
        match self.inventory.original_for(agent, &key) {
            None if agent.outbox.read(Outbox::is_crowded) => {}
            None => self.removals.ask_about_missing(&agent.name, key, held, None),
            Some(own) => {
                let seen = self.inventory.seen_by(agent, kind, &own);
                let same = own.origin_uid() == held
                    && !own.is_deleting()
                    && checksum::content(kind, &seen) == request.checksum;
                if !same {
                    self.outbound.send(agent, kind, &own, own.origin_uid() != held);
                }
            }
        }
    }

    /// Asks an autonomous argocd-agent about all copies here, and for the names of its resources.
    pub(crate) fn compare_by_list(&self, agent: &Agent) {
        self.request_copies(agent);
        // This checksum never matches, so the agent sends all names. A real one is impossible, because copies here have
        // other names than their originals.
        let list = SyncedResourceList { checksum: Checksum(vec![0; 32]) };
        send_request(
            agent,
            "set".into(),
            EventKind::RequestSyncedResourceList,
            Payload::SyncedResourceList(list),
        );
    }

    /// Asks an autonomous argocd-agent about all copies here.
    pub(crate) fn request_copies(&self, agent: &Agent) {
        for (kind, object) in self.inventory.copies_from(&agent.name) {
            let uid = object.source_uid().map(|uid| uid.0).unwrap_or_default();
            request_update(agent, &object.key(kind), uid, checksum::content(kind, &object));
        }
    }

    /// Called for each resource that an autonomous argocd-agent names. Requests the resource if it has no copy here.
    pub(crate) fn request_if_missing(&self, agent: &Agent, named: &SyncedResource) {
        let Some(kind) = Kind::parse(&named.kind) else { return };
        let Ok(key) = self.inventory.mirror_location(&agent.name).key(kind, &named.name) else { return };
        let is_shown = self
            .inventory
            .stores
            .of(kind)
            .get(&key)
            .is_some_and(|object| object.source_uid().is_some_and(|uid| uid.0 == named.uid));
        if !is_shown {
            let theirs = ResourceKey::new(kind, agent.name.as_str(), named.name.as_str());
            request_update(agent, &theirs, String::new(), Checksum::default());
        }
    }
}
