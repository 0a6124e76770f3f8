//! Carries out the deletions that have passed the limit, or that a person has confirmed.

use std::sync::Arc;

use tiphys_kube::kinds;
use tiphys_model::argocd::annotation::{self, ELSEWHERE, WITHDRAWN};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Counted;
use tiphys_model::{AgentName, Object, ResourceKey, SourceUid};
use tiphys_rules::sync::mirror::Deletion;
use tiphys_sync::reconciler::Cause as ReconcileCause;
use tiphys_sync::session::pump::Outgoing;

use super::DeletionController;
use super::observations::place;
use super::verdict::{OriginalState, cause_of_confirmed};
use crate::fleet::sessions::Agent;
use crate::sync::deletion::catalog_keys;
use crate::sync::deletion::ledger::rules::{Cause, DeletionRequest, Place};
use crate::sync::outbound::{SendAs, put};

impl DeletionController {
    /// Queues the held deletions that a person has confirmed to be carried out, regardless of the deletion limit. Those of an
    /// agent whose last session was with another principal are left to that one.
    pub(super) fn release_confirmed(&self) {
        let confirmed = self.ledger.state.lock().rules.confirmed();
        if confirmed.is_empty() {
            return;
        }
        let partly_confirmed = self.ledger.state.lock().rules.with_unconfirmed_copies();

        for (copy, held) in confirmed {
            let (agent, key) = &copy;
            let place = place(self.inventory.agents(), agent);
            if place == Place::Elsewhere {
                continue;
            }
            tracing::info!(%agent, %key, reason = %held.reason, "the deletion of a copy was confirmed");
            let original = match self.stored_original(key, &held.uid) {
                Some(original) if original.is_deleting() => OriginalState::Deleting,
                Some(_) => OriginalState::Live,
                None => OriginalState::Undetermined,
            };
            let cause = cause_of_confirmed(key.kind, original, held.reason, place);
            let is_for_all = !partly_confirmed.contains(&held.uid);
            let deletion = DeletionRequest { copy, uid: held.uid, cause, budget: None, leaf: None };
            self.ledger.with(|state| state.rules.release_confirmed(deletion, is_for_all));
        }
    }

    /// Sends a deletion to its agent, or deletes the control plane's copy of an autonomous agent's resource.
    ///
    /// An agent that has not connected since this process started is sent nothing. For a fleet map, the agent gets the
    /// permission to remove keys, and is sent the map instead of a deletion if that still exists.
    pub(super) fn carry_out(&self, deletion: DeletionRequest) {
        let DeletionRequest { copy: (agent_name, key), uid, cause, .. } = deletion;
        if cause == Cause::AtControlPlane {
            self.inventory.reconciler().mirror.lock().accept_deletion(&key, Deletion::keeping_workload(uid));
            self.inventory.reconciler().mark(key, ReconcileCause::Unwritten);
            return;
        }
        self.update_notice(&key);
        // If the agent has not connected yet, its first comparison finds the copy.
        let Some(agent) = self.inventory.agents().get(&agent_name) else { return };

        if let Cause::MapDeleted(keys) | Cause::KeysRemoved(keys) = cause {
            catalog_keys::allow_key_removal(&agent, &key, &uid, keys);
        }
        // If the fleet map exists, the decision was about an edit of it, or the map is back.
        if key.kind.info().counted == Counted::Keys
            && let Some(original) = self.inventory.original_for(&agent, &key)
        {
            put(&agent, key.kind, &original, SendAs::Update);
            return;
        }

        match cause {
            Cause::OriginalDeleting => {
                // The deletion timestamp makes the agent delete its copy. If the original is gone by now, the event
                // about that asks about the copy again.
                if let Some(original) = self.stored_original(&key, &uid) {
                    put(&agent, key.kind, &original, SendAs::Update);
                }
            }
            Cause::OriginalDeleted | Cause::MapDeleted(_) | Cause::Released | Cause::Moved => {
                self.send_delete_event(&agent, key, uid, cause);
            }
            Cause::AtControlPlane | Cause::KeysRemoved(_) => {}
        }
    }

    /// Queues the event that deletes the agent's copy, unless the agent needs a resource with this key. For a deleted
    /// AppProject that the agent's Applications still name, a new question is queued instead.
    fn send_delete_event(&self, agent: &Agent, key: ResourceKey, uid: SourceUid, cause: Cause) {
        let mut last = stand_in(&key, uid);
        // The deletion is released by now, so the next verdict closes or keeps the AppProject.
        if cause == Cause::OriginalDeleted && self.is_deleted_project_needed(agent, &key) {
            self.ledger.ask_about_seen(&agent.name, &last, key.kind);
            return;
        }
        if matches!(cause, Cause::Released | Cause::Moved) {
            let is_elsewhere = cause == Cause::Moved || self.belongs_to_other_cluster(&agent.name, &key);
            last.annotate(annotation::RELEASED, if is_elsewhere { ELSEWHERE } else { WITHDRAWN });
        }
        agent.outbox.fill(|outbox| {
            // If an original with this key belongs to the agent by now, its own event is newer. This does not stop
            // confirmed deletions, because their originals are not sent to the agent.
            if self.inventory.original_for(agent, &key).is_none() {
                outbox.remove(key, Outgoing::Object(Arc::new(last)));
            }
        });
    }

    /// Returns the original with this key, unless it has another UID.
    fn stored_original(&self, key: &ResourceKey, uid: &SourceUid) -> Option<Arc<Object>> {
        self.inventory.store(key.kind).get(key).filter(|original| original.origin_uid() == *uid)
    }

    /// Returns true if the Application with this key now belongs to another known agent, unless the registry shows that both
    /// agents have the same cluster.
    fn belongs_to_other_cluster(&self, agent: &AgentName, key: &ResourceKey) -> bool {
        let Some(original) = self.inventory.store(key.kind).get(key) else { return false };
        let Some(owner) = self.inventory.mapping().owner_of_original(&original) else { return false };
        let registry = &self.destinations.registry;
        // A mistyped destination belongs to no agent.
        if !registry.is_known(&owner) || owner == *agent {
            return false;
        }
        // A renamed agent still has the same cluster.
        let cluster = registry.cluster(&owner);
        cluster.is_none() || cluster != registry.cluster(agent)
    }
}

/// Returns an empty object with the key and the UID of an original that may be gone.
pub(super) fn stand_in(key: &ResourceKey, uid: SourceUid) -> Object {
    let mut object = Object::new(&key.name, &kinds::api_resource(key.kind));
    object.metadata.namespace = Some(key.namespace.clone());
    object.metadata.uid = Some(uid.0);
    object
}
