//! The content of `RolloutRecord`s: one for each agent with its [`Entries`], and one for each rollout with its [`State`].
//!
//! Principals of different releases share these records. So new fields have defaults, no enum gets new variants, and the spec
//! that a cluster gets follows from `at`, `trial` and `accepted` alone.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_model::Object;
use tiphys_model::argocd::Application;
use tiphys_model::event::random_uuid;

use crate::pinning::{Revisions, Spec, is_named};
use crate::readiness;
use crate::sync::rollout_mark::RolloutMark;

/// The number of accepted changes that can be undone. Each costs room in every entry.
pub const MAX_UNDONE: usize = 5;
/// The number of earlier changes in a rollout's history.
const MAX_HISTORY: usize = 20;
/// The most entries of [`Change::exact_revisions`] that the history keeps for one change.
const MAX_PAST_REVISIONS: usize = 10;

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
    /// The spec of the last accepted change that the cluster has got or, before any, the one with which the rollout took the
    /// Application over. A rollback returns to it.
    pub accepted: Spec,
    /// True if the accepted spec comes from the cluster's own report, so that nobody may ever have written it at the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reported: bool,
    /// The spec that the cluster has in place of the accepted one, and that a rollback takes away: that of an unaccepted
    /// change, or the `late` one until the cluster has voted yes on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Spec>,
    /// The spec that the last captured change has for this Application, or `None` if it has none or that was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Next>,
    /// The spec of the newest accepted change, if that was accepted without this cluster. The cluster is a latecomer then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late: Option<Spec>,
    /// The specs that the last accepted changes have replaced, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub formers: Vec<Former>,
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
    /// The cluster gets the original spec without automated sync. That is how a scout looks for commits without deploying
    /// them: after a rollback, and for a moment at a time during a change.
    Preview,
    /// The rollout no longer holds the Application, and the cluster gets the original spec.
    Released,
}

/// The spec that the last captured change has for one Application. Storing it deploys nothing: the cluster gets it as a trial
/// when its turn comes.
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
    /// True if the Application has been Synced at this spec, so that OutOfSync means drift. The planner knows that from its
    /// memory, and stores it here for the case of a restart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_synced: bool,
}

/// A spec that was accepted until a change replaced it. It returns if a user undoes that change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Former {
    /// The [`Change::id`] of the change that has replaced the spec.
    replaced_by: String,
    /// The `targetRevision` of each source.
    revisions: Vec<String>,
    /// The whole spec is stored only if the change has edited more than revisions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    spec: Option<Spec>,
}

impl Next {
    pub(crate) fn new(change: &Change, spec: Spec) -> Self {
        Self {
            change: change.id.clone(),
            spec,
            is_given: false,
            supersedes: false,
            overruled: None,
            was_synced: false,
        }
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
            late: None,
            formers: Vec::new(),
            gone: None,
        }
    }

    /// Returns the annotation that the Application's copy gets, by which its agent refuses older versions of this entry.
    pub fn mark(&self) -> RolloutMark {
        let Self { rollout, version, since, .. } = self;
        RolloutMark {
            rollout: rollout.clone(),
            version: *version,
            since: *since,
            is_released: !self.is_held(),
        }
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

    /// Returns the spec of the newest accepted change, whether the cluster has got it or not.
    pub fn newest_accepted(&self) -> &Spec {
        self.late.as_ref().unwrap_or(&self.accepted)
    }

    /// Returns the spec that this change has replaced, if it is the newest accepted one that has affected the entry.
    pub(crate) fn replaced_by(&self, change: &Change) -> Option<Spec> {
        let Former { spec, revisions, .. } = self.formers.last().filter(|it| it.replaced_by == change.id)?;
        Some(spec.clone().unwrap_or_else(|| self.newest_accepted().with_targets(revisions.clone())))
    }

    /// Returns true if the cluster is a latecomer that has been given the accepted change, and has not voted yes yet.
    pub fn is_catching_up(&self) -> bool {
        self.late.is_some() && self.trial == self.late
    }

    /// Gives the cluster this change as its trial. Does nothing if the entry has no spec of this change.
    pub(crate) fn give(&mut self, change: &Change) {
        if let Some(next) = self.next.as_mut().filter(|next| next.change == change.id) {
            next.is_given = true;
            self.trial = Some(next.spec.clone());
        }
    }

    /// Notes that a change is accepted. If the cluster has not been given it, it keeps its spec and becomes a latecomer. Does
    /// nothing if the entry has no spec of this change.
    pub(crate) fn accept(&mut self, change: &Change) {
        let Some(next) = self.next.take_if(|next| next.change == change.id) else { return };
        let replaced = self.newest_accepted().clone();
        if replaced != next.spec {
            let revisions = replaced.targets().to_vec();
            let spec = (!replaced.has_shape_of(&next.spec)).then_some(replaced);
            self.formers.push(Former { replaced_by: change.id.clone(), revisions, spec });
            keep_last(&mut self.formers, MAX_UNDONE);
        }
        let has_it = *self.pinned() == next.spec;
        self.late = Some(next.spec);
        if has_it {
            self.catch_up();
        }
    }

    /// Gives a latecomer the newest accepted spec for good. Does nothing for other entries.
    pub(crate) fn catch_up(&mut self) {
        if let Some(late) = self.late.take() {
            self.accepted = late;
            self.is_reported = false;
            self.trial = None;
        }
    }

    /// Returns to the spec that was accepted before this change. Does nothing if the entry is back already, or the change has
    /// not affected it.
    pub(crate) fn undo(&mut self, change: &Change, original: Option<&Spec>) {
        let undone = self.newest_accepted().clone();
        let former = match self.replaced_by(change) {
            Some(former) => {
                self.formers.pop();
                Some(former)
            }
            // An entry that is younger than the change has no former spec, but its branches have former revisions.
            None => original
                .filter(|original| original.pinned(&change.revisions).as_ref() == Some(&undone))
                .and_then(|original| original.pinned(&change.replaces.as_ref()?.revisions)),
        };
        let Some(former) = former.filter(|former| *former != undone) else { return };
        self.withdraw();
        if self.late.is_some() {
            self.late = (former != self.accepted).then_some(former);
        } else {
            self.accepted = former;
        }
    }

    /// Takes the trial spec away from the cluster. Returns false if it had none.
    pub(crate) fn withdraw(&mut self) -> bool {
        if let Some(next) = &mut self.next {
            next.is_given = false;
        }
        self.trial.take().is_some()
    }

    /// Returns `next` as the successor of this entry, with a higher version if the cluster has to be told of it.
    pub(crate) fn followed_by(&self, mut next: Self, now: Timestamp) -> Self {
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
        let mark = RolloutMark::of(copy)?;
        if !mark.refuses(known.map(Self::mark).as_ref()) {
            return None;
        }
        let running = running_spec(copy, known);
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
                entry.late = known.late.clone();
                entry.formers = known.formers.clone();
            } else if let Some(next) = known.next.as_ref().filter(|next| next.spec == running) {
                // The cluster runs the current change as a trial, and can be rolled back.
                entry.is_reported = known.is_reported;
                entry.accepted = known.accepted.clone();
                entry.trial = Some(running);
                entry.next = Some(Next { is_given: true, ..next.clone() });
                entry.late = known.late.clone();
                entry.formers = known.formers.clone();
            }
        }
        Some(entry)
    }
}

/// Returns a spec with which the cluster of this copy stays as it is. Branches are pinned to the deployed revisions. If those are
/// unknown, automated sync is turned off instead.
fn running_spec(copy: &Object, known: Option<&Entry>) -> Spec {
    let written = Spec::of(Application::of(copy).spec().json());
    if !written.floats() {
        return written;
    }
    let Some(deployed) = readiness::deployed(copy, &written) else { return written.without_automated_sync() };
    // A scout lacks automated sync only while it looks for commits. A rollback to a spec without it would deploy nothing.
    match known.filter(|known| known.accepted.without_automated_sync().has_shape_of(&deployed)) {
        Some(known) => known.accepted.with_targets(deployed.targets().to_vec()),
        None => deployed,
    }
}

/// Removes the oldest items, which are the first, until at most `limit` are left.
pub(crate) fn keep_last<T>(items: &mut Vec<T>, limit: usize) {
    items.drain(..items.len().saturating_sub(limit));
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
    /// A user's request for a hotfix, until a change fulfils it or it expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hotfix: Option<Hotfix>,
    /// Why no further latecomer gets the accepted change. The next accepted change or `tiphys rollout propose` ends that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub halt: Option<String>,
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
    /// The change is being written into the entries, as the [`Next`] of each.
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
        }
    }

    pub(crate) fn pass(&mut self, now: Timestamp) {
        self.is_passed = true;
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
