//! Decides which deletions reach a copy, and when. Without locks, client or clock.
//!
//! ```text
//! request ─▶ waits until the others have arrived ─▶ released ─▶ carried out by the caller
//!                                └─▶ held, until a person confirms it or the original is back
//! ```
//!
//! Decisions are kept in the [`Record`], also for other principals and after a restart. If it was lost, deletions from
//! before are held.

mod held_copies;
mod limit;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use tiphys_admin::held_deletion::{Confirmation, Confirmed, HeldDeletion, Reason, possible};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::Counted;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey, SourceUid};
use tiphys_sync::protocol::key_removal::{self, KeyRemoval, Remaining};
use tiphys_sync::protocol::resync::tree::Leaf;

use self::held_copies::MAX_COPIES;
pub(crate) use self::held_copies::{Counts, HeldCopies, HeldCopy, Place};
pub(crate) use self::limit::Budget;
use self::limit::{Burst, is_shared, most_keys};
pub(crate) use self::record::Record;
use self::record::{Change, Hash, State, Verdict, seconds};

/// Kubernetes deletes what belonged to a missing owner within this time. Originals that still exist then have another one.
const ORPHAN_TIME: SignedDuration = SignedDuration::from_hours(24);

/// An agent, and the key of a copy at the control plane.
pub(crate) type CopyId = (AgentName, ResourceKey);

/// A copy that an agent has, or may have, of an original that is missing or is being deleted.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    pub(crate) uid: SourceUid,
    /// The copy as the agent reported it.
    pub(crate) leaf: Option<Leaf>,
    /// This process received the deletion of the original, so the agent was sent its last state.
    pub(crate) is_seen: bool,
    /// The AppProject of a repository, if its last state was seen.
    pub(crate) project: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The original is being deleted, and its finalizers decide about the workload.
    OriginalDeleting,
    /// The original is gone: the workload stays.
    OriginalDeleted,
    /// The original exists, or may exist, elsewhere: the workload stays and hooks do not run.
    Released,
    /// Like `Released`, for an Application whose namespace changed with the mapping. The agent also has it under its
    /// new name, so it waits for no decision.
    Moved,
    /// The copy is at the control plane, and its original on the agent's cluster.
    AtControlPlane,
    /// The original is a fleet map that is gone, and the agent has counted the keys of its copy.
    MapDeleted(KeyRemoval),
    /// The same for the keys that a state of the original lacks. The UID is a [`key_removal::id_of_change`].
    KeysRemoved(KeyRemoval),
}

impl Cause {
    /// The original ends, so the decision is valid for all its copies.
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) copy: CopyId,
    pub(crate) uid: SourceUid,
    pub(crate) cause: Cause,
    /// `None` if it destroys neither a workload nor credentials, or has no limit.
    pub(crate) budget: Option<Budget>,
    /// The copy as the agent reported it.
    pub(crate) leaf: Option<Leaf>,
}

/// Decisions that take effect with [`Removals::commit`], after they were written.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decided {
    /// With the reason if the deletion is held.
    removals: Vec<(Removal, Option<Reason>)>,
    changes: Vec<Change>,
    /// The record with these decisions.
    pub(crate) record: Record,
    revision: u64,
    /// The stored record differs.
    pub(crate) is_news: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// Most deletions within [`limit::WINDOW`], unless an AppProject has its own; `None` for no limit. An original counts once, however
    /// many copies it has. Keys have the limit for themselves: a fleet map counts by the most that one of its copies loses.
    pub(crate) limit: Option<usize>,
    burst: Burst,
    /// The caller sets it before [`Self::decide`].
    pub(crate) fleet_maps: Remaining,
    record: Record,
    /// The record as it was last read or written.
    stored: Record,
    /// Counts the changes of `record`.
    revision: u64,
    /// The last revision that is stored.
    written: u64,
    /// Originals that exist, or whose deletion this process has seen.
    seen: BTreeSet<Hash>,
    questions: BTreeMap<CopyId, Question>,
    /// Questions that have to wait for an acknowledgement, or for Applications to be deleted.
    deferred: BTreeMap<CopyId, Question>,
    waiting: BTreeMap<CopyId, Removal>,
    /// Deletions to carry out.
    released: Vec<Removal>,
    /// Arrival of the first and the last of `waiting`.
    arrived: Option<(Timestamp, Timestamp)>,
    pub(crate) held: HeldCopies,
    /// Deletions that a person confirmed and that are not acknowledged yet, with the reasons for which they were held then.
    confirmed: Confirmed,
    /// Confirmations that are not valid any more, and are still in the ConfigMap.
    pub(crate) used_confirmations: BTreeSet<Confirmation>,
}

impl Removals {
    pub(crate) fn new(limit: Option<usize>) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Called at the start with the stored record, if there is one. Deletions in the list for people are held unless the
    /// record has another decision about them, and if it is missing or incomplete also those of the originals that are
    /// being `deleted` now. `is_new`: the control plane has not served agents before.
    pub(crate) fn load(
        &mut self,
        read: Option<Record>,
        listed: &[HeldDeletion],
        deleted: &[SourceUid],
        is_new: bool,
        now: Timestamp,
    ) {
        self.learn(read, now);
        let recent = self.recent(now).filter(|(_, verdict)| is_shared(verdict.project));
        let recent: Vec<Hash> = recent.map(|(hash, _)| *hash).collect();
        recent.into_iter().for_each(|hash| self.burst.add(hash, now, false));
        let is_complete = self.record.since.is_some();
        let listed = listed.iter().map(|held| (&held.uid, held.reason));
        let deleted = deleted.iter().filter(|_| !is_complete).map(|uid| (uid, Reason::Unrecorded));
        let held = |(uid, reason)| {
            let verdict = Verdict::new(Timestamp::UNIX_EPOCH, State::Held(reason));
            (Hash::of(uid), verdict)
        };
        let mut held: BTreeMap<Hash, Verdict> = deleted.chain(listed).map(held).collect();
        held.retain(|hash, _| !self.record.deletions.contains_key(hash));
        let held: Vec<Change> =
            held.into_iter().map(|(hash, verdict)| Change::Deletion(hash, Some(verdict))).collect();
        self.change(&held);
        if !is_complete {
            self.record.since = Some(if is_new { 0 } else { seconds(now) });
            self.revision += 1;
        }
    }

    /// Takes over what other principals have written, or what a restored API server has. `None`: the record is missing.
    pub(crate) fn learn(&mut self, read: Option<Record>, now: Timestamp) {
        // It was lost, or written by a principal of an earlier release, with decisions of others that this one never read.
        let is_lost =
            self.stored.since.is_some() && read.as_ref().is_none_or(|record| record.since.is_none());
        if read.is_none() {
            self.stored = Record::default();
        }
        let read = read.unwrap_or_default();
        if read.since.is_none() {
            self.stored.deletions.clear();
        }
        let ours = self.record.changes_since(&self.stored);
        let known = std::mem::replace(&mut self.record, read.clone()).since;
        let known = if is_lost { Some(seconds(now)) } else { known };
        self.written = self.revision;
        if read.since.is_none() && known.is_some() {
            self.record.since = known;
            self.revision += 1;
        }
        self.stored = read;
        self.change(&ours);
    }

    fn change(&mut self, changes: &[Change]) {
        self.record.apply(changes, |hash| self.seen.contains(hash));
        self.revision += u64::from(!changes.is_empty());
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        self.revision != self.written
    }

    /// True if the control plane has or had this original.
    pub(crate) fn knows(&self, uid: &SourceUid) -> bool {
        self.record.originals.contains(&Hash::of(uid))
    }

    /// Called for each change of an original. `is_listing`: it is missing in a list, so nobody has seen its deletion.
    pub(crate) fn original_changed(
        &mut self,
        original: &Object,
        is_gone: bool,
        is_listing: bool,
        now: Timestamp,
    ) {
        let uids = [Some(original.origin_uid()), original.first_uid()];
        for hash in uids.iter().flatten().map(Hash::of) {
            if is_gone && is_listing {
                self.seen.remove(&hash);
                if !self.stored.originals.contains(&hash) {
                    self.record.originals.shift_remove(&hash);
                }
            } else if !is_gone {
                if self.seen.insert(hash) {
                    self.change(&[Change::Original(hash)]);
                }
                // It was restored, or returned to the agent.
                if !original.is_deleting() && self.record.deletions.contains_key(&hash) {
                    self.change(&[Change::Deletion(hash, None)]);
                }
            }
        }
        let hash = Hash::of(&original.origin_uid());
        if (is_gone || original.is_deleting())
            && !self.record.deletions.contains_key(&hash)
            && let Some(held) = self.verdict_about_owner(original, now)
        {
            self.change(&[Change::Deletion(hash, Some(held))]);
        }
    }

    /// See [`Self::hold_owned`].
    fn verdict_about_owner(&self, original: &Object, now: Timestamp) -> Option<Verdict> {
        let owners = original.metadata.owner_references.iter().flatten();
        let verdicts =
            owners.filter_map(|owner| self.record.deletions.get(&Hash::of(&SourceUid(owner.uid.clone()))));
        let is_held = |verdict: &&Verdict| {
            verdict.state == State::Held(Reason::DefinitionDeleted) && verdict.is_recent(now, ORPHAN_TIME)
        };
        verdicts.copied().find(|verdict| is_held(&verdict))
    }

    /// Holds the deletions of all originals that these objects own, whenever they come: the owners have vanished with their
    /// CRD.
    pub(crate) fn hold_owned(&mut self, owners: BTreeSet<SourceUid>, now: Timestamp) {
        let held = Verdict::new(now, State::Held(Reason::DefinitionDeleted));
        let held = owners.iter().map(|owner| Change::Deletion(Hash::of(owner), Some(held)));
        self.change(&held.collect::<Vec<_>>());
    }

    /// Queues the question whether an agent has to delete its copy.
    pub(crate) fn ask(&mut self, copy: CopyId, question: Question) {
        // argocd-agent sends an empty UID when it asks for an original that it lacks.
        if !question.uid.0.is_empty() && self.questions.len() < MAX_COPIES {
            self.questions.insert(copy, question);
        }
    }

    /// Queues questions about all held copies that `is_meant` selects.
    pub(crate) fn ask_about(&mut self, held: Vec<(CopyId, HeldCopy)>) {
        for (copy, HeldCopy { uid, leaf, .. }) in held {
            self.ask(
                copy,
                Question { uid: key_removal::original_of(&uid), leaf, is_seen: false, project: None },
            );
        }
    }

    pub(crate) fn take_questions(&mut self) -> BTreeMap<CopyId, Question> {
        std::mem::take(&mut self.questions)
    }

    /// Returns questions that could not be answered. Newer ones replace them.
    pub(crate) fn ask_again(&mut self, questions: BTreeMap<CopyId, Question>) {
        let newer = std::mem::replace(&mut self.questions, questions);
        self.questions.extend(newer);
    }

    /// Keeps a question until [`Self::reconsider`].
    pub(crate) fn defer(&mut self, copy: CopyId, question: Question) {
        self.deferred.insert(copy, question);
    }

    pub(crate) fn reconsider(&mut self) {
        for (copy, question) in std::mem::take(&mut self.deferred) {
            self.ask(copy, question);
        }
    }

    pub(crate) fn is_held(&self, uid: &SourceUid) -> bool {
        matches!(self.state(uid), Some(State::Held(_)))
    }

    pub(crate) fn is_released(&self, uid: &SourceUid) -> bool {
        self.state(uid) == Some(State::Released)
    }

    /// Why the deletion of an original is held, unless a person has confirmed it for this agent.
    pub(crate) fn held_for(&self, agent: &AgentName, uid: &SourceUid) -> Option<Reason> {
        match self.state(uid)? {
            State::Held(reason) => Some(reason).filter(|reason| !self.is_confirmed(agent, uid, *reason)),
            State::Released | State::Counted => None,
        }
    }

    fn state(&self, uid: &SourceUid) -> Option<State> {
        self.record.deletions.get(&Hash::of(uid)).map(|verdict| verdict.state)
    }

    /// Releases the deletion of an original for all its copies, without counting it.
    pub(crate) fn release(&mut self, uid: &SourceUid) {
        if !self.is_released(uid) {
            let released = Verdict::new(Timestamp::UNIX_EPOCH, State::Released);
            self.change(&[Change::Deletion(Hash::of(uid), Some(released))]);
        }
    }

    /// Asks for a deletion. It waits for [`Self::decide`], unless there is a decision about its original.
    pub(crate) fn request(&mut self, removal: Removal, now: Timestamp) {
        let verdict = self.record.deletions.get(&Hash::of(&removal.uid));
        let is_covered = verdict.is_some_and(|verdict| verdict.covers(removal.cause.keys()));
        match self.state(&removal.uid) {
            _ if removal.cause == Cause::Moved => self.released.push(removal),
            Some(State::Released) if removal.cause.ends_original() && is_covered => {
                self.released.push(removal)
            }
            Some(State::Held(reason)) => self.held.add(removal.copy, removal.uid, removal.leaf, reason, now),
            Some(State::Released | State::Counted) | None => {
                if removal.budget.is_some_and(|budget| is_shared(budget.project)) {
                    self.burst.add(Hash::of(&removal.uid), now, self.waiting.is_empty());
                }
                if self.waiting.len() < MAX_COPIES {
                    self.waiting.insert(removal.copy.clone(), removal);
                    self.arrived = Some((self.arrived.map_or(now, |(first, _)| first), now));
                }
            }
        }
    }

    /// Holds the copy and returns true if the deletion of its original is held.
    pub(crate) fn join_held(&mut self, removal: &Removal, now: Timestamp) -> bool {
        let is_held = self.is_held(&removal.uid);
        if is_held {
            self.request(removal.clone(), now);
        }
        is_held
    }

    /// The deletions to carry out. Their copies are no longer held.
    pub(crate) fn take_released(&mut self) -> Vec<Removal> {
        self.released.iter().for_each(|removal| self.held.remove_copy_of(&removal.copy, &removal.uid));
        std::mem::take(&mut self.released)
    }

    /// Decides about the deletions that wait. `is_defined` is false for a kind whose CRD is missing or is being
    /// deleted, with all its resources. The result has no decisions before [`Self::due`].
    pub(crate) fn decide(&self, now: Timestamp, is_defined: impl Fn(Kind) -> bool) -> Decided {
        let mut decided =
            Decided { record: self.record.clone(), revision: self.revision, ..Decided::default() };
        decided.is_news = self.has_unwritten();
        if self.due(now).is_none_or(|due| due > now) {
            return decided;
        }
        let is_too_many = self.over_limit(now);
        let decide = |removal: &Removal| {
            // The CRD of the control plane says nothing about originals on a cluster.
            let reason = if matches!(removal.cause, Cause::MapDeleted(keys) if self.fleet_maps.were_last(keys))
            {
                Some(Reason::LastKeys)
            } else if self.repeats_held_edit(removal) {
                Some(Reason::TooMany)
            } else if removal.cause == Cause::AtControlPlane || is_defined(removal.copy.1.kind) {
                is_too_many(removal).then_some(Reason::TooMany)
            } else {
                Some(Reason::DefinitionDeleted)
            };
            (removal.clone(), reason)
        };
        decided.removals = self.waiting.values().map(decide).collect();
        let keys = most_keys(self.waiting_keys());
        let verdict = |(removal, reason): &(Removal, Option<Reason>)| {
            let state = match reason {
                Some(reason) => State::Held(*reason),
                None if removal.cause.ends_original() => State::Released,
                None => State::Counted,
            };
            let (hash, mut verdict) = (Hash::of(&removal.uid), Verdict::new(now, state));
            verdict.keys = keys.get(&hash).copied().unwrap_or_default();
            verdict.project = removal.budget.map_or(0, |budget| budget.project);
            Change::Deletion(hash, Some(verdict))
        };
        // Copies of one original share a decision, and one that is counted has the last word.
        let (counted, others): (Vec<_>, Vec<_>) =
            decided.removals.iter().partition(|(it, _)| it.budget.is_some());
        decided.changes = others.into_iter().chain(counted).map(verdict).collect();
        let held_edits = decided.removals.iter().filter_map(|(removal, reason)| {
            let reason = reason.filter(|_| matches!(removal.cause, Cause::KeysRemoved(_)))?;
            let mut held = Verdict::new(Timestamp::UNIX_EPOCH, State::Held(reason));
            held.keys = keys.get(&Hash::of(&removal.uid)).copied().unwrap_or_default();
            Some(Change::Deletion(Hash::of(&key_removal::id_of_edits(&removal.copy.1)), Some(held)))
        });
        decided.changes.extend(held_edits);
        decided.record.apply(&decided.changes, |hash| self.seen.contains(hash));
        decided.is_news |= !decided.changes.is_empty();
        decided
    }

    /// True for a later version of a map whose edit is held, unless it lacks fewer keys: then somebody has corrected it.
    fn repeats_held_edit(&self, removal: &Removal) -> bool {
        let held = self.record.deletions.get(&Hash::of(&key_removal::id_of_edits(&removal.copy.1)));
        held.is_some_and(|held| removal.cause.keys() >= held.keys)
    }

    /// Puts decisions into effect. `is_written` is false if this process may not write the record: then they are valid until
    /// it ends.
    pub(crate) fn commit(&mut self, decided: Decided, is_written: bool, now: Timestamp) {
        let Decided { removals, changes, record, revision, .. } = decided;
        let is_unchanged = self.revision == revision;
        self.change(&changes);
        if is_written {
            self.stored = record;
            self.written = if is_unchanged { self.revision } else { revision };
        }
        for (removal, reason) in removals {
            let waits = self.waiting.contains_key(&removal.copy);
            if self.waiting.get(&removal.copy) == Some(&removal) {
                self.waiting.remove(&removal.copy);
            }
            match reason {
                // The agent has the next original since the decision began.
                Some(_) if !waits => {}
                Some(reason) => {
                    // It was for an earlier deletion, which people could see.
                    self.discard_confirmation(&removal.copy.0, &removal.uid);
                    self.held.add(removal.copy, removal.uid, removal.leaf, reason, now);
                }
                None => self.released.push(removal),
            }
        }
        if self.waiting.is_empty() {
            self.arrived = None;
        }
    }

    /// Holds the deletions of all originals that are missing now, unless there is a decision about them.
    pub(crate) fn hold_missing(&mut self, existing: &[Arc<Object>], now: Timestamp) {
        let existing: BTreeSet<Hash> = existing.iter().map(|object| Hash::of(&object.origin_uid())).collect();
        let is_open = |hash: &&Hash| !existing.contains(*hash) && !self.record.deletions.contains_key(*hash);
        let held = Verdict::new(now, State::Held(Reason::DefinitionDeleted));
        // The newest ones, because older decisions must not lose their place.
        let missing = self.record.originals.iter().rev().filter(is_open).take(MAX_COPIES / 2);
        let missing: Vec<Change> = missing.map(|hash| Change::Deletion(*hash, Some(held))).collect();
        self.change(&missing);
    }

    /// The agent has the original, or has deleted its copy. Returns true if the copy was held.
    pub(crate) fn release_copy(&mut self, copy: &CopyId) -> bool {
        self.waiting.remove(copy);
        let Some(held) = self.held.remove(copy) else { return false };
        // An agent that lost no keys by a state says nothing about the copies of others.
        if self.is_held(&held.uid) && copy.1.kind.info().counted == Counted::Objects {
            self.change(&[Change::Deletion(Hash::of(&held.uid), None)]);
        }
        if self.is_held(&key_removal::id_of_edits(&copy.1))
            && self.held.matching(|it, _| it.1 == copy.1).is_empty()
        {
            self.release_edits(&copy.1);
        }
        true
    }

    /// The next edit of this map is counted afresh.
    fn release_edits(&mut self, map: &ResourceKey) {
        let edits = key_removal::id_of_edits(map);
        if self.is_held(&edits) {
            self.change(&[Change::Deletion(Hash::of(&edits), None)]);
        }
    }

    /// Takes over the confirmations in the ConfigMap. People confirm what is `listed`, so a confirmation is not valid for a
    /// later deletion, which is held for another reason.
    pub(crate) fn set_confirmed(&mut self, stored: &Confirmed, listed: &[HeldDeletion]) {
        self.used_confirmations.retain(|it| stored.contains_key(it));
        let (shown, known) = (possible(listed), std::mem::take(&mut self.confirmed));
        for (it, stored) in stored.iter().filter(|(it, _)| !self.used_confirmations.contains(*it)) {
            let stored = Some(stored).filter(|reasons| !reasons.is_empty());
            // They have to be stored.
            self.held.is_changed |= stored.is_none();
            let valid = stored.or_else(|| shown.get(it)).or_else(|| known.get(it));
            self.confirmed.insert(it.clone(), valid.cloned().unwrap_or_default());
        }
        let unlisted: Vec<_> =
            self.confirmed.extract_if(.., |_, reasons| reasons.is_empty()).map(|(it, _)| it).collect();
        self.used_confirmations.extend(unlisted);
    }

    /// The entry of the ConfigMap without the confirmations that are not valid any more.
    pub(crate) fn update_confirmed(&self, mut stored: Confirmed) -> Confirmed {
        stored.retain(|it, _| !self.used_confirmations.contains(it));
        for (it, reasons) in &mut stored {
            reasons.extend(self.confirmed.get(it).into_iter().flatten());
        }
        stored
    }

    /// True for a listed deletion about which nobody has decided yet.
    pub(crate) fn is_open(&self, held: &HeldDeletion) -> bool {
        !self.is_confirmed(&held.agent, &held.uid, held.reason)
            && (!held.reason.is_decision() || self.is_held(&held.uid))
    }

    pub(crate) fn is_confirmed(&self, agent: &AgentName, uid: &SourceUid, reason: Reason) -> bool {
        let confirmations = Confirmation::of_copy(uid, agent);
        confirmations.iter().any(|it| self.confirmed.get(it).is_some_and(|reasons| reasons.contains(&reason)))
    }

    /// True if the agent may hear of the original's deletion.
    pub(crate) fn is_released_for(&self, agent: &AgentName, uid: &SourceUid) -> bool {
        self.is_released(uid)
            || matches!(self.state(uid), Some(State::Held(reason)) if self.is_confirmed(agent, uid, reason))
    }

    /// The originals with a held copy that nobody has confirmed. An Application has one workload, so its deletion is not divided.
    pub(crate) fn with_unconfirmed_copies(&self) -> BTreeSet<SourceUid> {
        let is_open = |(agent, key): &CopyId, held: &HeldCopy| {
            key.kind != Kind::Application && !self.is_confirmed(agent, &held.uid, held.reason)
        };
        self.held.matching(is_open).into_iter().map(|(_, held)| held.uid).collect()
    }

    /// The held copies whose deletion a person has confirmed.
    pub(crate) fn confirmed(&self) -> Vec<(CopyId, HeldCopy)> {
        self.held.matching(|(agent, _), held| self.is_confirmed(agent, &held.uid, held.reason))
    }

    /// An agent was accepted. If its cluster has its own copies, a refusal about them was due to a mistake that is corrected,
    /// so a confirmation of that time is not valid any more.
    pub(crate) fn end_refusals(
        &mut self,
        agent: &AgentName,
        copies: &[SourceUid],
        are_own: bool,
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        self.held.remove_refusals(agent, copies, is_connected);
        let is_about_refusal =
            |uid| [Reason::OtherAgent, Reason::OtherMode].iter().any(|it| self.is_confirmed(agent, uid, *it));
        let outdated: Vec<&SourceUid> =
            copies.iter().filter(|uid| are_own && is_about_refusal(uid)).collect();
        outdated.into_iter().for_each(|uid| self.discard_confirmation(agent, uid));
    }

    /// Call when the deletion was carried out: the confirmation does not apply to later ones.
    pub(crate) fn discard_confirmation(&mut self, agent: &AgentName, uid: &SourceUid) {
        for confirmation in Confirmation::of_copy(uid, agent) {
            if self.confirmed.remove(&confirmation).is_some() {
                self.used_confirmations.insert(confirmation);
                self.held.is_changed = true;
            }
        }
    }

    /// Releases the confirmed deletion of a held copy. It is not counted. `is_for_all`: the decision about the original
    /// changes, too, so that clusters which are off follow.
    pub(crate) fn release_confirmed(&mut self, removal: Removal, is_for_all: bool) {
        self.held.remove(&removal.copy);
        if is_for_all {
            self.release_edits(&removal.copy.1);
            match removal.cause.ends_original() {
                true => self.release(&removal.uid),
                false => self.change(&[Change::Deletion(Hash::of(&removal.uid), None)]),
            }
        }
        self.released.push(removal);
    }

    /// True if the caller has something to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.questions.is_empty()
            || !self.released.is_empty()
            || self.arrived.is_some()
            || self.held.is_changed
            || self.has_unwritten()
    }
}
