//! The confirmations with which people release held deletions (`tiphys deletions confirm`).
//!
//! A confirmation is valid for the reason that people saw in the list, and only until its deletion is carried out. So
//! it cannot release a later deletion of the same resource.

use std::collections::BTreeSet;

use tiphys_admin::held_deletion::{Confirmation, Confirmed, HeldDeletion, Reason, possible};
use tiphys_model::{AgentName, Kind, SourceUid};

use super::record::Ruling;
use super::{CopyId, DeletionRequest, DeletionRules, HeldCopy};

impl DeletionRules {
    /// Replaces the confirmations in memory with those in the ConfigMap. `listed` is the list that people have seen.
    pub(crate) fn set_confirmed(&mut self, stored: &Confirmed, listed: &[HeldDeletion]) {
        self.used_confirmations.retain(|confirmation| stored.contains_key(confirmation));
        let listed_reasons = possible(listed);
        let former = std::mem::take(&mut self.confirmed);

        for (confirmation, stored_reasons) in stored {
            if self.used_confirmations.contains(confirmation) {
                continue;
            }
            let mut reasons = stored_reasons.clone();
            if reasons.is_empty() {
                // A confirmation without reasons means those in the list. The next write stores them with it.
                self.held.is_changed = true;
                let implied = listed_reasons.get(confirmation).or_else(|| former.get(confirmation));
                reasons = implied.cloned().unwrap_or_default();
            }
            if reasons.is_empty() {
                // The confirmation matches no listed deletion, so it is discarded.
                self.used_confirmations.insert(confirmation.clone());
            } else {
                self.confirmed.insert(confirmation.clone(), reasons);
            }
        }
    }

    /// Returns the confirmations to write back to the ConfigMap: without the used ones, and each with its reasons.
    pub(crate) fn update_confirmed(&self, mut stored: Confirmed) -> Confirmed {
        stored.retain(|confirmation, _| !self.used_confirmations.contains(confirmation));
        for (confirmation, reasons) in &mut stored {
            if let Some(known) = self.confirmed.get(confirmation) {
                reasons.extend(known);
            }
        }
        stored
    }

    /// Returns true if a listed deletion still waits for a person: it is neither confirmed nor released in the record.
    pub(crate) fn is_open(&self, held: &HeldDeletion) -> bool {
        !self.is_confirmed(&held.agent, &held.uid, held.reason)
            && (!held.reason.is_decision() || self.is_held(&held.uid))
    }

    /// Returns true if a person has confirmed the deletion of this agent's copy while it was held for `reason`.
    pub(crate) fn is_confirmed(&self, agent: &AgentName, uid: &SourceUid, reason: Reason) -> bool {
        Confirmation::of_copy(uid, agent)
            .iter()
            .filter_map(|confirmation| self.confirmed.get(confirmation))
            .any(|reasons| reasons.contains(&reason))
    }

    /// Returns true if the agent may be told of the original's deletion: that is released, or confirmed for this agent.
    pub(crate) fn is_released_for(&self, agent: &AgentName, uid: &SourceUid) -> bool {
        match self.state(uid) {
            Some(Ruling::Released) => true,
            Some(Ruling::Held(reason)) => self.is_confirmed(agent, uid, reason),
            Some(Ruling::Counted) | None => false,
        }
    }

    /// Returns the originals that have a held copy without a confirmation.
    ///
    /// Applications are left out: each has one workload, so one confirmation counts for all its copies.
    pub(crate) fn with_unconfirmed_copies(&self) -> BTreeSet<SourceUid> {
        let is_unconfirmed = |(agent, key): &CopyId, held: &HeldCopy| {
            key.kind != Kind::Application && !self.is_confirmed(agent, &held.uid, held.reason)
        };
        self.held.matching(is_unconfirmed).into_iter().map(|(_, held)| held.uid).collect()
    }

    /// Returns the held copies whose deletion a person has confirmed.
    pub(crate) fn confirmed(&self) -> Vec<(CopyId, HeldCopy)> {
        self.held.matching(|(agent, _), held| self.is_confirmed(agent, &held.uid, held.reason))
    }

    /// Takes the copies off the list that were there because an agent was refused. Call it when the agent is accepted.
    ///
    /// `are_own` tells that the `copies` on its cluster were made for this agent. The refusal was then due to a mistake
    /// that is corrected, so confirmations from that time are discarded.
    pub(crate) fn end_refusals(
        &mut self,
        agent: &AgentName,
        copies: &[SourceUid],
        are_own: bool,
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        self.held.remove_refusals(agent, copies, is_connected);
        if !are_own {
            return;
        }
        for uid in copies {
            if self.is_confirmed(agent, uid, Reason::OtherAgent)
                || self.is_confirmed(agent, uid, Reason::OtherMode)
            {
                self.discard_confirmation(agent, uid);
            }
        }
    }

    /// Marks the confirmations of this copy as used, so that they do not apply to a later deletion.
    pub(crate) fn discard_confirmation(&mut self, agent: &AgentName, uid: &SourceUid) {
        for confirmation in Confirmation::of_copy(uid, agent) {
            if self.confirmed.remove(&confirmation).is_some() {
                self.used_confirmations.insert(confirmation);
                self.held.is_changed = true;
            }
        }
    }

    /// Releases the confirmed deletion of a held copy, without counting it towards a limit.
    ///
    /// With `is_for_all`, the hold on the original ends too, so that clusters which are switched off follow later.
    pub(crate) fn release_confirmed(&mut self, deletion: DeletionRequest, is_for_all: bool) {
        self.held.remove(&deletion.copy);
        if is_for_all {
            self.release_edits(deletion.key());
            if deletion.cause.ends_original() {
                self.release(&deletion.uid);
            } else {
                self.forget_verdict(&deletion.uid);
            }
        }
        self.released.push(deletion);
    }
}
