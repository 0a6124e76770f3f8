//! Finds and repairs differences between an agent and the control plane.

pub(crate) mod messages;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tiphys_model::argocd::Application;
use tiphys_model::event::{Checksum, Payload, RequestUpdate, SyncedResource, SyncedResourceList};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{EventKind, Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_rules::sync::mirror::{Desired, Mirror};
use tiphys_rules::sync::outbox::Outbox;
use tiphys_rules::sync::resync::digest::{Digest, Scope};
use tiphys_rules::sync::resync::exchange::{self, Query, Report};
use tiphys_rules::sync::resync::tree::{Leaf, LeafName, Tree};
use tiphys_rules::sync::{annotations, checksum};
use tiphys_sync::session::features::{Feature, Features};

use super::outbound::{Outbound, SendAs};
use crate::fleet::sessions::Agent;
use crate::sync::SyncState;
use crate::sync::autonomous::copy_location::CopyLocation;
use crate::sync::deletion::ledger::DeletionLedger;
use crate::sync::resync::messages::{request_update, send_document, send_report, send_request};
use crate::sync::spec::inventory::Inventory;
use crate::sync::status::unwritten::UnwrittenStatuses;

/// The most copies of one agent that wait for the end of a resync. Later resyncs report the others again.
const MAX_POSTPONED: usize = 10_000;

/// Compares an agent's resources with the control plane's, and queues the messages that repair the differences.
#[derive(Debug)]
pub(crate) struct Resync {
    inventory: Arc<Inventory>,
    ledger: Arc<DeletionLedger>,
    outbound: Arc<Outbound>,
    unwritten: Arc<UnwrittenStatuses>,
}

impl Resync {
    pub(crate) fn new(outbound: Arc<Outbound>, unwritten: Arc<UnwrittenStatuses>) -> Self {
        Self {
            inventory: Arc::clone(&outbound.inventory),
            ledger: Arc::clone(&outbound.ledger),
            outbound,
            unwritten,
        }
    }

    /// Starts a comparison with an agent: by hash trees if it has that feature, and otherwise by argocd-agent's protocol.
    /// Returns true if the comparison has to be repeated periodically, which is so only for hash trees.
    pub(crate) fn compare(&self, agent: &Agent, peer: &Features) -> bool {
        if peer.has(Feature::Resync) {
            let scope = match agent.mode {
                Mode::Managed => Scope::Status,
                Mode::Autonomous => Scope::Whole,
            };
            agent.state::<SyncState>().trees.clear();
            self.outbound.destinations.update_former_names(&agent.name);
            self.ledger.ask_about_excluded(&agent.name);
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

    /// Returns the hash tree of the agent's resources as the control plane has them. It may come from a cache.
    fn tree(&self, agent: &Agent, scope: Scope) -> Arc<Tree> {
        let now = tokio::time::Instant::now().into_std();
        agent.state::<SyncState>().trees.get(scope, now, || self.build_tree(agent, scope))
    }

    fn build_tree(&self, agent: &Agent, scope: Scope) -> Tree {
        match scope {
            Scope::Whole => self.mirror_tree(agent),
            Scope::Spec => self.spec_tree(agent),
            Scope::Status => self.status_tree(agent),
        }
    }

    /// Builds the tree of the specs that a managed agent must have.
    fn spec_tree(&self, agent: &Agent) -> Tree {
        // Held copies count as correct. They come first, so that an original with the same name replaces them.
        let mut leaves = self.ledger.held_leaves(&agent.name, Scope::Spec);
        leaves.retain(|leaf| agent.gets(leaf.name.kind));
        leaves.extend(self.inventory.spec_leaves(agent));
        leaves.into_iter().collect()
    }

    /// Builds the tree of the statuses that the control plane has of a managed agent's Applications.
    fn status_tree(&self, agent: &Agent) -> Tree {
        let form = agent.features().status_form();
        let originals = self.inventory.originals_of_kind(Kind::Application, &agent.name);
        let mut leaves = self.ledger.held_leaves(&agent.name, Scope::Status);
        for original in originals {
            let stored = self.inventory.status_digest(form, &original);
            let digest = self.unwritten.as_reported(&original.key(Kind::Application), stored);
            leaves.push(self.inventory.leaf(Kind::Application, &original, digest));
        }
        leaves.into_iter().collect()
    }

    /// Builds the tree of the control plane's copies of an autonomous agent's resources.
    ///
    /// A copy that the agent has to report again gets an empty digest, which matches no original.
    fn mirror_tree(&self, agent: &Agent) -> Tree {
        let location = self.inventory.copy_location(&agent.name);
        let with_requests = self.applications_with_delivered_requests(agent);
        let copies = self.inventory.copies_from(&agent.name);
        let cluster = self.inventory.cluster_names(agent);
        let up_to_date: BTreeSet<ResourceKey> = copies
            .iter()
            .filter(|(kind, copy)| location.is_current(*kind, copy, &cluster))
            .map(|(kind, copy)| copy.key(*kind))
            .collect();
        // The originals of held copies may be back.
        let held = self.ledger.held_keys(&agent.name);

        let mirror = self.inventory.reconciler().mirror.lock();
        let mut leaves = Vec::new();
        for prefix in location.prefixes() {
            for key in &mirror.keys_with_prefix(&prefix) {
                let Some(mut leaf) = mirror.leaf(key, |object| location.name(object, key.kind)) else {
                    continue;
                };
                leaf.digest = self.unwritten.as_reported(key, leaf.digest);
                let has_request = key.kind == Kind::Application && with_requests.contains(&key.name);
                if !up_to_date.contains(key) || held.contains(key) || has_request {
                    leaf.digest = Digest::default();
                }
                leaves.push(leaf);
            }
        }
        leaves.extend(
            copies.iter().filter_map(|(kind, copy)| leaf_of_leftover(&mirror, &location, *kind, copy)),
        );
        leaves.into_iter().collect()
    }

    /// Returns the names of the copied Applications that still have a request which the agent has acknowledged. The
    /// cluster may have carried it out since.
    fn applications_with_delivered_requests(&self, agent: &Agent) -> BTreeSet<String> {
        let copies = self.inventory.application_store().in_namespace(agent.name.as_str());
        copies
            .into_iter()
            .filter(|copy| Application::of(copy).has_operation() || !annotations::requests(copy).is_empty())
            .filter(|copy| !agent.outbox.read(|outbox| outbox.is_pending(&copy.key(Kind::Application))))
            .map(|copy| copy.name().to_owned())
            .collect()
    }

    /// Sends the parts of the hash tree that the agent asks for. The query is ignored if the agent's outbox is nearly full.
    pub(crate) fn answer_query(&self, agent: &Agent, query: &Query) {
        if agent.outbox.read(Outbox::is_crowded) {
            return;
        }
        for report in exchange::answer(&self.tree(agent, query.scope), query) {
            send_report(agent, &report);
        }
    }

    /// Compares an agent's report about its copies with the originals, asks for details where that is needed, and repairs
    /// the differences. The report is ignored if the agent's outbox is nearly full.
    pub(crate) fn handle_report(&self, agent: &Agent, report: &Report) {
        if agent.outbox.read(Outbox::is_crowded) {
            return;
        }
        let is_first_comparison = count_comparison(agent, report) <= 1;

        let verdict = exchange::compare(&self.tree(agent, Scope::Spec), report);
        if let Some(first) = verdict.nodes_to_query.first().map(ToString::to_string) {
            let query = Query { scope: Scope::Spec, nodes: verdict.nodes_to_query.clone() };
            send_document(agent, format!("query/{:?}/{first}", query.scope), EventKind::ResyncQuery, &query);
        }

        let differing = verdict.differing.into_iter().map(|name| (name, None));
        let unknown = verdict.unknown.into_iter().map(|leaf| (leaf.name.clone(), Some(leaf)));
        for (name, unknown_copy) in differing.chain(unknown) {
            if !self.repair(agent, &name, unknown_copy) {
                continue;
            }
            // The first comparison is also how a new cluster gets its resources, which is no drift.
            let is_first_delivery = is_first_comparison && !lists(report, &name);
            if !is_first_delivery {
                self.outbound.metrics.count_repaired(&agent.name);
            }
        }
        agent.state::<SyncState>().coverage.lock().record(report, &verdict.nodes_to_query);
        if SyncState::has_all_specs(agent) {
            let postponed = std::mem::take(&mut *agent.state::<SyncState>().postponed_copies.lock());
            for (key, copy) in postponed {
                self.ledger.ask_about_missing(&agent.name, key, copy.uid.clone(), Some(copy));
            }
        }
    }

    /// Asks whether the agent has to delete a copy that the control plane's tree lacks.
    ///
    /// An AppProject or a repository stays while a held Application uses it. So the question about it waits until the resync has
    /// found all of those.
    fn ask_about_unknown(&self, agent: &Agent, key: ResourceKey, copy: Leaf) {
        if !matches!(key.kind, Kind::AppProject | Kind::Repository) {
            self.ledger.ask_about_missing(&agent.name, key, copy.uid.clone(), Some(copy));
            return;
        }
        let state = agent.state::<SyncState>();
        let mut postponed = state.postponed_copies.lock();
        if postponed.len() < MAX_POSTPONED {
            postponed.insert(key, copy);
        }
    }

    /// Repairs one difference that a resync has found. Returns true if the original was sent, or the copy was queued for a
    /// decision about its deletion. A resource with an unacknowledged message is left alone, and a delayed deletion is no drift.
    ///
    /// `unknown_copy` is the agent's copy if the control plane's tree does not have it.
    fn repair(&self, agent: &Agent, name: &LeafName, unknown_copy: Option<Leaf>) -> bool {
        if !agent.gets(name.kind) || !self.inventory.stores().is_known(name.kind) {
            return false;
        }
        let key = self.inventory.key_of(agent, name.kind, &name.namespace, &name.name);
        if agent.outbox.read(|outbox| outbox.is_pending(&key)) {
            return false;
        }

        // The tree may be outdated, so the current originals decide.
        if let Some(original) = self.inventory.original_for(agent, &key) {
            self.outbound.send(agent, key.kind, &original, SendAs::Create);
            let is_delayed = key.kind == Kind::Application
                && self.outbound.deletion_delays.track(&agent.name, &original).is_some();
            return !is_delayed;
        }
        // Clusters keep merged entries when their original is gone.
        if key.kind.merged_entries().is_some() {
            return false;
        }
        if let Some(copy) = unknown_copy {
            self.ask_about_unknown(agent, key, copy);
            return true;
        }

        // A held copy is gone or has changed. In the second case the next comparison reports it again.
        self.ledger.release_copy(&agent.name, &key);
        if key.kind == Kind::AppProject {
            self.outbound.ask_about_excluding_project(agent, &key.name);
        }
        false
    }

    /// Compares the names of argocd-agent's resources with those of its originals. If they differ, it is sent all its
    /// resources, and ignores those that it has already.
    pub(crate) fn compare_names(&self, agent: &Agent, list: &SyncedResourceList) {
        let originals = self.inventory.originals_for(&agent.name);
        let names: Vec<(Kind, String, SourceUid)> = originals
            .iter()
            .map(|(kind, object)| (*kind, object.name().to_owned(), object.origin_uid()))
            .collect();
        let ours = checksum::set(names.iter().map(|(kind, name, uid)| (*kind, name.as_str(), uid)));
        if ours == list.checksum {
            return;
        }
        for (kind, object) in originals {
            self.outbound.send(agent, kind, &object, SendAs::Create);
        }
    }

    /// Compares one resource of argocd-agent, at its request, and sends the original if they differ. If that is missing,
    /// `DeletionController` decides whether the copy is deleted.
    pub(crate) fn compare_resource(&self, agent: &Agent, request: &RequestUpdate) {
        let Some(kind) = Kind::parse(&request.kind).filter(|kind| !kind.is_optional()) else {
            tracing::debug!(agent = %agent.name, kind = request.kind, "agent asks about a kind that is not synchronised");
            return;
        };
        let key = self.inventory.key_of(agent, kind, &request.namespace, &request.name);
        let reported_uid = SourceUid(request.uid.clone());
        let Some(original) = self.inventory.original_for(agent, &key) else {
            if !agent.outbox.read(Outbox::is_crowded) {
                self.ledger.ask_about_missing(&agent.name, key, reported_uid, None);
            }
            return;
        };

        let wanted = self.inventory.seen_by(agent, kind, &original);
        if original.origin_uid() != reported_uid {
            self.outbound.send(agent, kind, &original, SendAs::Create);
        } else if original.is_deleting() || checksum::content(kind, &wanted) != request.checksum {
            self.outbound.send(agent, kind, &original, SendAs::Update);
        }
    }

    /// Asks an autonomous argocd-agent about each of its copies at the control plane, and for the names of its resources.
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

    /// Asks an autonomous argocd-agent for the present state of each of its copies at the control plane.
    pub(crate) fn request_copies(&self, agent: &Agent) {
        for (kind, object) in self.inventory.copies_from(&agent.name) {
            let uid = object.source_uid().map(|uid| uid.0).unwrap_or_default();
            request_update(agent, &object.key(kind), uid, checksum::content(kind, &object));
        }
    }

    /// Requests a resource that an autonomous argocd-agent has named, unless the control plane has a copy of it.
    pub(crate) fn request_if_missing(&self, agent: &Agent, named: &SyncedResource) {
        let Some(kind) = Kind::parse(&named.kind) else { return };
        let Ok(key) = self.inventory.copy_location(&agent.name).key(kind, &named.name) else { return };
        let copy = self.inventory.store(kind).get(&key);
        let has_copy = copy.and_then(|copy| copy.source_uid()).is_some_and(|uid| uid.0 == named.uid);
        if !has_copy {
            let theirs = ResourceKey::new(kind, agent.name.as_str(), named.name.as_str());
            request_update(agent, &theirs, String::new(), Checksum::default());
        }
    }
}

/// Counts a report that begins a comparison. Returns how many comparisons the agent has begun with this process.
fn count_comparison(agent: &Agent, report: &Report) -> u64 {
    // A comparison begins with a report that has only the digest of the root.
    let added = u64::from(report.is_summary());
    agent.state::<SyncState>().comparisons.fetch_add(added, Ordering::Relaxed) + added
}

/// Returns true if the report lists a copy with this name.
fn lists(report: &Report, name: &LeafName) -> bool {
    report.nodes.iter().flat_map(|node| node.leaves.iter().flatten()).any(|leaf| leaf.name == *name)
}

/// Returns a leaf that makes the agent report on a copy which the mirror does not want, but which is not going away.
///
/// A restored API server may have a copy of an older original with the same name, whose deletion this process does not
/// know. A copy also outlasts a deletion that the agent has reported under another name, with a wrong certificate. And the
/// mirror misses a copy that this process has created just before the agent's first session, if the store still lacked it then.
fn leaf_of_leftover(mirror: &Mirror, location: &CopyLocation<'_>, kind: Kind, copy: &Object) -> Option<Leaf> {
    let uid = copy.source_uid()?;
    let is_leftover = match mirror.desired_for(&copy.key(kind), Some(copy)) {
        Some(Desired::Present(_)) => false,
        Some(Desired::Absent(deletion)) => deletion.uid != uid || !copy.is_deleting(),
        None => true,
    };
    if !is_leftover {
        return None;
    }
    Some(Leaf { name: location.name(copy, kind)?, uid, digest: Digest::default() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::AgentName;
    use tiphys_model::argocd::annotation;
    use tiphys_rules::sync::mirror::Deletion;

    use super::*;

    #[test]
    fn copy_that_the_mirror_does_not_want_is_compared() {
        let agent = AgentName::new("edge").unwrap();
        let location = CopyLocation { agent: &agent, namespace: "argocd", tracking_label: None };
        let metadata =
            json!({"name": "shop", "namespace": "edge", "annotations": {annotation::SOURCE_UID: "1"}});
        let copy: Object = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let deletion_of_other = Deletion::keeping_workload(SourceUid("2".to_owned()));

        for (case, wanted, is_leftover) in [
            ("wanted", Some(Desired::Present(Arc::new(copy.clone()))), false),
            ("another original is deleted", Some(Desired::Absent(deletion_of_other)), true),
            ("unknown", None, true),
        ] {
            let mut mirror = Mirror::default();
            if let Some(wanted) = wanted {
                mirror.accept(copy.key(Kind::Application), wanted);
            }
            let leaf = leaf_of_leftover(&mirror, &location, Kind::Application, &copy);
            assert_eq!(leaf.is_some(), is_leftover, "{case}");
        }
    }
}
