//! Decides which requested deletions are released, and when. It does no I/O and reads no clock.
//!
//! ```text
//! request ─▶ waits until the others have arrived ─▶ released ─▶ carried out by the caller
//!                                └─▶ held, until a person confirms it or the original is back
//! ```
//!
//! Decisions are kept in the [`DeletionRecord`], where other and later principals find them. If the record was lost, deletions
//! from before the loss are held.

mod confirmations;
mod held_copies;
mod limit;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use tiphys_admin::held_deletion::{Confirmation, Confirmed, HeldDeletion, Reason};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Counted;
use tiphys_model::{AgentName, Kind, Object, ResourceKey, SourceUid};
use tiphys_rules::sync::key_removal::{self, KeyRemoval, Remaining};
use tiphys_rules::sync::resync::tree::Leaf;

use self::held_copies::MAX_COPIES;
pub(crate) use self::held_copies::{Counts, HeldCopies, HeldCopy, Place};
pub(crate) use self::limit::Budget;
use self::limit::{Arrivals, Burst, is_shared, most_keys};
pub(crate) use self::record::DeletionRecord;
use self::record::{RecordChange, Ruling, UidHash, Verdict, seconds};

/// The time within which Kubernetes deletes the objects of a vanished owner. Those that outlast it have another owner.
const ORPHAN_TIME: SignedDuration = SignedDuration::from_hours(24);

/// Identifies a copy by its agent and by the key that its original has at the control plane.
pub(crate) type CopyId = (AgentName, ResourceKey);

/// The question whether an agent has to delete its copy of an original that is missing, excluded or being deleted.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    /// The UID of the original that the copy was made from.
    pub(crate) uid: SourceUid,
    /// The copy as the agent reported it in a comparison.
    pub(crate) leaf: Option<Leaf>,
    /// Whether this process has watched the change of the original, so that the agent was sent its last state.
    pub(crate) is_seen: bool,
    /// The AppProject of a repository, if this process has seen the repository's last state.
    pub(crate) project: Option<String>,
}

/// Why a copy is deleted. The cause also decides about the copy's workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The original is being deleted, and its finalizers decide about the workload.
    OriginalDeleting,
    /// The original is gone. The workload stays.
    OriginalDeleted,
    /// The original no longer belongs to the agent, but may still exist. The workload stays and hooks do not run.
    Released,
    /// The Application's namespace has changed with the mapping, and this is its copy under the old name. The agent also
    /// has it under the new name, so the workload stays and the deletion waits for no decision.
    Moved,
    /// The copy is at the control plane, and an autonomous agent has deleted the original on its cluster.
    AtControlPlane,
    /// The original is a fleet map (a ConfigMap with fleet-wide keys) that is gone, and the agent has counted the keys of its
    /// copy.
    MapDeleted(KeyRemoval),
    /// An edit of a fleet map removes keys, and the agent has counted them. The UID of such a deletion is a
    /// [`key_removal::id_of_change`].
    KeysRemoved(KeyRemoval),
}

impl Cause {
    /// Returns true if the original itself ends, so that the decision is valid for all its copies.
    fn ends_original(self) -> bool {
        match self {
            Self::OriginalDeleting
            | Self::OriginalDeleted
            | Self::AtControlPlane
            | Self::MapDeleted(_)
            | Self::KeysRemoved(_) => true,
            Self::Released | Self::Moved => false,
        }
    }

    /// Returns how many keys of a fleet map the deletion removes, which is zero for all other kinds.
    fn keys(self) -> u32 {
        match self {
            Self::MapDeleted(removal) | Self::KeysRemoved(removal) => removal.keys,
            Self::OriginalDeleting
            | Self::OriginalDeleted
            | Self::AtControlPlane
            | Self::Released
            | Self::Moved => 0,
        }
    }
}

/// The request to delete one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeletionRequest {
    pub(crate) copy: CopyId,
    /// The UID of the original that the copy was made from.
    pub(crate) uid: SourceUid,
    pub(crate) cause: Cause,
    /// The limit that the deletion counts towards, or `None` if it destroys nothing or its project has no limit.
    pub(crate) budget: Option<Budget>,
    /// The copy as the agent reported it in a comparison.
    pub(crate) leaf: Option<Leaf>,
}

impl DeletionRequest {
    fn key(&self) -> &ResourceKey {
        let (_, key) = &self.copy;
        key
    }
}

/// Decisions that take effect with [`DeletionRules::commit`], after they were written.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decided {
    /// Each decided deletion, with the reason for which it is held, or `None` if it is released.
    deletions: Vec<(DeletionRequest, Option<Reason>)>,
    changes: Vec<RecordChange>,
    /// The record with these decisions, which the caller writes.
    pub(crate) record: DeletionRecord,
    /// The revision of the record in memory that the decisions are based on.
    revision: u64,
    /// Whether `record` differs from the stored one, and so has to be written.
    pub(crate) is_news: bool,
}

/// All deletions on their way from a question to a decision, and the record of past decisions.
#[derive(Debug, Default)]
pub(crate) struct DeletionRules {
    /// The most deletions within [`limit::WINDOW`] for an AppProject without a limit of its own, or `None` for no limit.
    ///
    /// An original counts once, however many copies it has. The keys of fleet maps are counted separately against the
    /// same number: each map counts by the most keys that one of its copies loses.
    pub(crate) limit: Option<usize>,
    burst: Burst,
    /// Which fleet maps the control plane still has. The caller sets this before [`Self::decide`].
    pub(crate) fleet_maps: Remaining,
    /// The stored record, with the changes that this process has made since.
    record: DeletionRecord,
    /// The record as it was last read or written.
    stored: DeletionRecord,
    /// Counts the changes of `record`.
    revision: u64,
    /// The last `revision` that is stored.
    written: u64,
    /// The originals that exist, or whose deletion this process has watched.
    seen: BTreeSet<UidHash>,
    /// The questions that the worker has yet to answer.
    questions: BTreeMap<CopyId, Question>,
    /// The questions that wait for an acknowledgement, or for a change of an Application.
    deferred: BTreeMap<CopyId, Question>,
    /// The deletions that wait for [`Self::decide`].
    waiting: BTreeMap<CopyId, DeletionRequest>,
    /// The deletions that the caller has to carry out.
    released: Vec<DeletionRequest>,
    /// When the deletions in `waiting` have arrived, or `None` if none waits.
    arrived: Option<Arrivals>,
    pub(crate) held: HeldCopies,
    /// The confirmed deletions that agents have not acknowledged yet, with the reasons for which they were held.
    confirmed: Confirmed,
    /// The confirmations that are no longer valid, but still in the ConfigMap.
    pub(crate) used_confirmations: BTreeSet<Confirmation>,
}

impl DeletionRules {
    pub(crate) fn new(limit: Option<usize>) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Starts from the stored record, and holds the deletions that it may have missed.
    ///
    /// `listed` is the stored list of held deletions, and `deleting` are the originals that are being deleted now.
    /// `is_new` tells that the control plane has not served agents before.
    pub(crate) fn load(
        &mut self,
        read: Option<DeletionRecord>,
        listed: &[HeldDeletion],
        deleting: &[SourceUid],
        is_new: bool,
        now: Timestamp,
    ) {
        self.learn(read, now);
        self.resume_burst(now);

        // An incomplete record cannot show whether the deletions in progress have passed the limit.
        let is_complete = self.record.since.is_some();
        let mut reasons = BTreeMap::new();
        if !is_complete {
            reasons.extend(deleting.iter().map(|uid| (UidHash::of(uid), Reason::Unrecorded)));
        }
        reasons.extend(listed.iter().map(|held| (UidHash::of(&held.uid), held.reason)));

        // A decision in the record takes precedence over the list.
        let mut holds = Vec::new();
        for (hash, reason) in reasons {
            if !self.record.deletions.contains_key(&hash) {
                holds.push(RecordChange::Deletion(hash, Some(Verdict::timeless(Ruling::Held(reason)))));
            }
        }
        self.change(&holds);

        if !is_complete {
            self.record.since = Some(if is_new { 0 } else { seconds(now) });
            self.revision += 1;
        }
    }

    /// Replaces the record in memory with the one that was just read, and applies the unwritten changes of this process
    /// on top. `read` is `None` if the stored record is missing.
    ///
    /// A copy that is held for an unknown original is asked about again if another principal has recorded that original.
    pub(crate) fn learn(&mut self, read: Option<DeletionRecord>, now: Timestamp) {
        let mut unknown =
            self.held.matching(|_, held| held.reason == Reason::UnknownOriginal && !self.knows(&held.uid));

        // A record without `since` has no decisions: it was lost, or a principal of an earlier release has written it.
        let has_decisions = read.as_ref().is_some_and(|record| record.since.is_some());
        // Decisions of other principals that this one never read may be lost too, so the record is complete only from now.
        let is_lost = self.stored.since.is_some() && !has_decisions;
        let complete_since = if is_lost { Some(seconds(now)) } else { self.record.since };

        // Everything that the API server has lost counts as unwritten again.
        if read.is_none() {
            self.stored = DeletionRecord::default();
        } else if !has_decisions {
            self.stored.deletions.clear();
        }
        let unwritten = self.record.changes_since(&self.stored);

        self.stored = read.unwrap_or_default();
        self.record = self.stored.clone();
        self.written = self.revision;
        if !has_decisions && complete_since.is_some() {
            self.record.since = complete_since;
            self.revision += 1;
        }
        self.change(&unwritten);

        unknown.retain(|(_, held)| self.knows(&held.uid));
        self.ask_about(unknown);
    }

    /// Applies changes to the record in memory, which then has to be written.
    fn change(&mut self, changes: &[RecordChange]) {
        self.record.apply(changes, |hash| self.seen.contains(hash));
        if !changes.is_empty() {
            self.revision += 1;
        }
    }

    fn forget_verdict(&mut self, uid: &SourceUid) {
        self.change(&[RecordChange::Deletion(UidHash::of(uid), None)]);
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        self.revision != self.written
    }

    /// Returns true if the control plane has or had this original.
    pub(crate) fn knows(&self, uid: &SourceUid) -> bool {
        self.record.originals.contains(&UidHash::of(uid))
    }

    /// Updates the record after a change of an original. If the original is being deleted because its owner has vanished with
    /// a CRD, that deletion is held.
    ///
    /// `is_listing` tells that the change comes from a list and not from the watch. An original that `is_gone` from a
    /// list was not seen to be deleted: the API server may have been restored from a backup.
    pub(crate) fn original_changed(
        &mut self,
        original: &Object,
        is_gone: bool,
        is_listing: bool,
        now: Timestamp,
    ) {
        // An original from another control plane has two UIDs, and copies may name either.
        let uids = [Some(original.origin_uid()), original.first_uid()];
        for hash in uids.iter().flatten().map(UidHash::of) {
            if !is_gone {
                self.record_existing(hash, original);
            } else if is_listing {
                self.forget_vanished(hash);
            }
        }

        let hash = UidHash::of(&original.origin_uid());
        if (is_gone || original.is_deleting())
            && !self.record.deletions.contains_key(&hash)
            && let Some(held) = self.verdict_about_owner(original, now)
        {
            self.change(&[RecordChange::Deletion(hash, Some(held))]);
        }
    }

    /// Records that an original exists. If it is not being deleted, any decision about its deletion ends.
    fn record_existing(&mut self, hash: UidHash, original: &Object) {
        if self.seen.insert(hash) {
            self.change(&[RecordChange::Original(hash)]);
        }
        // The original was restored, or has returned to its agent.
        if !original.is_deleting() && self.record.deletions.contains_key(&hash) {
            self.change(&[RecordChange::Deletion(hash, None)]);
        }
    }

    /// Forgets an original that a list lacks, unless the stored record has it. Its copies are then held as unknown.
    fn forget_vanished(&mut self, hash: UidHash) {
        self.seen.remove(&hash);
        if !self.stored.originals.contains(&hash) {
            self.record.originals.shift_remove(&hash);
        }
    }

    /// Returns the hold that [`Self::hold_owned`] has put on an owner of this original, unless it has expired.
    fn verdict_about_owner(&self, original: &Object, now: Timestamp) -> Option<Verdict> {
        let owners = original.metadata.owner_references.iter().flatten();
        owners.filter_map(|owner| self.verdict(&SourceUid(owner.uid.clone()))).find(|verdict| {
            verdict.state == Ruling::Held(Reason::DefinitionDeleted) && verdict.is_recent(now, ORPHAN_TIME)
        })
    }

    /// Holds the later deletions of all originals that these owners have. Call it when the owners have vanished with
    /// their CRD, so that Kubernetes' garbage collector is about to delete those originals.
    pub(crate) fn hold_owned(&mut self, owners: BTreeSet<SourceUid>, now: Timestamp) {
        let held = Verdict::new(now, Ruling::Held(Reason::DefinitionDeleted));
        let holds: Vec<RecordChange> =
            owners.iter().map(|owner| RecordChange::Deletion(UidHash::of(owner), Some(held))).collect();
        self.change(&holds);
    }

    /// Queues the question whether an agent has to delete its copy. It is dropped if it has no UID, or the queue is full.
    pub(crate) fn ask(&mut self, copy: CopyId, question: Question) {
        // argocd-agent sends an empty UID when it asks for an original that it lacks.
        if !question.uid.0.is_empty() && self.questions.len() < MAX_COPIES {
            self.questions.insert(copy, question);
        }
    }

    /// Queues a new question about each of these held copies.
    pub(crate) fn ask_about(&mut self, held: Vec<(CopyId, HeldCopy)>) {
        for (copy, HeldCopy { uid, leaf, .. }) in held {
            let uid = key_removal::original_of(&uid);
            self.ask(copy, Question { uid, leaf, is_seen: false, project: None });
        }
    }

    pub(crate) fn take_questions(&mut self) -> BTreeMap<CopyId, Question> {
        std::mem::take(&mut self.questions)
    }

    /// Queues questions again that could not be answered. A newer question about the same copy takes precedence.
    pub(crate) fn ask_again(&mut self, questions: BTreeMap<CopyId, Question>) {
        let newer = std::mem::replace(&mut self.questions, questions);
        self.questions.extend(newer);
    }

    /// Puts a question aside until [`Self::reconsider`] is called.
    pub(crate) fn defer(&mut self, copy: CopyId, question: Question) {
        self.deferred.insert(copy, question);
    }

    /// Queues all deferred questions again.
    pub(crate) fn reconsider(&mut self) {
        for (copy, question) in std::mem::take(&mut self.deferred) {
            self.ask(copy, question);
        }
    }

    /// Returns true if the deletion of an original is decided, or waits for that.
    pub(crate) fn is_requested(&self, uid: &SourceUid) -> bool {
        self.verdict(uid).is_some() || self.waiting.values().any(|deletion| deletion.uid == *uid)
    }

    /// Holds the deletion of an original for all its copies, until a person confirms it.
    pub(crate) fn hold(&mut self, uid: &SourceUid, reason: Reason) {
        let held = Verdict::timeless(Ruling::Held(reason));
        self.change(&[RecordChange::Deletion(UidHash::of(uid), Some(held))]);
    }

    pub(crate) fn is_held(&self, uid: &SourceUid) -> bool {
        matches!(self.state(uid), Some(Ruling::Held(_)))
    }

    pub(crate) fn is_released(&self, uid: &SourceUid) -> bool {
        self.state(uid) == Some(Ruling::Released)
    }

    /// Returns why the deletion of an original is held, or `None` if it is not, or is confirmed for this agent.
    pub(crate) fn held_for(&self, agent: &AgentName, uid: &SourceUid) -> Option<Reason> {
        match self.state(uid)? {
            Ruling::Held(reason) if !self.is_confirmed(agent, uid, reason) => Some(reason),
            Ruling::Held(_) | Ruling::Released | Ruling::Counted => None,
        }
    }

    fn verdict(&self, uid: &SourceUid) -> Option<Verdict> {
        self.record.deletions.get(&UidHash::of(uid)).copied()
    }

    fn state(&self, uid: &SourceUid) -> Option<Ruling> {
        self.verdict(uid).map(|verdict| verdict.state)
    }

    /// Releases the deletion of an original for all its copies, without counting it towards a limit.
    pub(crate) fn release(&mut self, uid: &SourceUid) {
        if !self.is_released(uid) {
            self.change(&[RecordChange::Deletion(
                UidHash::of(uid),
                Some(Verdict::timeless(Ruling::Released)),
            )]);
        }
    }

    /// Requests a deletion. It follows an earlier decision about its original, or else waits for [`Self::decide`]. One with
    /// `Cause::Moved` is released at once.
    pub(crate) fn request(&mut self, deletion: DeletionRequest, now: Timestamp) {
        if deletion.cause == Cause::Moved {
            self.released.push(deletion);
            return;
        }
        let Some(verdict) = self.verdict(&deletion.uid) else {
            self.wait_for_decision(deletion, now);
            return;
        };
        match verdict.state {
            Ruling::Held(reason) => self.held.add(deletion.copy, deletion.uid, deletion.leaf, reason, now),
            Ruling::Released if deletion.cause.ends_original() && verdict.covers(deletion.cause.keys()) => {
                self.released.push(deletion);
            }
            Ruling::Released | Ruling::Counted => self.wait_for_decision(deletion, now),
        }
    }

    /// Adds a deletion to the waiting ones, unless too many wait, and counts it towards the burst if it shares that limit.
    fn wait_for_decision(&mut self, deletion: DeletionRequest, now: Timestamp) {
        if deletion.budget.is_some_and(|budget| is_shared(budget.project)) {
            // While deletions wait, their burst goes on, however long the break was.
            if self.waiting.is_empty() {
                self.burst.expire(now);
            }
            self.burst.add(UidHash::of(&deletion.uid), now);
        }
        if self.waiting.len() < MAX_COPIES {
            self.waiting.insert(deletion.copy.clone(), deletion);
            let first = self.arrived.map_or(now, |arrived| arrived.first);
            self.arrived = Some(Arrivals { first, last: now });
        }
    }

    /// Holds this copy too if the deletion of its original is held. Returns true in that case.
    pub(crate) fn join_held(&mut self, deletion: &DeletionRequest, now: Timestamp) -> bool {
        let is_held = self.is_held(&deletion.uid);
        if is_held {
            self.request(deletion.clone(), now);
        }
        is_held
    }

    /// Takes the deletions that the caller has to carry out, and removes their copies from the held ones.
    pub(crate) fn take_released(&mut self) -> Vec<DeletionRequest> {
        let released = std::mem::take(&mut self.released);
        for deletion in &released {
            self.held.remove_copy_of(&deletion.copy, &deletion.uid);
        }
        released
    }

    /// Decides for each waiting deletion whether it is released or held. Before [`Self::due`], it decides nothing.
    ///
    /// `has_crd` returns false for a kind whose CRD is missing or is being deleted, with all its resources.
    pub(crate) fn decide(&self, now: Timestamp, has_crd: impl Fn(Kind) -> bool) -> Decided {
        let mut decided = Decided {
            record: self.record.clone(),
            revision: self.revision,
            is_news: self.has_unwritten(),
            ..Decided::default()
        };
        if self.due(now).is_none_or(|due| due > now) {
            return decided;
        }

        let totals = self.totals(now);
        for deletion in self.waiting.values() {
            let reason = self.reason_to_hold(deletion, &totals, &has_crd);
            decided.deletions.push((deletion.clone(), reason));
        }

        decided.changes = self.changes_for(&decided.deletions, now);
        decided.record.apply(&decided.changes, |hash| self.seen.contains(hash));
        decided.is_news |= !decided.changes.is_empty();
        decided
    }

    /// Returns why a waiting deletion is held, or `None` if it is released.
    fn reason_to_hold(
        &self,
        deletion: &DeletionRequest,
        totals: &limit::Totals,
        has_crd: impl Fn(Kind) -> bool,
    ) -> Option<Reason> {
        if let Cause::MapDeleted(keys) = deletion.cause
            && self.fleet_maps.were_last(keys)
        {
            return Some(Reason::LastKeys);
        }
        if self.repeats_held_edit(deletion) {
            return Some(Reason::TooMany);
        }
        // The CRDs of the control plane say nothing about originals on an autonomous cluster.
        if deletion.cause != Cause::AtControlPlane && !has_crd(deletion.key().kind) {
            return Some(Reason::DefinitionDeleted);
        }
        self.is_over_limit(deletion, totals).then_some(Reason::TooMany)
    }

    /// Returns true if an edit of this fleet map is held, and this later version removes at least as many keys. If it
    /// removes fewer, somebody has corrected the map, and it is counted afresh.
    fn repeats_held_edit(&self, deletion: &DeletionRequest) -> bool {
        let held = self.verdict(&key_removal::id_of_edits(deletion.key()));
        held.is_some_and(|held| deletion.cause.keys() >= held.keys)
    }

    /// Returns the changes that put these decisions into the record. A deletion with a reason is held.
    fn changes_for(
        &self,
        deletions: &[(DeletionRequest, Option<Reason>)],
        now: Timestamp,
    ) -> Vec<RecordChange> {
        let keys_by_original = most_keys(self.waiting_keys());
        let keys_of = |deletion: &DeletionRequest| {
            keys_by_original.get(&UidHash::of(&deletion.uid)).copied().unwrap_or_default()
        };
        let mut changes = Vec::new();

        // The copies of one original share a verdict, and the last change wins. That must be one with a budget.
        let (with_budget, without_budget): (Vec<_>, Vec<_>) =
            deletions.iter().partition(|(deletion, _)| deletion.budget.is_some());
        for (deletion, reason) in without_budget.into_iter().chain(with_budget) {
            let state = match reason {
                Some(reason) => Ruling::Held(*reason),
                None if deletion.cause.ends_original() => Ruling::Released,
                None => Ruling::Counted,
            };
            let mut verdict = Verdict::new(now, state);
            verdict.keys = keys_of(deletion);
            verdict.project = deletion.budget.map_or(0, |budget| budget.project);
            changes.push(RecordChange::Deletion(UidHash::of(&deletion.uid), Some(verdict)));
        }

        // Each version of a fleet map has another UID. A held edit is also recorded under the map's name, so that the
        // next version cannot remove the same keys.
        for (deletion, reason) in deletions {
            if let (Cause::KeysRemoved(_), Some(reason)) = (deletion.cause, reason) {
                let mut verdict = Verdict::timeless(Ruling::Held(*reason));
                verdict.keys = keys_of(deletion);
                let edits = key_removal::id_of_edits(deletion.key());
                changes.push(RecordChange::Deletion(UidHash::of(&edits), Some(verdict)));
            }
        }
        changes
    }

    /// Puts the decisions of [`Self::decide`] into effect: each deletion is released or held.
    ///
    /// `is_written` is false if this process may not write the record. The decisions then last until it ends.
    pub(crate) fn commit(&mut self, decided: Decided, is_written: bool, now: Timestamp) {
        let Decided { deletions, changes, record, revision, .. } = decided;
        let has_changed_meanwhile = self.revision != revision;
        self.change(&changes);
        if is_written {
            self.stored = record;
            self.written = if has_changed_meanwhile { revision } else { self.revision };
        }

        for (deletion, reason) in deletions {
            let still_waits = self.waiting.contains_key(&deletion.copy);
            // A newer request about the same copy keeps waiting.
            if self.waiting.get(&deletion.copy) == Some(&deletion) {
                self.waiting.remove(&deletion.copy);
            }
            match reason {
                None => self.released.push(deletion),
                Some(reason) if still_waits => {
                    // A confirmation that exists already was given for an earlier deletion.
                    let (agent, _) = &deletion.copy;
                    self.discard_confirmation(agent, &deletion.uid);
                    self.held.add(deletion.copy, deletion.uid, deletion.leaf, reason, now);
                }
                // The agent has got a new original with this name meanwhile, so no copy is left to hold.
                Some(_) => {}
            }
        }
        if self.waiting.is_empty() {
            self.arrived = None;
        }
    }

    /// Holds the deletions of all known originals that are not among `existing`, unless they are decided already. Call it
    /// when a CRD was deleted or replaced.
    pub(crate) fn hold_missing(&mut self, existing: &[Arc<Object>], now: Timestamp) {
        let existing: BTreeSet<UidHash> =
            existing.iter().map(|object| UidHash::of(&object.origin_uid())).collect();
        let held = Verdict::new(now, Ruling::Held(Reason::DefinitionDeleted));
        // Only the newest ones are held, so that they do not push all older decisions out of the record.
        let newest_first = self.record.originals.iter().rev();
        let holds: Vec<RecordChange> = newest_first
            .filter(|hash| !existing.contains(*hash) && !self.record.deletions.contains_key(*hash))
            .take(MAX_COPIES / 2)
            .map(|hash| RecordChange::Deletion(*hash, Some(held)))
            .collect();
        self.change(&holds);
    }

    /// Forgets a waiting or held deletion, because the agent has the original again, or has deleted its copy. Returns
    /// true if the copy was held. The record's hold on the original then ends too, except for a fleet map.
    pub(crate) fn release_copy(&mut self, copy: &CopyId) -> bool {
        self.waiting.remove(copy);
        let Some(held) = self.held.remove(copy) else { return false };
        let (_, key) = copy;
        // The hold on a fleet map stays: that one agent loses no keys says nothing about the copies of others.
        if self.is_held(&held.uid) && key.kind.info().counted == Counted::Objects {
            self.forget_verdict(&held.uid);
        }
        // The hold on the edits of a fleet map ends with its last held copy.
        if self.is_held(&key_removal::id_of_edits(key))
            && self.held.matching(|(_, other), _| other == key).is_empty()
        {
            self.release_edits(key);
        }
        true
    }

    /// Like [`Self::release_copy`], but only if a decision about the original with this UID holds the copy.
    pub(crate) fn release_decided(&mut self, copy: &CopyId, uid: &SourceUid) {
        if self.held.get(copy).is_some_and(|held| held.uid == *uid && held.reason.is_decision()) {
            self.release_copy(copy);
        }
    }

    /// Forgets the decided holds of these agents that the record no longer has, because another principal has ended them.
    ///
    /// A copy that its agent has reported stays held. The record may have lost its hold with another cluster's copy, and a resync
    /// shows whether this one is gone.
    pub(crate) fn forget_ended(&mut self, agents: &BTreeSet<AgentName>) {
        let ended = self.held.matching(|(agent, _), held| {
            let is_ended = held.reason.is_decision() && !self.is_held(&held.uid);
            agents.contains(agent) && is_ended && held.leaf.is_none()
        });
        for (copy, _) in ended {
            self.held.remove(&copy);
        }
    }

    /// Ends the hold on the edits of a fleet map, so that its next edit is counted afresh.
    fn release_edits(&mut self, map: &ResourceKey) {
        let edits = key_removal::id_of_edits(map);
        if self.is_held(&edits) {
            self.forget_verdict(&edits);
        }
    }

    /// Returns true if the worker has something to answer, decide, carry out or write.
    pub(crate) fn has_work(&self) -> bool {
        !self.questions.is_empty()
            || !self.released.is_empty()
            || self.arrived.is_some()
            || self.held.is_changed
            || self.has_unwritten()
    }
}
