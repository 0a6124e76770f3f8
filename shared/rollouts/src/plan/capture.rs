//! Notices that originals or branches have moved, and captures that as one change.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use jiff::{SignedDuration, Timestamp};
use tiphys_core::model::event::random_uuid;
use tiphys_core::text::counted;

use super::{Member, RolloutMemory, Step, Steps};
use crate::record::{Change, Entry, Next, Phase, State};
use crate::spec::{Revisions, Spec, short};

/// A change is captured when the originals have been still for this long: an ApplicationSet updates them one by one, and the first
/// wave must not miss its part.
const QUIET: SignedDuration = SignedDuration::from_secs(10);
/// At the latest, it is captured this long after the first difference.
const MAX_GATHERING: SignedDuration = SignedDuration::from_mins(2);
/// Pairs of revisions in a summary.
const SHOWN: usize = 2;
/// The most entries of [`Change::exact_revisions`]. Each Application can have its own, and the rollout's record must stay small.
const MAX_EXACT_REVISIONS: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Memory {
    difference: Option<Difference>,
    /// ID and content of the change that this process captures.
    captured: Option<(String, BTreeMap<String, Spec>)>,
}

#[derive(Debug)]
struct Difference {
    first: Timestamp,
    last: Timestamp,
    originals: u64,
}

impl Memory {
    pub(super) fn has(&self, change: &Change) -> bool {
        self.captured.as_ref().is_some_and(|(id, _)| *id == change.id)
    }
}

impl<'a> Step<'a> {
    pub(super) fn notice(&self, memory: &mut RolloutMemory, steps: &mut Steps) {
        if let Some(doubt) = self.snapshot.doubt {
            memory.capture = Memory::default();
            steps.waiting_for = Some(doubt.to_owned());
            return;
        }
        let is_incomplete = self.all_held().count() < self.clusters.iter().map(|it| it.members.len()).sum();
        if is_incomplete || !steps.edits.is_empty() {
            steps.waiting_for = Some("the records of the clusters are being written".to_owned());
            return;
        }
        let revisions = match self.resolve() {
            Ok(revisions) => revisions,
            Err(why) => {
                steps.waiting_for = Some(why);
                return;
            }
        };
        let pin = |(member, entry): (&Member<'a>, _)| {
            Some((*member, entry, member.application.original.pinned(&revisions)?))
        };
        let Some(wanted) = self.all_held().map(pin).collect::<Option<Vec<_>>>() else {
            let has_canary = self.clusters.iter().any(|it| it.wave == Some(0) && it.is_available());
            let why = match self.phase() {
                Some(Phase::RolledBack) if has_canary => {
                    "the scout looks for commits when its rollback has ended"
                }
                _ => "no cluster of the first wave is connected and not paused",
            };
            steps.waiting_for = Some(why.to_owned());
            return;
        };
        let last = self.state.change.as_ref();
        let is_due = self.state.is_proposed || self.phase() == Some(Phase::Capturing);
        if !is_due && !wanted.iter().any(|(_, entry, spec)| self.differs(entry, spec)) {
            memory.capture = Memory::default();
            if revisions != self.state.revisions && !last.is_some_and(Change::is_rejected) {
                steps.state = Some(State { revisions, ..self.state.clone() });
            }
            return;
        }
        let summary = summary(&wanted);
        steps.waiting_for = Some(format!("a change begins: {summary}"));
        if !self.is_still(&mut memory.capture) && !self.state.is_proposed {
            return;
        }
        let unfinished = last.filter(|change| change.phase == Phase::Capturing);
        let change = Change {
            number: unfinished
                .map_or_else(|| last.map_or(1, |it| it.number.saturating_add(1)), |it| it.number),
            id: random_uuid(),
            summary,
            revisions,
            exact_revisions: self.exact_revisions(&wanted),
            is_retry: self.state.is_proposed || unfinished.is_some_and(|change| change.is_retry),
            phase: Phase::Capturing,
            since: self.now,
            reason: String::new(),
            proposals: Vec::new(),
        };
        let specs = wanted.into_iter().map(|(member, _, spec)| (member.key.to_owned(), spec)).collect();
        memory.capture = Memory { difference: None, captured: Some((change.id.clone(), specs)) };
        memory.waves.begin(&change);
        steps.state = Some(State { is_proposed: false, ..self.with_change(change) });
    }

    /// After a rejection, this compares with the rejected change: that is not tried again, and taking it back is a change.
    fn differs(&self, entry: &Entry, wanted: &Spec) -> bool {
        match self.state.change.as_ref().filter(|change| change.is_rejected()) {
            Some(rejected) => {
                entry.next_of(rejected).map_or_else(|| entry.pinned(), |next| &next.spec) != wanted
            }
            None => entry.trial.is_some() || entry.accepted != *wanted,
        }
    }

    /// Returns the exact revisions in the originals of those Applications that a change to the `wanted` specs concerns.
    fn exact_revisions(&self, wanted: &[(Member<'_>, &Entry, Spec)]) -> Revisions {
        let mut revisions = Revisions::new();
        for (member, entry, spec) in wanted {
            // A retry differs only from the accepted spec, and a revert only from the rejected one.
            if entry.accepted != *spec || self.differs(entry, spec) {
                let exact = member.application.original.exact_revisions();
                revisions.extend(exact.map(|(name, revision)| (name, revision.to_owned())));
            }
        }
        revisions.into_iter().take(MAX_EXACT_REVISIONS).collect()
    }

    fn is_still(&self, memory: &mut Memory) -> bool {
        let mut hasher = DefaultHasher::new();
        for (member, entry) in self.all_held() {
            // The entries change while another principal is capturing.
            (member.key, &member.application.original, entry.next.as_ref().map(|next| &next.change))
                .hash(&mut hasher);
        }
        let originals = hasher.finish();
        let now = self.now;
        let difference = memory.difference.get_or_insert(Difference { first: now, last: now, originals });
        if difference.originals != originals {
            difference.originals = originals;
            difference.last = now;
        }
        let is_overdue =
            now.duration_since(difference.first) >= MAX_GATHERING && self.phase() != Some(Phase::Capturing);
        now.duration_since(difference.last) >= QUIET || is_overdue
    }

    /// Writes the change into all entries, then opens it.
    pub(super) fn capture(&self, change: &Change, memory: &Memory, steps: &mut Steps) {
        let Some((_, specs)) = &memory.captured else { return };
        let mut is_complete = true;
        for (member, entry) in self.all_held().filter(|(_, entry)| entry.next_of(change).is_none()) {
            let Some(spec) = specs.get(member.key).cloned() else { continue };
            let overruled =
                if change.is_retry { member.application.status.failure().map(str::to_owned) } else { None };
            let next = Next { supersedes: entry.trial.is_some(), overruled, ..Next::new(change, spec) };
            self.edit((member, entry), steps, |entry| entry.next = Some(next));
            is_complete = false;
        }
        steps.state = is_complete
            .then(|| self.with_change(Change { phase: Phase::Open, since: self.now, ..change.clone() }));
    }
}

/// The most frequent steps from one revision to another, and the number of edited specs.
fn summary(wanted: &[(Member<'_>, &Entry, Spec)]) -> String {
    let mut steps = BTreeMap::<_, usize>::new();
    let mut edited = 0;
    for (_, entry, spec) in wanted {
        let pairs = entry.accepted.targets().iter().zip(spec.targets());
        for pair in pairs.filter(|(from, to)| from != to) {
            *steps.entry(pair).or_default() += 1;
        }
        edited += usize::from(!entry.accepted.has_shape_of(spec));
    }
    let mut steps = Vec::from_iter(steps);
    steps.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let mut parts: Vec<_> =
        steps.iter().take(SHOWN).map(|((from, to), _)| format!("{} → {}", short(from), short(to))).collect();
    parts.extend((steps.len() > SHOWN).then(|| format!("{} more", steps.len() - SHOWN)));
    parts.extend((edited > 0).then(|| counted(edited, "edited spec")));
    tiphys_core::text::joined(parts, "back to the accepted specs")
}
