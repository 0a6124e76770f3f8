//! The principal's answers that the agent stores for one Application: which of them serves a request ("call") of the application
//! controller, and which is replaced by a new one. Each answer is in a numbered slot with its own Secret. This module does no
//! I/O.
//!
//! Only the newest answer for the spec knows which commit a branch is at. With an older one, automated sync would roll the cluster
//! back. So that answer has a slot of its own, and no other takes its place when it is lost.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::Application;
use tiphys_proto::manifests::{Answer, Previous, Rendered, Stored};
use tokio::time::Instant;

use super::history::{Deployment, SPARE, has_revisions, is_replaced_by, sources};
use super::wanted::{Call, Lookup, Match, Wanted};

/// The most answers of the principal that are stored for one Application: the newest for its spec, that of the last sync, the
/// spare ones, and those for a history of 100 entries. Only as many slots are used as the Application needs.
pub(super) const SLOTS: usize = 2 + SPARE + 100;
/// The number of the slot that has the newest answer for the Application's spec.
pub(super) const NEWEST: usize = 0;
/// For this long after the principal was asked, the application controller's further requests in the same comparison
/// are served from the same answer, without asking again.
const ROUND_TIME: Duration = Duration::from_secs(10);
/// How long an answer for a spec that names a commit or a version is served without asking the principal again. The controller
/// calls after each change of a workload, which would be too often.
const PINNED_FOR: Duration = Duration::from_mins(3);

/// The stored answers for one Application, by the number of their slot. The list ends with the last slot that can have a Secret.
#[derive(Debug, Default)]
pub(super) struct Slots(Vec<Option<Slot>>);

/// One stored answer of the principal, with the manifests of all sources of an Application.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) stored: Arc<Stored>,
    /// The answer is also in the slot's Secret, so it survives a restart.
    pub(super) is_persisted: bool,
    /// When the principal was last asked for a newer answer, even if that has failed. It is `None` if this process has not asked
    /// yet, as for an answer that was read from its Secret.
    checked: Option<Instant>,
    /// The series of requests that this answer is serving, or `None` if none has begun.
    round: Option<Round>,
}

impl Slot {
    pub(super) fn new(stored: Stored, is_persisted: bool) -> Self {
        Self { stored: Arc::new(stored), is_persisted, checked: None, round: None }
    }
}

/// A series of requests in which the application controller asks for the sources of an Application in their order. The principal
/// is asked only once in a round, because its answer has all sources.
#[derive(Clone, Copy, Debug)]
struct Round {
    /// When the principal was asked.
    asked: Instant,
    /// The principal was asked for a hard refresh. Only `GenerateManifest` says so, and not the call before it.
    is_hard: bool,
    /// The request that was served last.
    last: Step,
}

/// The position of a request in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    /// The index of the source in the answer.
    source: usize,
    call: Call,
}

/// The stored manifests of one source that match a request ("call") of the application controller.
#[derive(Clone, Debug)]
pub(super) struct Found {
    /// The number of the slot that has the manifests.
    pub(super) slot: usize,
    pub(super) rendered: Rendered,
    /// The Argo CD installation ID with which the manifests were rendered.
    pub(super) installation: String,
    /// The call names the exact commit of these manifests, and not a branch or a range that may have moved.
    pub(super) is_commit: bool,
    step: Step,
    /// The slot's round, if this call continues it with a later step.
    round: Option<Round>,
    /// The manifests were rendered for the cluster's present Kubernetes version and APIs.
    is_of_cluster: bool,
    /// When the principal was last asked for a newer answer, or `None` if this process has not asked since it loaded this one.
    checked: Option<Instant>,
}

impl Found {
    /// Returns true if these manifests can be served without asking the principal. They must have been rendered for the cluster's
    /// present version and APIs. In addition, they must be of the wanted commit, or the principal must just have been asked for
    /// an earlier step of the same comparison.
    ///
    /// A matching commit is not enough for a hard refresh. If the spec itself names that commit, it is enough only for
    /// `PINNED_FOR` after the principal was last asked.
    pub(super) fn is_current(&self, wanted: &Wanted, now: Instant) -> bool {
        let is_recently_checked =
            self.checked.is_some_and(|checked| now.duration_since(checked) < PINNED_FOR);
        let is_valid_commit =
            self.is_commit && !wanted.query.no_cache && (!wanted.is_target() || is_recently_checked);
        let continues_round = self.round.is_some_and(|round| now.duration_since(round.asked) < ROUND_TIME);
        self.is_of_cluster && (is_valid_commit || continues_round)
    }
}

/// The stored manifests of one source at the revisions of the Application's last sync.
#[derive(Debug)]
pub(super) struct Synced {
    pub(super) rendered: Rendered,
    /// A user has chosen these manifests over those of the branch, as in a rollback.
    pub(super) is_chosen: bool,
}

/// The rank of a slot when a new answer needs room. The first of these variants is overwritten first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Eviction {
    /// The slot has the same commits as the new answer, which makes it obsolete.
    SameCommits,
    /// No deployment needs the slot, and the Application has at least [`SPARE`] such slots.
    Spare {
        written: u64,
    },
    Empty,
    /// The slot is overwritten only if all [`SLOTS`] are in use.
    Kept {
        written: u64,
    },
}

impl Slots {
    pub(super) fn get(&self, number: usize) -> Option<&Slot> {
        self.0.get(number)?.as_ref()
    }

    fn get_mut(&mut self, number: usize) -> Option<&mut Slot> {
        self.0.get_mut(number)?.as_mut()
    }

    /// Returns the numbers of all slots that can have a Secret.
    pub(super) fn numbers(&self) -> Range<usize> {
        0..self.0.len()
    }

    /// Records that the slot `number` can have a Secret, even if that is damaged and the slot stays empty.
    pub(super) fn reserve(&mut self, number: usize) {
        if self.0.len() <= number {
            self.0.resize(number + 1, None);
        }
    }

    pub(super) fn set(&mut self, number: usize, slot: Option<Slot>) {
        self.reserve(number);
        self.0[number] = slot;
    }

    /// Records whether the Secret of a slot has its answer. An empty slot stays as it is.
    pub(super) fn set_persisted(&mut self, number: usize, is_persisted: bool) {
        if let Some(slot) = self.get_mut(number) {
            slot.is_persisted = is_persisted;
        }
    }

    /// Returns the slots that have an answer, with their numbers.
    fn filled(&self) -> impl Iterator<Item = (usize, &Slot)> {
        self.0.iter().enumerate().filter_map(|(number, slot)| Some((number, slot.as_ref()?)))
    }

    /// Returns the best stored manifests for a request of the application controller. It prefers those for the cluster's present
    /// version, then the newest answer for the spec, and then the one that was written last.
    pub(super) fn find(&self, wanted: &Wanted) -> Option<Found> {
        let matching = self.filled().filter_map(|(number, _)| {
            let lookup = if number == NEWEST { Lookup::CommitOrName } else { Lookup::CommitOnly };
            self.find_at(number, wanted, lookup)
        });
        let written = |found: &Found| self.get(found.slot).map(|slot| slot.stored.written);
        matching.min_by_key(|found| (!found.is_of_cluster, found.slot != NEWEST, Reverse(written(found))))
    }

    /// Returns the manifests for a call from the slot `number`, or `None` if that slot does not have them.
    pub(super) fn find_at(&self, number: usize, wanted: &Wanted, lookup: Lookup) -> Option<Found> {
        let Slot { stored, checked, round, .. } = self.get(number)?;
        let Match { index, is_commit } = wanted.find_stored(stored, lookup)?;
        let answer = stored.answer.as_ref()?;
        let mut rendered = answer.sources[index].clone();
        if is_commit {
            // The wanted commit can be one of the answer's earlier ones.
            rendered.revision.clone_from(&wanted.revision);
        }
        let step = Step { source: index, call: wanted.call };
        Some(Found {
            slot: number,
            rendered,
            installation: answer.installation.clone(),
            is_commit,
            step,
            round: round.filter(|round| round.last < step && (round.is_hard || !wanted.query.no_cache)),
            is_of_cluster: stored.cluster == wanted.cluster,
            checked: *checked,
        })
    }

    /// Records that the principal was asked at `now` for a newer answer than that in the slot `number`.
    pub(super) fn set_checked(&mut self, number: usize, now: Instant) {
        if let Some(slot) = self.get_mut(number) {
            slot.checked = Some(now);
        }
    }

    /// Records that the application controller gets `found`, so that its further requests can use the same answer.
    ///
    /// `asked` is the time at which the principal was asked for this very request, which begins a new round. Without it, the
    /// request continues the slot's round or ends it.
    pub(super) fn set_served(&mut self, wanted: &Wanted, found: &Found, asked: Option<Instant>) {
        let round = match asked {
            Some(asked) => Some(Round { asked, is_hard: wanted.query.no_cache, last: found.step }),
            None => found.round.map(|round| Round { last: found.step, ..round }),
        };
        if let Some(slot) = self.get_mut(found.slot) {
            slot.round = round;
        }
    }

    /// Returns the sources of the newest answer for the spec.
    fn newest_sources(&self) -> impl Iterator<Item = &Rendered> {
        self.get(NEWEST).into_iter().flat_map(|slot| sources(&slot.stored))
    }

    /// Returns the revisions of the newest answer for the spec, under which the repo-server has cached its manifests.
    pub(super) fn previous(&self) -> Vec<Previous> {
        let previous = |rendered: &Rendered| Previous {
            revision: rendered.revision.clone(),
            last_change: rendered.last_change.clone(),
        };
        self.newest_sources().map(previous).collect()
    }

    /// Returns true if the newest answer for the spec can become outdated, because a source names a branch, a tag or a range.
    pub(super) fn follows_branch(&self) -> bool {
        self.newest_sources().any(|rendered| rendered.named != rendered.revision)
    }

    /// Returns true if an answer is for the same sources and destination as the newest one.
    pub(super) fn is_for_same_spec(&self, answer: &Answer) -> bool {
        let Some(newest) = self.get(NEWEST).and_then(|slot| slot.stored.answer.as_ref()) else {
            return false;
        };
        let specs = answer.sources.iter().map(|rendered| &rendered.source);
        newest.namespace == answer.namespace
            && newest.sources.iter().map(|rendered| &rendered.source).eq(specs)
    }

    /// Returns the compressed manifests in all slots, by their digests.
    pub(super) fn manifests(&self) -> BTreeMap<Bytes, Bytes> {
        let all = self.filled().flat_map(|(_, slot)| sources(&slot.stored));
        all.map(|rendered| (rendered.digest.clone(), rendered.manifests.clone())).collect()
    }

    /// Returns the timestamp for the next answer, in milliseconds since 1970. It is `now`, or later if that is needed to be after
    /// all stored answers.
    pub(super) fn next_time(&self, now: Timestamp) -> u64 {
        let later = self.filled().map(|(_, slot)| slot.stored.written.saturating_add(1));
        later.fold(now.as_millisecond().unsigned_abs(), u64::max)
    }

    /// Chooses the slot for an answer that is not the newest for the spec. The answers for the Application's history and for its
    /// last sync stay, and so do the most recent other ones.
    pub(super) fn room_for(&self, answer: &Stored, application: &Object) -> usize {
        let deployed = self.deployed(application);
        let is_spare = |number: usize| number != NEWEST && !deployed.contains(&number);
        let has_enough_spare = self.filled().filter(|(number, _)| is_spare(*number)).count() >= SPARE;
        let eviction = |number: &usize| {
            let Some(Slot { stored, .. }) = self.get(*number) else { return Eviction::Empty };
            if is_replaced_by(stored, answer) {
                Eviction::SameCommits
            } else if has_enough_spare && is_spare(*number) {
                Eviction::Spare { written: stored.written }
            } else {
                Eviction::Kept { written: stored.written }
            }
        };
        (NEWEST + 1..SLOTS).min_by_key(eviction).unwrap_or(SLOTS - 1)
    }

    /// Returns the numbers of the slots that no deployment needs, except for the [`SPARE`] most recent ones. A lower
    /// `revisionHistoryLimit` leaves such slots behind.
    pub(super) fn surplus(&self, application: &Object) -> Vec<usize> {
        let deployed = self.deployed(application);
        let mut spare: Vec<_> =
            self.filled().filter(|(number, _)| *number != NEWEST && !deployed.contains(number)).collect();
        spare.sort_by_key(|(_, slot)| Reverse(slot.stored.written));
        spare.into_iter().skip(SPARE).map(|(number, _)| number).collect()
    }

    /// Returns the numbers of the slots that the Application's deployments need: for each, the last one written with its manifests.
    fn deployed(&self, application: &Object) -> BTreeSet<usize> {
        let status = Application::of(application).status();
        let mut numbers = BTreeSet::new();
        for deployment in Deployment::all(&status) {
            numbers.extend(self.number_of(&deployment));
        }
        numbers
    }

    /// Returns the number of the slot that was written last with the manifests of a deployment.
    fn number_of(&self, deployment: &Deployment<'_>) -> Option<usize> {
        let matching = self.filled().filter(|(_, slot)| deployment.is_in(&slot.stored));
        matching.max_by_key(|(_, slot)| slot.stored.written).map(|(number, _)| number)
    }

    /// Returns the manifests that the last sync had for the source of `found`, or `None` if they are not stored.
    pub(super) fn synced(&self, found: &Found, application: &Object) -> Option<Synced> {
        let status = Application::of(application).status();
        let state = status.operation_state()?;
        let number = self.number_of(&Deployment::last_sync(&status)?)?;
        let stored = &self.get(number)?.stored;
        let rendered = sources(stored).nth(found.step.source)?;

        // An answer is written to another slot at the moment when a newer one takes its place.
        let is_after_writing = |time: Timestamp| time.as_millisecond().unsigned_abs() > stored.written;
        let was_outdated = number != NEWEST && state.started_at().parse().is_ok_and(is_after_writing);
        let is_other_revision = rendered.named != found.rendered.named;
        let is_chosen = !state.operation().is_automated() && (was_outdated || is_other_revision);
        Some(Synced { rendered: rendered.clone(), is_chosen })
    }

    /// Returns true if the newest stored answer is outdated for the wanted branch: since it was written, Argo CD has compared
    /// other commits, or deployed some that no stored answer has. That happens if the controller has used another repo-server in
    /// between, or if the Secret was restored from a backup.
    pub(super) fn is_overtaken(&self, wanted: &Wanted, application: &Object) -> bool {
        let Some(Slot { stored: newest, .. }) = self.get(NEWEST) else { return false };
        if wanted.find_stored(newest, Lookup::CommitOrName).is_none_or(|found| found.is_commit) {
            return false;
        }
        let is_after_newest = |time: Timestamp| time.as_millisecond().unsigned_abs() > newest.written;
        let status = Application::of(application).status();

        let has_compared_other = status.reconciled_at().is_some_and(is_after_newest)
            && status.sync().status().is_some_and(|sync| sync.is_compared())
            && !has_revisions(newest, status.sync().revisions());
        // An error replaces the result of the comparison, but not the history.
        let has_deployed_other = status.history().next_back().is_some_and(|last| {
            last.deployed_at().is_some_and(is_after_newest)
                && !self.filled().any(|(_, slot)| has_revisions(&slot.stored, last.revisions()))
        });
        has_compared_other || has_deployed_other
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::tests::{stored, with_history};
    use super::*;

    /// Stores an answer that is not the newest, and returns its slot.
    fn add(slots: &mut Slots, mut answer: Stored, application: &Object) -> usize {
        answer.written = slots.next_time(Timestamp::UNIX_EPOCH);
        let number = slots.room_for(&answer, application);
        slots.set(number, Some(Slot::new(answer, true)));
        number
    }

    #[test]
    fn answers_of_the_history_outlast_other_commits() {
        let paths: Vec<String> = (0..25).map(|number| format!("release-{number}")).collect();
        let history: Vec<[&str; 2]> = paths.iter().map(|path| [path.as_str(), "first"]).collect();
        let application = with_history(&history);
        let mut slots = Slots::default();
        for path in &paths {
            add(&mut slots, stored(path, "first"), &application);
        }
        for number in 0..50 {
            add(&mut slots, stored("release-24", &number.to_string()), &application);
        }
        assert_eq!(slots.deployed(&application).len(), 25);
        assert_eq!(slots.filled().count(), 25 + SPARE);

        let shortened = with_history(&history[1..]);
        assert_eq!(add(&mut slots, stored("next", "first"), &shortened), 1, "the oldest entry has left");
    }

    #[test]
    fn shorter_history_makes_the_oldest_answers_surplus() {
        let history = ["a", "b", "c", "d", "e", "f"].map(|path| [path, "first"]);
        let application = with_history(&history);
        let mut slots = Slots::default();
        slots.set(NEWEST, Some(Slot::new(stored("newest", "first"), true)));
        for [path, revision] in history {
            add(&mut slots, stored(path, revision), &application);
        }
        assert!(slots.surplus(&application).is_empty());
        assert_eq!(slots.surplus(&with_history(&history[..1])), [4, 3, 2]);
    }
}
