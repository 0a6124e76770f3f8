//! The content of `RolloutRecord`s: one for each agent with its [`Entries`], and one for each rollout with its [`State`].

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tiphys_core::model::Object;
use tiphys_sync::protocol::rollout_mark::Mark;

use crate::spec::{Revisions, Spec};
use crate::status;

/// By `NAMESPACE/NAME` of the Application at the control plane.
pub type Entries = BTreeMap<String, Entry>;

/// Decides by itself which spec a cluster gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    pub rollout: String,
    /// Counts the changes of what the cluster gets. `since` is the time of the last one.
    pub version: u64,
    pub since: Timestamp,
    pub at: At,
    /// A rollback returns to this spec.
    pub accepted: Spec,
    /// The accepted spec is the one that a cluster has said that it runs, which nobody may ever have written at the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reported: bool,
    /// The cluster has this spec in place of the accepted one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Spec>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Next>,
    /// Since when the cluster has no such Application. If that is made again, it goes on from here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum At {
    /// The trial, or else the accepted spec.
    Pinned,
    /// The original.
    Scout,
    /// The original without automated sync: a scout after a rollback.
    Preview,
    /// The original, for good.
    Released,
}

/// An Application's part of the last captured change. It reaches the cluster only as a trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Next {
    /// See [`Change::id`].
    pub change: String,
    pub spec: Spec,
    #[serde(default)]
    pub is_given: bool,
    /// The cluster has had a rejected change, whose sync may still run.
    #[serde(default)]
    pub supersedes: bool,
    /// Start of a failed sync that does not count, because somebody has asked for another try.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overruled: Option<String>,
}

impl Next {
    pub(crate) fn new(change: &Change, spec: Spec) -> Self {
        Self { change: change.id.clone(), spec, is_given: false, supersedes: false, overruled: None }
    }
}

impl Entry {
    pub(crate) fn new(rollout: &str, accepted: Spec, now: Timestamp) -> Self {
        Self {
            rollout: rollout.to_owned(),
            version: 1,
            since: now,
            at: At::Pinned,
            accepted,
            is_reported: false,
            trial: None,
            next: None,
            gone: None,
        }
    }

    pub fn mark(&self) -> Mark {
        let Self { rollout, version, since, .. } = self;
        Mark { rollout: rollout.clone(), version: *version, since: *since, is_released: !self.is_held() }
    }

    pub fn is_held(&self) -> bool {
        self.at != At::Released
    }

    /// The spec that the cluster has unless it is a scout.
    pub fn pinned(&self) -> &Spec {
        self.trial.as_ref().unwrap_or(&self.accepted)
    }

    /// The spec that the cluster gets. `None`: the original as it is.
    pub fn spec(&self, original: impl FnOnce() -> Spec) -> Option<Spec> {
        match self.at {
            At::Pinned => Some(self.pinned().clone()),
            At::Preview => Some(original().without_automated_sync()),
            At::Scout | At::Released => None,
        }
    }

    pub(crate) fn next_of(&self, change: &Change) -> Option<&Next> {
        self.next.as_ref().filter(|next| next.change == change.id)
    }

    /// Makes its part of this change the accepted spec.
    pub(crate) fn accept(&mut self, change: &Change) {
        if let Some(next) = self.next.take_if(|next| next.change == change.id) {
            (self.accepted, self.is_reported, self.trial) = (next.spec, false, None);
        }
    }

    /// Takes the trial back. Returns false if it had none.
    pub(crate) fn withdraw(&mut self) -> bool {
        self.next.iter_mut().for_each(|next| next.is_given = false);
        self.trial.take().is_some()
    }

    /// Returns the entry after an edit, with a new version if the cluster has to hear of it.
    pub(crate) fn edited(&self, now: Timestamp, edit: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        edit(&mut next);
        let has_other_spec = next.at == At::Pinned && next.pinned() != self.pinned();
        if has_other_spec || next.at != self.at || next.rollout != self.rollout {
            (next.version, next.since) = (self.version.saturating_add(1), now);
        }
        next
    }

    /// The entry for a copy whose mark is newer than `known`, because the record was lost or restored: the cluster keeps what it
    /// runs. `None` if `known` is not behind.
    pub fn recovered(known: Option<&Self>, copy: &Object, now: Timestamp) -> Option<Self> {
        let mark = Mark::of(copy).filter(|mark| mark.refuses(known.map(Self::mark).as_ref()))?;
        let written = Spec::of(&copy.data["spec"]);
        let runs = match written.floats() {
            true => status::deployed(copy, &written).unwrap_or_else(|| written.without_automated_sync()),
            false => written,
        };
        let mut entry = Self::new(&mark.rollout, runs.clone(), now);
        (entry.version, entry.is_reported) = (mark.version.saturating_add(1), true);
        match known.filter(|known| known.is_held() && known.rollout == mark.rollout) {
            _ if mark.is_released => entry.at = At::Released,
            Some(known) if known.accepted == runs => {
                entry.is_reported = known.is_reported;
                entry.next = known.next.clone().map(|next| Next { is_given: false, ..next });
            }
            // It takes part in the change, and can be rolled back.
            Some(known @ Self { next: Some(next), .. }) if next.spec == runs => {
                (entry.accepted, entry.trial) = (known.accepted.clone(), Some(runs));
                entry.is_reported = known.is_reported;
                entry.next = Some(Next { is_given: true, ..next.clone() });
            }
            Some(_) | None => {}
        }
        Some(entry)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    pub mode: Mode,
    /// The accepted ones, at which new Applications begin.
    pub revisions: Revisions,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<Change>,
    /// `tiphys rollout propose` waits for the capture.
    pub is_proposed: bool,
    /// `tiphys rollout release --unselected` waits for the entries.
    pub releases_unselected: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The rollout has not been ready yet.
    #[default]
    Unstarted,
    Holding,
    Released,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    /// For people. A restored record repeats it.
    pub number: u64,
    /// Random.
    pub id: String,
    pub summary: String,
    pub revisions: Revisions,
    pub is_retry: bool,
    pub phase: Phase,
    /// Start of the phase.
    pub since: Timestamp,
    /// Why it was rejected.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// One for each wave that was opened. Only the last one can be undecided.
    #[serde(default)]
    pub proposals: Vec<Proposal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The entries are getting their [`Next`].
    Capturing,
    Open,
    Accepted,
    Rejected,
    RolledBack,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// Random, so that a late vote cannot count for another one.
    pub id: String,
    pub wave: String,
    pub since: Timestamp,
    /// The user who has voted for each approver.
    #[serde(default)]
    pub approvals: BTreeMap<String, String>,
    #[serde(default)]
    pub is_passed: bool,
    /// The user who has passed it without the votes, which then do not count any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden_by: Option<String>,
    /// The deadline runs only while the wave has clusters to ask: since this time, and for `asked_for` before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_since: Option<Timestamp>,
    #[serde(default)]
    pub asked_for: SignedDuration,
}

impl Change {
    pub fn is_in_progress(&self) -> bool {
        matches!(self.phase, Phase::Capturing | Phase::Open)
    }

    pub fn is_rejected(&self) -> bool {
        matches!(self.phase, Phase::Rejected | Phase::RolledBack)
    }

    /// The undecided one, also after the rejection.
    pub fn proposal(&self) -> Option<&Proposal> {
        self.proposals.last().filter(|proposal| !proposal.is_passed)
    }

    pub(crate) fn proposal_mut(&mut self) -> Option<&mut Proposal> {
        self.proposals.last_mut().filter(|proposal| !proposal.is_passed)
    }

    pub(crate) fn proposal_of(&self, wave: &str) -> Option<&Proposal> {
        self.proposals.iter().find(|proposal| proposal.wave == wave)
    }

    pub(crate) fn reject(&mut self, reason: String, rolls_back: bool, now: Timestamp) {
        let phase = if rolls_back { Phase::RolledBack } else { Phase::Rejected };
        (self.phase, self.reason, self.since) = (phase, reason, now);
    }
}
