//! The content of `RolloutRecord`s: one for each agent with its [`Entries`], and one for each rollout with its [`State`].

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tiphys_core::model::Object;
use tiphys_core::model::argocd::Application;
use tiphys_sync::protocol::rollout_mark::Mark;

use crate::spec::{Revisions, Spec};
use crate::status;

/// The entries of one agent, by `NAMESPACE/NAME` of the Application at the control plane.
pub type Entries = BTreeMap<String, Entry>;

/// The record of one Application that a rollout holds, which means that this record, and not the original, decides which spec
/// the cluster gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Name of the rollout that holds the Application.
    pub rollout: String,
    /// Increases each time that the cluster gets another pinned spec, or `at` or `rollout` changes. The agent refuses a spec with
    /// a lower version than its copy has.
    pub version: u64,
    /// When `version` last increased.
    pub since: Timestamp,
    pub at: At,
    /// The spec of the last accepted change or, before any, the one with which the rollout took the Application over. A rollback
    /// returns to it.
    pub accepted: Spec,
    /// True if the accepted spec comes from the cluster's own report, so that nobody may ever have written it at the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reported: bool,
    /// The spec of an unaccepted change, which the cluster has in place of the accepted one. It is `None` if the cluster has not
    /// been given such a change, or was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Spec>,
    /// The spec that the last captured change has for this Application, or `None` if it has none or that was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Next>,
    /// Since when the Application has been missing at the control plane, or `None` while it exists. The entry is kept for a day,
    /// and an Application that is created again in that time goes on with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Timestamp>,
}

/// Says which spec a cluster gets for an Application: the one that the rollout has pinned, or the original. It gets the original
/// if it looks for new commits on the rollout's behalf, or if the rollout has released the Application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum At {
    /// The cluster gets the entry's trial, or else its accepted spec.
    Pinned,
    /// The cluster gets the original spec and follows its branches, so that the rollout notices new commits.
    Scout,
    /// The cluster gets the original spec without automated sync. That is how a scout looks for commits after a rollback.
    Preview,
    /// The rollout no longer holds the Application, and the cluster gets the original spec.
    Released,
}

/// The spec that the last captured change has for one Application. Storing it deploys nothing: the cluster gets it as a trial
/// when its wave's turn comes, or when the change is accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Next {
    /// The [`Change::id`] of the change that this is a part of.
    pub change: String,
    pub spec: Spec,
    /// True once the cluster has been given this spec as its trial.
    #[serde(default)]
    pub is_given: bool,
    /// True if the cluster has had a rejected change before, whose sync may still be running.
    #[serde(default)]
    pub supersedes: bool,
    /// The start time of a failed sync that does not count as a no, because a user has asked for another try.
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

    /// Returns the annotation that the Application's copy gets, by which its agent refuses older versions of this entry.
    pub fn mark(&self) -> Mark {
        let Self { rollout, version, since, .. } = self;
        Mark { rollout: rollout.clone(), version: *version, since: *since, is_released: !self.is_held() }
    }

    /// Returns true while the rollout controls the Application's spec, and false once it has released the Application.
    pub fn is_held(&self) -> bool {
        self.at != At::Released
    }

    /// Returns the spec that the cluster gets while the entry is `At::Pinned`: the trial, or else the accepted one. The result
    /// does not depend on `at`.
    pub fn pinned(&self) -> &Spec {
        self.trial.as_ref().unwrap_or(&self.accepted)
    }

    /// Returns the spec that the cluster gets, or `None` if it gets the original unchanged.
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

    /// Makes the spec that this change has for the Application the accepted one, and ends the trial. Does nothing if the entry
    /// has no spec of this change.
    pub(crate) fn accept(&mut self, change: &Change) {
        if let Some(next) = self.next.take_if(|next| next.change == change.id) {
            self.accepted = next.spec;
            self.is_reported = false;
            self.trial = None;
        }
    }

    /// Takes the trial spec away from the cluster. Returns false if it had none.
    pub(crate) fn withdraw(&mut self) -> bool {
        if let Some(next) = &mut self.next {
            next.is_given = false;
        }
        self.trial.take().is_some()
    }

    /// Returns a copy of the entry after `edit`. Its version increases only if the pinned spec that the cluster gets, `at` or the
    /// rollout has changed.
    pub(crate) fn edited(&self, now: Timestamp, edit: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        edit(&mut next);
        let has_other_spec = next.at == At::Pinned && next.pinned() != self.pinned();
        if has_other_spec || next.at != self.at || next.rollout != self.rollout {
            next.version = self.version.saturating_add(1);
            next.since = now;
        }
        next
    }

    /// Builds a new entry from a cluster's copy whose rollout annotation (its mark) is newer than the `known` entry, as after
    /// the record was lost or restored from a backup. With that entry, the cluster keeps the spec that it runs.
    ///
    /// Returns `None` if the copy has no mark, or its agent would accept `known`.
    pub fn recovered(known: Option<&Self>, copy: &Object, now: Timestamp) -> Option<Self> {
        let mark = Mark::of(copy)?;
        if !mark.refuses(known.map(Self::mark).as_ref()) {
            return None;
        }
        let running = running_spec(copy);
        let mut entry = Self::new(&mark.rollout, running.clone(), now);
        entry.version = mark.version.saturating_add(1);
        entry.is_reported = true;

        if mark.is_released {
            entry.at = At::Released;
        } else if let Some(known) = known.filter(|known| known.is_held() && known.rollout == mark.rollout) {
            if known.accepted == running {
                // The cluster has not been given the current change.
                entry.is_reported = known.is_reported;
                entry.next = known.next.clone().map(|next| Next { is_given: false, ..next });
            } else if let Some(next) = known.next.as_ref().filter(|next| next.spec == running) {
                // The cluster runs the current change as a trial, and can be rolled back.
                entry.is_reported = known.is_reported;
                entry.accepted = known.accepted.clone();
                entry.trial = Some(running);
                entry.next = Some(Next { is_given: true, ..next.clone() });
            }
        }
        Some(entry)
    }
}

/// Returns a spec with which the cluster of this copy stays as it is. Branches are pinned to the deployed revisions. If those are
/// unknown, automated sync is turned off instead.
fn running_spec(copy: &Object) -> Spec {
    let written = Spec::of(Application::of(copy).spec().json());
    if !written.floats() {
        return written;
    }
    status::deployed(copy, &written).unwrap_or_else(|| written.without_automated_sync())
}

/// The stored state of one rollout as a whole: whether it controls its Applications, the accepted revisions, its newest change,
/// and the commands of users that the planner has yet to carry out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    pub mode: Mode,
    /// The accepted revision of each branch. New Applications begin at these.
    pub revisions: Revisions,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<Change>,
    /// True from a user's request to try a rejected change again (`tiphys rollout propose`) until the change is captured.
    pub is_proposed: bool,
    /// True from `tiphys rollout release --unselected` until the entries of those Applications are released.
    pub releases_unselected: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The rollout does not control its Applications yet: it has never been ready, or was proposed again after a release.
    #[default]
    Unstarted,
    /// The rollout controls the specs that the clusters of its Applications get.
    Holding,
    /// A user has released the rollout, so its Applications follow their originals.
    Released,
}

/// New revisions or edited specs, which a rollout gives to one wave after the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    /// Counts the changes, for users. After a restore of the record, a number can repeat.
    pub number: u64,
    /// A random ID, which never repeats.
    pub id: String,
    pub summary: String,
    /// The exact revision that this change deploys for each branch.
    pub revisions: Revisions,
    /// The commits, digests and versions that the changed Applications name themselves, instead of following a branch. They
    /// are only shown to approvers, and a very long list is cut off.
    #[serde(default, skip_serializing_if = "Revisions::is_empty")]
    pub exact_revisions: Revisions,
    /// True if a user has asked for this change as another try. Syncs that had failed before then do not count as a no.
    pub is_retry: bool,
    pub phase: Phase,
    /// When the present phase began.
    pub since: Timestamp,
    /// Why the change was rejected. It is empty otherwise.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// One proposal for each wave that was opened. Only the last one can be undecided.
    #[serde(default)]
    pub proposals: Vec<Proposal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The change is being written into the entries, as the [`Next`] of each.
    Capturing,
    /// The waves get the change one after the other, and vote on it.
    Open,
    Accepted,
    /// The change goes no further, and the clusters that have it keep it.
    Rejected,
    /// The change was rejected, and the clusters that have it return to their accepted specs.
    RolledBack,
}

/// The record of one wave's voting on a change: when it began, who has approved, and whether the wave has passed. The votes of
/// the clusters are not stored, but computed from their statuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// A random ID, so that a late vote cannot count for another proposal.
    pub id: String,
    pub wave: String,
    pub since: Timestamp,
    /// The approvals so far: for each of the wave's `approvers` that has a yes, the user who gave it.
    #[serde(default)]
    pub approvals: BTreeMap<String, String>,
    /// True once the wave has accepted the change, by its votes or by a user's override.
    #[serde(default)]
    pub is_passed: bool,
    /// The user who has passed the wave by hand. The votes of its clusters no longer count then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden_by: Option<String>,
    /// Since when the wave has had clusters to ask, or `None` while it has none. Its deadline runs only during that time. This
    /// is not kept up to date if the rollout has no deadline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_since: Option<Timestamp>,
    /// The time that had counted towards the deadline before `asked_since`.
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

    /// Returns the proposal of the wave that has not passed: the open one, or the one in which the change was rejected. Returns
    /// `None` if no wave was opened yet, or the last opened one has passed.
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
        self.phase = if rolls_back { Phase::RolledBack } else { Phase::Rejected };
        self.reason = reason;
        self.since = now;
    }
}
