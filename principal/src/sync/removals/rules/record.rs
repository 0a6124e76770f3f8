//! The originals that a control plane has or had, and the decisions about their deletions. Kept across restarts.
//!
//! An original can be missing because it was deleted, or because the control plane is new or was restored from an older
//! state. The record is stored beside the originals and restored with them, so it tells these cases apart.
//!
//! A UID is kept as 8 bytes of its SHA-256: 10,000 originals take 80 kB.

use std::collections::BTreeMap;

use indexmap::{IndexMap, IndexSet};
use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};
use tiphys_admin::held_deletion::Reason;
use tiphys_core::model::SourceUid;

/// Entry with the originals. It was the only one in earlier releases.
const ORIGINALS: &str = "uids";
/// Entries with the deletions of each [`State`]. Those that are held have the name of the reason.
const RELEASED: &str = "released";
const COUNTED: &str = "counted";
/// Entry with [`Record::since`].
const SINCE: &str = "since";
/// Entry with [`Verdict::keys`] of the newest [`MAX_WITH_KEYS`] decisions. The others are made again if they released keys.
const KEYS: &str = "keys";
/// The same for [`Verdict::project`].
const PROJECTS: &str = "projects";
const MAX_WITH_KEYS: usize = 1024;
/// The entries with a number of some decisions.
const NUMBERS: [(&str, Field); 2] = [(KEYS, |it| &mut it.keys), (PROJECTS, |it| &mut it.project)];
type Field = fn(&mut Verdict) -> &mut u32;
/// Most originals and deletions of each kind. The oldest are removed first. Together they fit into a ConfigMap.
const MAX_ORIGINALS: usize = 64 * 1024;
const MAX_HELD: usize = 32 * 1024;
const MAX_OTHERS: usize = 8 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Hash(u64);

impl Hash {
    pub(super) fn of(uid: &SourceUid) -> Self {
        Self(Sha256::digest(&uid.0).iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }
}

/// A decision about the deletion of an original. It applies to all its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Released,
    /// Copies were deleted although the original exists.
    Counted,
    Held(Reason),
}

impl State {
    fn name(self) -> &'static str {
        match self {
            Self::Released => RELEASED,
            Self::Counted => COUNTED,
            Self::Held(reason) => reason.as_str(),
        }
    }

    fn parse(name: &str) -> Option<Self> {
        let held = Reason::ALL.into_iter().map(Self::Held);
        held.chain([Self::Released, Self::Counted]).find(|state| state.name() == name)
    }
}

pub(super) fn seconds(time: Timestamp) -> u32 {
    u32::try_from(time.as_second()).unwrap_or_default()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// In seconds since 1970.
    at: u32,
    pub(super) state: State,
    /// Most keys that a copy loses by it. Zero for kinds without keys.
    pub(super) keys: u32,
    /// The budget to which it counts; zero for none.
    pub(super) project: u32,
}

impl Verdict {
    pub(super) fn new(at: Timestamp, state: State) -> Self {
        Self { at: seconds(at), state, keys: 0, project: 0 }
    }

    /// True if a copy may lose this many keys by it. Confirmed deletions have no time, and no limit.
    pub(super) fn covers(&self, keys: u32) -> bool {
        keys <= self.keys || self.at == 0
    }

    /// True if it is one of the deletions that are counted at this time. The clocks of principals differ a little.
    pub(super) fn counts(&self, now: Timestamp, window: SignedDuration) -> bool {
        let is_deletion =
            matches!(self.state, State::Released | State::Counted | State::Held(Reason::TooMany));
        is_deletion && self.is_recent(now, window)
    }

    pub(super) fn is_recent(&self, now: Timestamp, window: SignedDuration) -> bool {
        (now.as_second() - i64::from(self.at)).abs() <= window.as_secs()
    }
}

/// Binary entries by name, as in a ConfigMap.
pub(crate) type Entries = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(super) originals: IndexSet<Hash>,
    pub(super) deletions: IndexMap<Hash, Verdict>,
    /// Earlier deletions may be missing, in seconds since 1970. `None` if all may be missing, as in the records of earlier
    /// releases.
    pub(super) since: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Original(Hash),
    /// `None`: the original exists again.
    Deletion(Hash, Option<Verdict>),
}

impl Record {
    pub(crate) fn read(entries: &Entries) -> Self {
        let originals = entries.get(ORIGINALS).map(|bytes| bytes.as_chunks::<8>().0).unwrap_or_default();
        let mut deletions = IndexMap::new();
        for (name, bytes) in entries {
            let Some(state) = State::parse(name) else { continue };
            for [hash @ .., a, b, c, d] in bytes.as_chunks::<12>().0 {
                let at = u32::from_be_bytes([*a, *b, *c, *d]);
                deletions.insert(Hash(u64::from_be_bytes(*hash)), Verdict { at, state, keys: 0, project: 0 });
            }
        }
        for (name, field) in NUMBERS {
            for [hash @ .., a, b, c, d] in
                entries.get(name).map(|bytes| bytes.as_chunks::<12>().0).unwrap_or_default()
            {
                if let Some(verdict) = deletions.get_mut(&Hash(u64::from_be_bytes(*hash))) {
                    *field(verdict) = u32::from_be_bytes([*a, *b, *c, *d]);
                }
            }
        }
        Self {
            originals: originals.iter().map(|bytes| Hash(u64::from_be_bytes(*bytes))).collect(),
            deletions,
            since: entries.get(SINCE).and_then(|since| Some(u32::from_be_bytes(*since.first_chunk()?))),
        }
    }

    pub(crate) fn entries(&self) -> Entries {
        let originals = self.originals.iter().flat_map(|hash| hash.0.to_be_bytes()).collect();
        let mut entries = Entries::from([(ORIGINALS.to_owned(), originals)]);
        entries.extend(self.since.map(|since| (SINCE.to_owned(), since.to_be_bytes().into())));
        for (hash, verdict) in &self.deletions {
            let entry = entries.entry(verdict.state.name().to_owned()).or_default();
            entry.extend(hash.0.to_be_bytes());
            entry.extend(verdict.at.to_be_bytes());
        }
        for (name, field) in NUMBERS {
            let numbers =
                self.deletions.iter().map(|(hash, verdict)| (verdict.at, hash, *field(&mut { *verdict })));
            let mut numbers: Vec<_> = numbers.filter(|(_, _, number)| *number > 0).collect();
            numbers.sort_by_key(|(at, ..)| *at);
            for (_, hash, number) in numbers.into_iter().rev().take(MAX_WITH_KEYS) {
                let entry = entries.entry(name.to_owned()).or_default();
                entry.extend(hash.0.to_be_bytes());
                entry.extend(number.to_be_bytes());
            }
        }
        entries
    }

    /// The record for a site that was on standby: meanwhile the other one has decided about deletions.
    #[must_use]
    pub(crate) fn without_deletions(self) -> Self {
        Self { originals: self.originals, ..Self::default() }
    }

    /// The changes that lead from `base` to this record. Originals are never removed by them.
    pub(super) fn changes_since(&self, base: &Self) -> Vec<Change> {
        let added = self.originals.iter().filter(|hash| !base.originals.contains(*hash));
        let decided =
            self.deletions.iter().filter(|(hash, verdict)| base.deletions.get(*hash) != Some(*verdict));
        let withdrawn = base.deletions.keys().filter(|hash| !self.deletions.contains_key(*hash));
        let added = added.map(|hash| Change::Original(*hash));
        let decided = decided.map(|(hash, verdict)| Change::Deletion(*hash, Some(*verdict)));
        added.chain(decided).chain(withdrawn.map(|hash| Change::Deletion(*hash, None))).collect()
    }

    /// `is_seen` is true for originals that exist, which are removed last if there are too many.
    pub(super) fn apply(&mut self, changes: &[Change], is_seen: impl Fn(&Hash) -> bool) {
        for change in changes {
            match *change {
                Change::Original(hash) => _ = self.originals.insert(hash),
                Change::Deletion(hash, Some(verdict)) => _ = self.deletions.insert(hash, verdict),
                Change::Deletion(hash, None) => _ = self.deletions.shift_remove(&hash),
            }
        }
        let mut surplus = self.originals.len().saturating_sub(MAX_ORIGINALS);
        if surplus > 0 {
            self.originals.retain(|hash| is_seen(hash) || !take_one(&mut surplus));
            self.originals.drain(..surplus);
        }
        if self.deletions.len() > MAX_OTHERS {
            let is_held = |verdict: &Verdict| matches!(verdict.state, State::Held(_));
            let held = self.deletions.values().filter(|verdict| is_held(verdict)).count();
            let mut held_surplus = held.saturating_sub(MAX_HELD);
            let mut surplus = (self.deletions.len() - held).saturating_sub(MAX_OTHERS);
            self.deletions.retain(|_, verdict| {
                !take_one(if is_held(verdict) { &mut held_surplus } else { &mut surplus })
            });
        }
    }
}

/// Returns false if nothing is left.
fn take_one(number: &mut usize) -> bool {
    let is_left = *number > 0;
    *number -= usize::from(is_left);
    is_left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_survives_config_map() {
        let verdict = |at: u32, state| Some(Verdict { at, state, keys: at - 7, project: at % 2 });
        let held = State::Held(Reason::TooMany);
        let mut record = Record { since: Some(7), ..Record::default() };
        record.apply(
            &[
                Change::Original(Hash(1)),
                Change::Original(Hash(2)),
                Change::Deletion(Hash(1), verdict(7, State::Released)),
                Change::Deletion(Hash(2), verdict(8, held)),
                Change::Deletion(Hash(3), verdict(9, State::Counted)),
                Change::Deletion(Hash(3), None),
            ],
            |_| true,
        );
        assert_eq!(record.deletions.len(), 2);
        assert_eq!(Record::read(&record.entries()), record);
        let earlier = Record::read(&[(ORIGINALS.to_owned(), vec![0; 16])].into());
        assert!(earlier.since.is_none() && earlier.originals.len() == 1);
    }

    #[test]
    fn oldest_entries_are_dropped_to_fit_config_map() {
        let mut record = Record::default();
        let state = |n: u64| if n.is_multiple_of(2) { State::Released } else { State::Held(Reason::TooMany) };
        let changes: Vec<Change> = (0..3 * MAX_ORIGINALS as u64)
            .flat_map(|n| {
                [
                    Change::Original(Hash(n)),
                    Change::Deletion(Hash(n), Some(Verdict { at: 0, state: state(n), keys: 1, project: 0 })),
                ]
            })
            .collect();
        record.apply(&changes, |hash| hash.0 < 5);
        let size: usize = record.entries().values().map(Vec::len).sum();
        assert!((900_000..1 << 20).contains(&size), "{size}");
        let kept: Vec<Option<&Hash>> = [0, 4, 5].map(|place| record.originals.get_index(place)).into();
        let oldest = Hash(2 * MAX_ORIGINALS as u64 + 5);
        assert_eq!(kept, [Some(&Hash(0)), Some(&Hash(4)), Some(&oldest)]);
    }
}
