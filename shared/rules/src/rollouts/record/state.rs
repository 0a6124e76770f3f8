//! The record of one rollout, with its changes and their votes.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_model::event::random_uuid;

use super::MAX_UNDONE;
use crate::pinning::{Revisions, is_named};

/// The number of earlier changes in a rollout's history.
const MAX_HISTORY: usize = 20;
/// The most entries of [`Change::exact_revisions`] that the history keeps for one change.
const MAX_PAST_REVISIONS: usize = 10;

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
    /// A user's request for a hotfix, until a change fulfils it or it expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hotfix: Option<Hotfix>,
    /// Why no further latecomer gets the accepted change. The next accepted change or `tiphys rollout propose` ends that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub halt: Option<String>,
    /// Why a rollout that pins Applications can begin and go on with no change. All replicas tell those Applications so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The last revisions that have not become changes, because their manifests were the same. The oldest is first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unchanged: Vec<Unchanged>,
    /// The changes before the newest one, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<Change>,
}

/// Says who has decided something, when and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Decision {
    pub user: String,
    pub time: Timestamp,
    /// The user's own words, which may be empty.
    #[serde(default)]
    pub reason: String,
}

/// A request to give one change to all clusters at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hotfix {
    pub of: Subject,
    pub decision: Decision,
}

/// The way in which a user names a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// The change with this number.
    Change(u64),
    /// The change that deploys this commit, digest or version. It may not have begun yet.
    Revision(String),
}

/// A revision whose manifests are those of an earlier change, and which therefore shares that change's fate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unchanged {
    pub revision: String,
    /// The number of that change, or 0 for the specs with which the rollout has begun.
    pub change: u64,
}

/// The accepted change at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    /// The number of the change, or 0 for the specs from before the first accepted change in the history.
    pub number: u64,
    /// The accepted revision of each branch.
    pub revisions: Revisions,
}

impl State {
    /// Returns the changes of the history and the newest one, the oldest first.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = &Change> {
        self.history.iter().chain(&self.change)
    }

    pub(crate) fn changes_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut Change> {
        self.history.iter_mut().chain(&mut self.change)
    }

    /// Returns the newest change that is accepted, and not undone.
    pub fn accepted(&self) -> Option<&Change> {
        self.changes().rfind(|change| change.phase == Phase::Accepted)
    }

    pub(crate) fn accepted_number(&self) -> u64 {
        self.accepted().map_or(0, |change| change.number)
    }

    /// Returns the numbers of the earlier changes to which a user can go back, the newest first.
    pub fn earlier_accepted(&self) -> Vec<u64> {
        let accepted = self.changes().rev().filter(|change| change.phase == Phase::Accepted);
        accepted.map_while(|change| Some(change.replaces.as_ref()?.number)).collect()
    }

    /// Returns the changes that a user has undone since the last acceptance, the newest first.
    pub(crate) fn undone(&self) -> impl Iterator<Item = &Change> {
        let since_acceptance = self.changes().rev().take_while(|change| change.phase != Phase::Accepted);
        since_acceptance.filter(|change| change.replaces.is_some())
    }

    /// Makes `change` the newest one. The one before it goes into the history, unless it was never completely captured.
    pub(crate) fn begin(&mut self, change: Change) {
        self.is_proposed = false;
        let Some(mut ended) = self.change.replace(change).filter(|it| it.phase != Phase::Capturing) else {
            return;
        };
        ended.exact_revisions = ended.exact_revisions.into_iter().take(MAX_PAST_REVISIONS).collect();
        ended.seen = Revisions::new();
        self.history.push(ended);
        if self.history.len() > MAX_HISTORY {
            // A long row of rejections must not push out the changes to which users can go back.
            let oldest =
                self.history.iter().position(|it| it.phase != Phase::Accepted || it.replaces.is_none());
            self.history.remove(oldest.unwrap_or_default());
        }
    }

    /// Accepts the newest change.
    pub(crate) fn accept(&mut self, now: Timestamp) {
        let replaces = Baseline { number: self.accepted_number(), revisions: self.revisions.clone() };
        let Some(change) = &mut self.change else { return };
        change.phase = Phase::Accepted;
        change.since = now;
        change.replaces = Some(replaces);
        self.revisions = change.revisions.clone();
        self.halt = None;
        // The entries no longer have the specs that older changes have replaced.
        for old in self.changes_mut().rev().filter(|it| it.phase == Phase::Accepted).skip(MAX_UNDONE) {
            old.replaces = None;
        }
    }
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
    /// When the change was captured. Earlier releases have not recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began: Option<Timestamp>,
    /// The newest revisions that a scout has seen while this change was open, for the branches that have moved on.
    #[serde(default, skip_serializing_if = "Revisions::is_empty")]
    pub seen: Revisions,
    /// The change that was accepted before this one. It is set from this change's acceptance for as long as that can be undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<Baseline>,
    /// A user's no. It holds for later commits too, until their manifests differ or a user proposes them. After going back, only
    /// the latter counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub veto: Option<Decision>,
    /// A user's decision to give this change to all clusters at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hotfix: Option<Decision>,
    /// True if the change was rejected only to make way for a newer one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_superseded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The change is being written into the entries, as the [`super::Next`] of each.
    Capturing,
    /// The waves get the change one after the other, and vote on it.
    Open,
    /// All waves have passed, or a user has made the change a hotfix. Clusters that lack it get it as latecomers.
    Accepted,
    /// The change goes no further, and the clusters that have it keep it.
    Rejected,
    /// The change was rejected, or undone after its acceptance. The clusters that have it return to their accepted specs.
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
    /// The time of each approval. Earlier releases have not recorded it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub approved_at: BTreeMap<String, Timestamp>,
    /// True once the wave has accepted the change, by its votes or by a user's override.
    #[serde(default)]
    pub is_passed: bool,
    /// When the wave has passed, or was overridden. Earlier releases have not recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed_at: Option<Timestamp>,
    /// True if the wave has passed without votes, because all its clusters were offline.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_passed_over: bool,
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
    /// What only a person can end. It is stored, so that all replicas tell the waiting Applications the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<Blocker>,
}

/// Why an open wave does not go on by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Blocker {
    /// The clusters agree, and not all of these approvers of the wave have voted.
    Approval(Vec<String>),
    Paused,
    /// The change needs the votes of the wave with this name, and none of its clusters is connected.
    Offline(String),
}

impl Proposal {
    pub(crate) fn new(wave: &str, now: Timestamp) -> Self {
        Self {
            id: random_uuid(),
            wave: wave.to_owned(),
            since: now,
            approvals: BTreeMap::new(),
            approved_at: BTreeMap::new(),
            is_passed: false,
            passed_at: None,
            is_passed_over: false,
            overridden_by: None,
            asked_since: None,
            asked_for: SignedDuration::ZERO,
            blocker: None,
        }
    }

    pub(crate) fn pass(&mut self, now: Timestamp) {
        self.is_passed = true;
        self.blocker = None;
        self.passed_at = Some(now);
    }

    pub(crate) fn override_by(&mut self, user: &str, now: Timestamp) {
        self.pass(now);
        self.overridden_by = Some(user.to_owned());
    }

    /// Returns the time that counts towards the wave's deadline.
    pub(crate) fn time_asked(&self, now: Timestamp) -> SignedDuration {
        let running = self.asked_since.map(|since| now.duration_since(since));
        self.asked_for.saturating_add(running.unwrap_or_default())
    }
}

impl Change {
    /// Returns the exact revisions that the change deploys: those of its branches, and those that its Applications name.
    pub fn all_revisions(&self) -> impl Iterator<Item = &String> {
        self.revisions.values().chain(self.exact_revisions.values())
    }

    /// Returns true if a user means this change by `subject`.
    pub fn is(&self, subject: &Subject) -> bool {
        match subject {
            Subject::Change(number) => *number == self.number,
            Subject::Revision(name) => self.all_revisions().any(|revision| is_named(revision, name)),
        }
    }

    /// Ends the change so that a newer one can begin. Its clusters keep it until they get that one.
    pub(crate) fn supersede(&mut self, reason: String, now: Timestamp) {
        self.reject(reason, false, now);
        self.is_superseded = true;
    }

    /// Returns true if the change is accepted, and the entries lack the specs that it has replaced. For the newest change, that
    /// means that an earlier release has accepted it or rewritten its record.
    pub fn lacks_former_specs(&self) -> bool {
        self.phase == Phase::Accepted && self.replaces.is_none()
    }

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

    /// Returns the name of the open wave and its blocker, if this change is open and does not go on by itself.
    pub(crate) fn blocker(&self) -> Option<(&str, &Blocker)> {
        if self.phase != Phase::Open {
            return None;
        }
        let proposal = self.proposal()?;
        Some((&proposal.wave, proposal.blocker.as_ref()?))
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
