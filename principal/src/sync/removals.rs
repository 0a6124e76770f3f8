//! The questions, decisions and held copies of [deletions](super::deletions), as the other parts see them.
//!
//! [`rules`] decides. The parts that notice a missing original queue a question here, and wake the task that answers it.

pub(crate) mod cluster_names;
pub(crate) mod crds;
pub(crate) mod rules;

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_admin::held_deletion::Reason;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_core::process::clock;
use tiphys_kube::informer::Change;
use tiphys_sync::protocol::resync::digest::{self, Scope};
use tiphys_sync::protocol::resync::tree::Leaf;
use tokio::sync::Notify;

use self::cluster_names::KnownNames;
use self::crds::Crds;
use self::rules::{Cause, CopyId, Question, Removal};
use super::projection::differs;
use crate::agents::Agent;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::mapping::{Mapping, project_of_repository};

/// Argo CD shows conditions whose type ends with `Warning`.
pub(crate) const DELETION_HELD: &str = "DeletionHeldWarning";

#[derive(Debug)]
pub(crate) struct Removals {
    pub(super) state: Mutex<State>,
    pub(super) changed: Notify,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) rules: rules::Removals,
    /// Originals that agents were sent without finalizers, so that deleting the copy keeps the workload.
    pub(super) stripped: BTreeSet<(AgentName, SourceUid)>,
    /// Copies of Applications whose destination led to the agent until users changed it. After a restart, only the copy
    /// itself can show this.
    moved: BTreeSet<CopyId>,
    /// Term of this site, if there are two sites.
    pub(super) term: Option<String>,
    pub(super) crds: Crds,
    pub(super) cluster_names: KnownNames,
}

impl State {
    /// The record in the API server is outdated.
    pub(super) fn has_unwritten(&self) -> bool {
        self.rules.has_unwritten() || self.cluster_names.has_unwritten()
    }
}

impl Removals {
    pub(crate) fn new(limit: Option<usize>) -> Self {
        let state = State { rules: rules::Removals::new(limit), ..State::default() };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.state.lock())
    }

    /// Changes the state, and wakes the task that carries out deletions if it has something to do.
    fn change<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let outcome = act(&mut state);
        if state.rules.has_work() || state.cluster_names.has_unwritten() {
            self.changed.notify_one();
        }
        outcome
    }

    pub(crate) fn original_changed(&self, kind: Kind, change: &Change, is_listing: bool) {
        let original = change.object();
        let is_the_same = match change {
            Change::Applied { old: Some(old), new } => !differs(kind, old, new),
            Change::Applied { old: None, .. } | Change::Deleted(_) => false,
        };
        self.change(|state| {
            let is_gone = matches!(change, Change::Deleted(_));
            state.rules.original_changed(original, is_gone, is_listing, clock::now());
            if is_the_same {
                return;
            }
            if kind == Kind::Application {
                state.rules.reconsider();
            }
            let affected = state.rules.held.affected_by(kind, original);
            state.rules.ask_about(affected);
        });
    }

    /// True if this is or was an original of this control plane.
    pub(crate) fn knows(&self, uid: &SourceUid) -> bool {
        self.state.lock().rules.knows(uid)
    }

    /// True if one of these is or was an original of this control plane.
    pub(crate) fn knows_any(&self, uids: &[SourceUid]) -> bool {
        let state = self.state.lock();
        uids.iter().any(|uid| state.rules.knows(uid))
    }

    pub(crate) fn is_any_confirmed(&self, agent: &AgentName, uids: &[SourceUid], reason: Reason) -> bool {
        let state = self.state.lock();
        uids.iter().any(|uid| state.rules.is_confirmed(agent, uid, reason))
    }

    /// Lists a copy that caused the refusal of its agent.
    pub(crate) fn list(&self, agent: &AgentName, key: ResourceKey, uid: SourceUid, reason: Reason) {
        self.change(|state| state.rules.held.add((agent.clone(), key), uid, None, reason, clock::now()));
    }

    /// Called when an agent is accepted. See [`rules::Removals::end_refusals`].
    pub(crate) fn accepted(
        &self,
        agent: &AgentName,
        claims: &ClusterClaims,
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        let are_own = claims.copies_of.contains(agent.as_str());
        self.change(|state| state.rules.end_refusals(agent, &claims.copies, are_own, is_connected));
    }

    /// Called when an agent acknowledged something or an Application changed, because that may settle deferred
    /// questions.
    pub(crate) fn reconsider(&self) {
        self.change(|state| state.rules.reconsider());
    }

    /// Called in the first session of an agent. Another principal may have sent it other states since.
    pub(crate) fn forget_agent(&self, agent: &Agent) {
        self.change(|state| {
            state.stripped.retain(|(name, _)| *name != agent.name);
            state.rules.held.is_changed = true;
            // It was away when originals were deleted that it never gets.
            if agent.mode == Mode::Autonomous {
                state.rules.held.forget_unreported(&agent.name);
            }
        });
    }

    /// Called when an agent has deleted its copy.
    pub(crate) fn acknowledged(&self, agent: &AgentName, uid: &SourceUid) {
        self.change(|state| {
            state.stripped.retain(|(_, stripped)| stripped != uid);
            state.rules.discard_confirmation(agent, uid);
        });
    }

    /// Called with the names in an agent's cluster Secrets when these have changed, so that the agent may have to get what it
    /// kept until now.
    pub(crate) fn cluster_changed(&self, agent: &AgentName, secrets: Vec<ClusterNames>) {
        self.change(|state| state.cluster_names.add(agent, secrets));
        self.compare(agent);
    }

    /// The names in each Secret that the agent's cluster has had, unless another cluster has them now.
    pub(crate) fn known_names(&self, agent: &AgentName, present: &Mapping) -> Vec<ClusterNames> {
        let mappings = self.state.lock().cluster_names.mappings(agent, present);
        mappings.iter().map(|mapping| mapping.clusters.names(agent)).collect()
    }

    /// The agents whose clusters have had this name or URL.
    pub(crate) fn agents_called(&self, text: &str) -> BTreeSet<AgentName> {
        self.state.lock().cluster_names.agents_called(text)
    }

    /// Called when a comparison with an agent begins. Checks originals that the label selector excludes, because the
    /// informers report no events about them, and those whose destination may lead to a cluster that is known since, with
    /// what they need.
    pub(crate) fn compare(&self, agent: &AgentName) {
        self.change(|state| {
            let is_excluded = |(name, _): &(AgentName, ResourceKey), reason| {
                name == agent && matches!(reason, Reason::NotSelected | Reason::NotServed | Reason::InUse)
            };
            let excluded = state.rules.held.matching(|copy, held| is_excluded(copy, held.reason));
            state.rules.ask_about(excluded);
        });
    }

    /// Queues the question whether the agent has to delete its copy of an original whose change this process received.
    pub(crate) fn ask_about_seen(&self, agent: &AgentName, original: &Object, kind: Kind) {
        let project = project_of_repository(original).filter(|_| kind == Kind::Repository);
        let question = Question { uid: original.origin_uid(), leaf: None, is_seen: true, project };
        self.change(|state| state.rules.ask((agent.clone(), original.key(kind)), question));
    }

    /// The same for an original that a comparison found missing. `leaf` is the copy as the agent reported it.
    pub(crate) fn ask_about_missing(
        &self,
        agent: &AgentName,
        key: ResourceKey,
        uid: SourceUid,
        leaf: Option<Leaf>,
    ) {
        let question = Question { uid, leaf, is_seen: false, project: None };
        self.change(|state| state.rules.ask((agent.clone(), key), question));
    }

    /// Called when the agent has the original, so that its copy is no longer held.
    pub(crate) fn release_copy(&self, agent: &AgentName, key: &ResourceKey) {
        let copy = (agent.clone(), key.clone());
        self.change(|state| {
            state.moved.remove(&copy);
            state.rules.release_copy(&copy);
        });
    }

    /// Called when users have changed the destination of an Application from one agent to another.
    pub(crate) fn application_moved(
        &self,
        key: &ResourceKey,
        before: Option<&AgentName>,
        after: Option<&AgentName>,
    ) {
        let copy = |agent: &AgentName| (agent.clone(), key.clone());
        self.with(|state| {
            state.moved.extend(before.map(copy));
            if let Some(present) = after.map(copy) {
                state.moved.remove(&present);
            }
        });
    }

    pub(crate) fn has_moved(&self, agent: &AgentName, key: &ResourceKey) -> bool {
        self.state.lock().moved.contains(&(agent.clone(), key.clone()))
    }

    /// Called when an autonomous agent deleted an original that has a copy here.
    pub(crate) fn remove_shown(&self, agent: &AgentName, key: ResourceKey, uid: SourceUid) {
        let removal = Removal {
            copy: (agent.clone(), key),
            uid,
            cause: Cause::AtControlPlane,
            budget: None,
            leaf: None,
        };
        self.request(removal);
    }

    pub(crate) fn request(&self, removal: Removal) {
        self.change(|state| state.rules.request(removal, clock::now()));
    }

    pub(crate) fn is_allowed(&self, agent: &AgentName, uid: &SourceUid) -> bool {
        self.state.lock().rules.is_released_for(agent, uid)
    }

    /// The condition that tells users of Argo CD why an Application stays.
    pub(crate) fn condition(&self, agent: &AgentName, original: &Object) -> Option<Value> {
        original.is_deleting().then_some(())?;
        let reason = self.state.lock().rules.held_for(agent, &original.origin_uid())?;
        let (cause, _) = reason.message().split_once(": ").unwrap_or_default();
        let name = format!("{}/{}", original.namespace(), original.name());
        let hint = if reason == Reason::TooMany {
            ". An AppProject with the annotation tiphys.io/deletion-limit=0, as for previews, has no limit"
        } else {
            ""
        };
        let message = format!(
            "the deletion is held, and the workload keeps running: {cause}. `tiphys deletions confirm {name}` carries it out, \
             `tiphys deletions cancel {name}` restores the Application{hint}"
        );
        Some(json!({ "type": DELETION_HELD, "message": message }))
    }

    /// Allows the deletion of this original for all its copies.
    pub(crate) fn allow(&self, uid: &SourceUid) {
        self.change(|state| state.rules.release(uid));
    }

    /// Called when the agent has deleted its copy of an original that is deleted or being deleted.
    pub(crate) fn finish(&self, agent: &AgentName, key: &ResourceKey, uid: &SourceUid) {
        self.allow(uid);
        self.acknowledged(agent, uid);
        self.release_copy(agent, key);
    }

    /// The keys of an agent's held copies.
    pub(crate) fn held_keys(&self, agent: &AgentName) -> BTreeSet<ResourceKey> {
        let held = self.state.lock().rules.held.matching(|(name, _), _| name == agent);
        held.into_iter().map(|((_, key), _)| key).collect()
    }

    /// The agents with a held copy of this original.
    pub(crate) fn agents_keeping(&self, uid: &SourceUid) -> BTreeSet<AgentName> {
        let held = self.state.lock().rules.held.matching(|_, held| held.uid == *uid);
        held.into_iter().map(|((agent, _), _)| agent).collect()
    }

    /// The originals of an agent's held copies.
    pub(super) fn held_originals(&self, agent: &AgentName) -> BTreeSet<SourceUid> {
        let held = self.state.lock().rules.held.matching(|(name, _), _| name == agent);
        held.into_iter().map(|(_, held)| held.uid).collect()
    }

    /// The held copies of an agent as it reported them, for this scope of a comparison.
    pub(crate) fn held_leaves(&self, agent: &AgentName, scope: Scope) -> Vec<Leaf> {
        self.state.lock().rules.held.leaves(agent, scope)
    }

    /// Stores the status that the agent reports. For a held copy, comparisons then count it as correct.
    pub(crate) fn set_status(&self, agent: &AgentName, key: &ResourceKey, copy: &Object) {
        let held = &mut self.state.lock().rules.held;
        if !held.is_empty() {
            let status = digest::digest(Kind::Application, Scope::Status, copy);
            held.set_status(&(agent.clone(), key.clone()), status);
        }
    }
}
