//! The questions, decisions and held copies of [deletions](super::controller), as the other parts see them.
//!
//! [`rules`] decides. The parts that notice a missing original queue a question here, and wake the task that answers it.

pub(crate) mod cluster_names;
pub(crate) mod crds;
pub(crate) mod rules;

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tiphys_admin::held_deletion::Reason;
use tiphys_core::process::clock;
use tiphys_kube::informer::Change;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Object, ResourceKey, SourceUid};
use tiphys_rules::sync::quiet::StatusForm;
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_rules::sync::resync::tree::Leaf;
use tokio::sync::Notify;

use self::cluster_names::KnownNames;
use self::crds::Crds;
use self::rules::{Cause, CopyId, DeletionRequest, Question};
use crate::fleet::sessions::Agent;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::mapping::{Mapping, project_of_repository};
use crate::sync::spec::projection::differs;

/// The state of all deletions, shared between the worker and the parts that ask it about copies.
#[derive(Debug)]
pub(crate) struct DeletionLedger {
    pub(super) state: Mutex<LedgerState>,
    /// Wakes the worker when it has something to do.
    pub(super) changed: Notify,
}

#[derive(Debug, Default)]
pub(super) struct LedgerState {
    pub(super) rules: rules::DeletionRules,
    /// The originals that older agents were sent without finalizers, so that deleting the copy keeps the workload.
    pub(super) stripped: BTreeSet<(AgentName, SourceUid)>,
    /// The copies of Applications whose destination led to the agent until users changed it. After a restart, only the
    /// copy itself can show this.
    moved: BTreeSet<CopyId>,
    /// The agents with held deletions that another principal may have ended. The worker looks those up in the record.
    pub(super) returned: BTreeSet<AgentName>,
    /// The failover term that this control plane had stored when the record was loaded, or `None` without a second site.
    pub(super) term: Option<String>,
    pub(super) crds: Crds,
    pub(super) cluster_names: KnownNames,
}

impl LedgerState {
    /// Returns true if the record in the API server lacks originals, decisions or cluster names.
    pub(super) fn has_unwritten(&self) -> bool {
        self.rules.has_unwritten() || self.cluster_names.has_unwritten()
    }
}

impl DeletionLedger {
    pub(crate) fn new(limit: Option<usize>) -> Self {
        let state = LedgerState { rules: rules::DeletionRules::new(limit), ..LedgerState::default() };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    /// Runs `act` on the locked state, without waking the worker.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut LedgerState) -> T) -> T {
        act(&mut self.state.lock())
    }

    /// Runs `act` on the locked state, and wakes the worker if it then has something to do.
    fn change<T>(&self, act: impl FnOnce(&mut LedgerState) -> T) -> T {
        let mut state = self.state.lock();
        let outcome = act(&mut state);
        if state.rules.has_work() || state.cluster_names.has_unwritten() {
            self.changed.notify_one();
        }
        outcome
    }

    /// Records the change of an original, and asks again about the held copies that it may affect. `is_listing` tells
    /// that the informer has found the change in a list, and not in its watch.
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

    /// Returns true if this control plane has or had the original with this UID, according to the record of deletions. It makes
    /// no request, and does not tell whether the original still exists.
    pub(crate) fn knows(&self, uid: &SourceUid) -> bool {
        self.state.lock().rules.knows(uid)
    }

    /// Returns true if this control plane has or had an original with one of these UIDs.
    pub(crate) fn knows_any(&self, uids: &[SourceUid]) -> bool {
        let state = self.state.lock();
        uids.iter().any(|uid| state.rules.knows(uid))
    }

    /// Returns true if a person has confirmed the deletion of one of these copies of the agent, while it was held for `reason`.
    pub(crate) fn is_any_confirmed(&self, agent: &AgentName, uids: &[SourceUid], reason: Reason) -> bool {
        let state = self.state.lock();
        uids.iter().any(|uid| state.rules.is_confirmed(agent, uid, reason))
    }

    /// Puts a copy that caused the refusal of its agent on the list of held deletions, so that a person can confirm its deletion.
    pub(crate) fn list(&self, agent: &AgentName, key: ResourceKey, uid: SourceUid, reason: Reason) {
        self.change(|state| state.rules.held.add((agent.clone(), key), uid, None, reason, clock::now()));
    }

    /// Takes the copies off the list of held deletions that were there because of a refusal. Call it when the agent is
    /// accepted. The entries of other refused agents go too, unless those are connected.
    pub(crate) fn accepted(
        &self,
        agent: &AgentName,
        claims: &ClusterClaims,
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        let are_own = claims.copies_of.contains(agent.as_str());
        self.change(|state| state.rules.end_refusals(agent, &claims.copies, are_own, is_connected));
    }

    /// Call it when an agent has acknowledged something. That may settle the deferred questions, which are queued again. It also
    /// shows that this principal is the one that knows the agent's holds.
    pub(crate) fn heard_from(&self, agent: &AgentName) {
        self.change(|state| {
            state.rules.reconsider();
            state.rules.held.correct_list_for(agent);
        });
    }

    /// Forgets which originals an agent was sent without finalizers, and the holds that its resync can find again. Another principal
    /// may have sent it other states since, or it may have another mode. Call it in the agent's first session with this process, and
    /// in its first since it was at another principal.
    pub(crate) fn forget_agent(&self, agent: &Agent) {
        self.change(|state| {
            state.stripped.retain(|(name, _)| *name != agent.name);
            state.rules.held.forget_undecided(&agent.name, agent.mode);
            if state.rules.held.of_agent(&agent.name).next().is_some() {
                state.returned.insert(agent.name.clone());
            }
        });
    }

    /// Discards the state about a deletion that the agent has carried out, including its confirmation.
    pub(crate) fn acknowledged(&self, agent: &AgentName, uid: &SourceUid) {
        self.change(|state| {
            state.stripped.retain(|(_, stripped)| stripped != uid);
            state.rules.discard_confirmation(agent, uid);
        });
    }

    /// Remembers the names in an agent's changed cluster Secret, and asks again about the copies that it holds, which may
    /// belong to it now.
    pub(crate) fn cluster_changed(&self, agent: &AgentName, names: &ClusterNames) {
        self.change(|state| state.cluster_names.add(agent, names));
        self.ask_about_excluded(agent);
    }

    /// Returns the names in each Secret that the agent's cluster has had, unless another cluster has them now. The result
    /// includes its present Secret.
    pub(crate) fn known_names(&self, agent: &AgentName, present: &Mapping) -> Vec<ClusterNames> {
        let mappings = self.state.lock().cluster_names.mappings(agent, present);
        mappings.iter().map(|mapping| mapping.clusters.names(agent)).collect()
    }

    /// Returns the agents whose clusters have had this name or URL.
    pub(crate) fn agents_called(&self, text: &str) -> BTreeSet<AgentName> {
        self.state.lock().cluster_names.agents_called(text)
    }

    /// Asks again about those of an agent's held copies whose reason can end without an event about their original.
    ///
    /// The informers report nothing about originals that the label selector excludes. A destination may lead to a
    /// cluster that has become known, and then the projects and repositories that were held for it are affected too.
    pub(crate) fn ask_about_excluded(&self, agent: &AgentName) {
        self.change(|state| {
            let mut excluded = Vec::new();
            for (copy, held) in state.rules.held.of_agent(agent) {
                if matches!(held.reason, Reason::NotSelected | Reason::NotServed | Reason::InUse) {
                    excluded.push((copy.clone(), held.clone()));
                }
            }
            state.rules.ask_about(excluded);
        });
    }

    /// Queues the question whether the agent has to delete its copy of an original whose change this process has watched.
    pub(crate) fn ask_about_seen(&self, agent: &AgentName, original: &Object, kind: Kind) {
        let project = if kind == Kind::Repository { project_of_repository(original) } else { None };
        let question = Question { uid: original.origin_uid(), leaf: None, is_seen: true, project };
        self.change(|state| state.rules.ask((agent.clone(), original.key(kind)), question));
    }

    /// Queues the question whether the agent has to delete a copy for which a comparison has found no original. `leaf`
    /// is the copy as the agent reported it.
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

    /// Stops holding or deleting a copy. Call it when the agent has the original again, or no longer has the copy.
    pub(crate) fn release_copy(&self, agent: &AgentName, key: &ResourceKey) {
        let copy = (agent.clone(), key.clone());
        self.change(|state| {
            state.moved.remove(&copy);
            state.rules.release_copy(&copy);
        });
    }

    /// Records that users have changed an Application's destination, from the agent `before` to the agent `after`.
    pub(crate) fn application_moved(
        &self,
        key: &ResourceKey,
        before: Option<&AgentName>,
        after: Option<&AgentName>,
    ) {
        let copy = |agent: &AgentName| (agent.clone(), key.clone());
        self.with(|state| {
            if let Some(agent) = before {
                state.moved.insert(copy(agent));
            }
            if let Some(agent) = after {
                state.moved.remove(&copy(agent));
            }
        });
    }

    /// Returns true if this process has seen users change the Application's destination away from this agent.
    pub(crate) fn has_moved(&self, agent: &AgentName, key: &ResourceKey) -> bool {
        self.state.lock().moved.contains(&(agent.clone(), key.clone()))
    }

    /// Returns the agents for which [`Self::has_moved`] is true.
    pub(crate) fn agents_left_by(&self, key: &ResourceKey) -> Vec<AgentName> {
        let state = self.state.lock();
        state.moved.iter().filter(|(_, moved)| moved == key).map(|(agent, _)| agent.clone()).collect()
    }

    /// Returns true if a principal has requested the deletion of this original's copy, whatever was decided about that.
    pub(crate) fn is_requested(&self, uid: &SourceUid) -> bool {
        self.state.lock().rules.is_requested(uid)
    }

    /// Requests the deletion of the control plane's copy of an original that an autonomous agent has deleted. The deletion limit
    /// does not apply, and a missing CRD does not hold it. The worker records the deletion first, and then has it carried out.
    pub(crate) fn remove_shown(&self, agent: &AgentName, key: ResourceKey, uid: SourceUid) {
        let deletion = DeletionRequest {
            copy: (agent.clone(), key),
            uid,
            cause: Cause::AtControlPlane,
            budget: None,
            leaf: None,
        };
        self.request(deletion);
    }

    /// Requests a deletion, and wakes the worker. That later carries it out, or holds it for a person's confirmation, as when it
    /// exceeds its limit. An earlier hold on the same original applies at once.
    pub(crate) fn request(&self, deletion: DeletionRequest) {
        self.change(|state| state.rules.request(deletion, clock::now()));
    }

    /// Returns true if the agent may be told of the original's deletion: that has passed the limit, or a person has confirmed it
    /// for this agent. It is false while the deletion is held, and also while it is undecided.
    pub(crate) fn is_allowed(&self, agent: &AgentName, uid: &SourceUid) -> bool {
        self.state.lock().rules.is_released_for(agent, uid)
    }

    /// Returns the message for an original whose deletion is held for this agent.
    pub(crate) fn held_message(&self, agent: &AgentName, original: &Object) -> Option<String> {
        if !original.is_deleting() {
            return None;
        }
        let reason = self.state.lock().rules.held_for(agent, &original.origin_uid())?;
        let cause = reason.cause();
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
        Some(message)
    }

    /// Releases the deletion of an original for all its other copies, and forgets the hold and the confirmation of this one.
    /// Call it when the agent has deleted its copy.
    pub(crate) fn finish(&self, agent: &AgentName, key: &ResourceKey, uid: &SourceUid) {
        self.change(|state| state.rules.release(uid));
        self.acknowledged(agent, uid);
        self.release_copy(agent, key);
    }

    /// Returns the keys of an agent's held copies.
    pub(crate) fn held_keys(&self, agent: &AgentName) -> BTreeSet<ResourceKey> {
        let state = self.state.lock();
        state.rules.held.of_agent(agent).map(|((_, key), _)| key.clone()).collect()
    }

    /// Returns the agents that have a held copy of this original.
    pub(crate) fn agents_keeping(&self, uid: &SourceUid) -> BTreeSet<AgentName> {
        let held = self.state.lock().rules.held.matching(|_, held| held.uid == *uid);
        held.into_iter().map(|((agent, _), _)| agent).collect()
    }

    /// Returns the UIDs of the originals of an agent's held copies.
    pub(crate) fn held_originals(&self, agent: &AgentName) -> BTreeSet<SourceUid> {
        let state = self.state.lock();
        state.rules.held.of_agent(agent).map(|(_, held)| held.uid.clone()).collect()
    }

    /// Returns the held copies of an agent as it reported them, for this scope of a comparison.
    pub(crate) fn held_leaves(&self, agent: &AgentName, scope: Scope) -> Vec<Leaf> {
        self.state.lock().rules.held.leaves(agent, scope)
    }

    /// Remembers the status that the agent reports for a held copy, so that comparisons count it as correct.
    pub(crate) fn set_status(&self, agent: &AgentName, key: &ResourceKey, form: StatusForm, copy: &Object) {
        let held = &mut self.state.lock().rules.held;
        if !held.is_empty() {
            let status = digest::digest_in(form, Kind::Application, Scope::Status, copy);
            held.set_status(&(agent.clone(), key.clone()), status);
        }
    }
}
