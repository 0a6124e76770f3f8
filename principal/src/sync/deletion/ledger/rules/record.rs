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
use tiphys_model::SourceUid;

/// The ConfigMap's entry with the hashes of the originals. Earlier releases read and write only this one.
const ORIGINALS: &str = "uids";
/// The entry with the released deletions. Held deletions are in entries that are named after their reasons.
const RELEASED: &str = "released";
/// The entry with the deletions that are [`Ruling::Counted`].
const COUNTED: &str = "counted";
/// The entry with [`DeletionRecord::since`].
const SINCE: &str = "since";
/// The entry with [`Verdict::keys`] of the newest decisions. If an older one has lost its number, a further removal of keys
/// has to be decided again.
const KEYS: &str = "keys";
/// The entry with [`Verdict::project`] of the newest decisions.
const PROJECTS: &str = "projects";
/// The most decisions in each of the entries [`KEYS`] and [`PROJECTS`].
const MAX_WITH_NUMBER: usize = 1024;
/// The most originals in the record. With the two limits for deletions, this makes the record fit into a ConfigMap.
const MAX_ORIGINALS: usize = 64 * 1024;
/// The most held deletions in the record. The oldest are dropped first.
const MAX_HELD: usize = 32 * 1024;
/// The most deletions in the record that are not held. The oldest are dropped first.
const MAX_OTHERS: usize = 8 * 1024;

/// The first 8 bytes of the SHA-256 of an original's UID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct UidHash(u64);

impl UidHash {
    pub(super) fn of(uid: &SourceUid) -> Self {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&Sha256::digest(&uid.0)[..8]);
        Self(u64::from_be_bytes(bytes))
    }
}

/// The result of a decision about the deletion of an original. It applies to all copies of that original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ruling {
    /// Agents may delete their copies.
    Released,
    /// Copies were deleted although the original exists. The deletion of a further copy needs a new decision.
    Counted,
    /// Agents keep their copies until a person confirms the deletion, or the original is back.
    Held(Reason),
}

impl Ruling {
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

/// Returns a time as the record stores it, in seconds since 1970.
pub(super) fn seconds(time: Timestamp) -> u32 {
    u32::try_from(time.as_second()).unwrap_or_default()
}

/// A decision about the deletion of an original, with the numbers by which it counts towards the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// When the decision was made, in seconds since 1970. It is zero for a [timeless](Self::timeless) one.
    at: u32,
    pub(super) state: Ruling,
    /// The most keys that one copy of a fleet map loses by the deletion. It is zero for other kinds.
    pub(super) keys: u32,
    /// The hash of the AppProject whose limit the deletion counts towards, or zero if it has no limit.
    pub(super) project: u32,
}

impl Verdict {
    pub(super) fn new(at: Timestamp, state: Ruling) -> Self {
        Self { at: seconds(at), state, keys: 0, project: 0 }
    }

    /// Returns a verdict that is never recent, so that it counts towards no limit.
    pub(super) fn timeless(state: Ruling) -> Self {
        Self::new(Timestamp::UNIX_EPOCH, state)
    }

    /// Returns true if this released deletion lets a copy of a fleet map lose this many keys. One that a person has confirmed
    /// has no time, and covers any number.
    pub(super) fn covers(&self, keys: u32) -> bool {
        keys <= self.keys || self.at == 0
    }

    /// Returns true if the deletion counts towards the limit now: it is recent, and was released or held by the limit.
    pub(super) fn counts(&self, now: Timestamp, window: SignedDuration) -> bool {
        let is_deletion =
            matches!(self.state, Ruling::Released | Ruling::Counted | Ruling::Held(Reason::TooMany));
        is_deletion && self.is_recent(now, window)
    }

    /// Returns true if the decision was made within `window` of now, before or after: the clocks of principals differ.
    pub(super) fn is_recent(&self, now: Timestamp, window: SignedDuration) -> bool {
        (now.as_second() - i64::from(self.at)).abs() <= window.as_secs()
    }
}

/// The binary entries of a ConfigMap, by name.
pub(crate) type Entries = BTreeMap<String, Vec<u8>>;

/// The originals that a control plane has or had, and the decisions about their deletions, each with the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeletionRecord {
    pub(super) originals: IndexSet<UidHash>,
    pub(super) deletions: IndexMap<UidHash, Verdict>,
    /// Since when the record has all decisions, in seconds since 1970. It is `None` if any decision may be missing, as
    /// in a record that an earlier release has written.
    pub(super) since: Option<u32>,
}

/// One edit of a [`DeletionRecord`].
#[derive(Clone, Copy, Debug)]
pub(super) enum RecordChange {
    /// Adds an original.
    Original(UidHash),
    /// Sets the verdict about the deletion of an original, or removes it with `None`.
    Deletion(UidHash, Option<Verdict>),
}

impl DeletionRecord {
    /// Decodes the entries that [`Self::entries`] has written. Unknown entries and incomplete rows are ignored.
    pub(crate) fn read(entries: &Entries) -> Self {
        let entry = |name: &str| entries.get(name).map(Vec::as_slice).unwrap_or_default();

        let mut deletions = IndexMap::new();
        for (name, bytes) in entries {
            let Some(state) = Ruling::parse(name) else { continue };
            for (hash, at) in read_rows(bytes) {
                deletions.insert(hash, Verdict { at, state, keys: 0, project: 0 });
            }
        }
        for (hash, keys) in read_rows(entry(KEYS)) {
            if let Some(verdict) = deletions.get_mut(&hash) {
                verdict.keys = keys;
            }
        }
        for (hash, project) in read_rows(entry(PROJECTS)) {
            if let Some(verdict) = deletions.get_mut(&hash) {
                verdict.project = project;
            }
        }

        let (originals, _) = entry(ORIGINALS).as_chunks::<8>();
        Self {
            originals: originals.iter().map(|bytes| UidHash(u64::from_be_bytes(*bytes))).collect(),
            deletions,
            since: entry(SINCE).first_chunk().map(|bytes| u32::from_be_bytes(*bytes)),
        }
    }

    /// Encodes the record as the binary entries of a ConfigMap.
    pub(crate) fn entries(&self) -> Entries {
        let originals = self.originals.iter().flat_map(|hash| hash.0.to_be_bytes()).collect();
        let mut entries = Entries::from([(ORIGINALS.to_owned(), originals)]);
        if let Some(since) = self.since {
            entries.insert(SINCE.to_owned(), since.to_be_bytes().into());
        }
        for (hash, verdict) in &self.deletions {
            append_row(&mut entries, verdict.state.name(), *hash, verdict.at);
        }
        self.append_numbers(&mut entries, KEYS, |verdict| verdict.keys);
        self.append_numbers(&mut entries, PROJECTS, |verdict| verdict.project);
        entries
    }

    /// Writes one number of the newest verdicts into the entry `name`. Zeros are left out.
    fn append_numbers(&self, entries: &mut Entries, name: &str, number: fn(&Verdict) -> u32) {
        let mut verdicts: Vec<_> = self.deletions.iter().filter(|(_, verdict)| number(verdict) > 0).collect();
        verdicts.sort_by_key(|(_, verdict)| verdict.at);
        for (hash, verdict) in verdicts.into_iter().rev().take(MAX_WITH_NUMBER) {
            append_row(entries, name, *hash, number(verdict));
        }
    }

    /// Returns the record without its decisions, for a site that was on standby while the other one decided.
    #[must_use]
    pub(crate) fn without_deletions(self) -> Self {
        Self { originals: self.originals, ..Self::default() }
    }

    /// Returns the changes that lead from `base` to this record, except that they never remove an original.
    pub(super) fn changes_since(&self, base: &Self) -> Vec<RecordChange> {
        let mut changes: Vec<RecordChange> =
            self.originals.difference(&base.originals).copied().map(RecordChange::Original).collect();
        for (hash, verdict) in &self.deletions {
            if base.deletions.get(hash) != Some(verdict) {
                changes.push(RecordChange::Deletion(*hash, Some(*verdict)));
            }
        }
        for hash in base.deletions.keys() {
            if !self.deletions.contains_key(hash) {
                changes.push(RecordChange::Deletion(*hash, None));
            }
        }
        changes
    }

    /// Applies changes, and then drops the oldest entries if the record is too large. Originals for which `is_seen`
    /// returns true are dropped last.
    pub(super) fn apply(&mut self, changes: &[RecordChange], is_seen: impl Fn(&UidHash) -> bool) {
        for change in changes {
            match *change {
                RecordChange::Original(hash) => {
                    self.originals.insert(hash);
                }
                RecordChange::Deletion(hash, Some(verdict)) => {
                    self.deletions.insert(hash, verdict);
                }
                RecordChange::Deletion(hash, None) => {
                    self.deletions.shift_remove(&hash);
                }
            }
        }
        self.drop_surplus_originals(is_seen);
        self.drop_surplus_deletions();
    }

    fn drop_surplus_originals(&mut self, is_seen: impl Fn(&UidHash) -> bool) {
        let mut surplus = self.originals.len().saturating_sub(MAX_ORIGINALS);
        if surplus == 0 {
            return;
        }
        self.originals.retain(|hash| is_seen(hash) || !take_one(&mut surplus));
        // If the unseen ones were not enough, the oldest of the others go too.
        self.originals.drain(..surplus);
    }

    /// Drops the oldest decisions. Held ones have a limit of their own, so that releases cannot push them out.
    fn drop_surplus_deletions(&mut self) {
        if self.deletions.len() <= MAX_OTHERS {
            return;
        }
        let is_held = |verdict: &Verdict| matches!(verdict.state, Ruling::Held(_));
        let held = self.deletions.values().filter(|verdict| is_held(verdict)).count();
        let mut held_surplus = held.saturating_sub(MAX_HELD);
        let mut other_surplus = (self.deletions.len() - held).saturating_sub(MAX_OTHERS);
        self.deletions.retain(|_, verdict| {
            let surplus = if is_held(verdict) { &mut held_surplus } else { &mut other_surplus };
            !take_one(surplus)
        });
    }
}

/// Decodes an entry that consists of rows of 12 bytes: a hash and a number, both big-endian.
fn read_rows(entry: &[u8]) -> impl Iterator<Item = (UidHash, u32)> {
    let (rows, _) = entry.as_chunks::<12>();
    rows.iter().map(|[hash @ .., a, b, c, d]| {
        (UidHash(u64::from_be_bytes(*hash)), u32::from_be_bytes([*a, *b, *c, *d]))
    })
}

/// Appends a row for [`read_rows`] to the entry `name`.
fn append_row(entries: &mut Entries, name: &str, hash: UidHash, number: u32) {
    let entry = entries.entry(name.to_owned()).or_default();
    entry.extend(hash.0.to_be_bytes());
    entry.extend(number.to_be_bytes());
}

/// Decrements `number` and returns true, or returns false if it is zero already.
fn take_one(number: &mut usize) -> bool {
    if *number == 0 {
        return false;
    }
    *number -= 1;
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_survives_config_map() {
        let verdict = |at: u32, state| Some(Verdict { at, state, keys: at - 7, project: at % 2 });
        let held = Ruling::Held(Reason::TooMany);
        let mut record = DeletionRecord { since: Some(7), ..DeletionRecord::default() };
        record.apply(
            &[
                RecordChange::Original(UidHash(1)),
                RecordChange::Original(UidHash(2)),
                RecordChange::Deletion(UidHash(1), verdict(7, Ruling::Released)),
                RecordChange::Deletion(UidHash(2), verdict(8, held)),
                RecordChange::Deletion(UidHash(3), verdict(9, Ruling::Counted)),
                RecordChange::Deletion(UidHash(3), None),
            ],
            |_| true,
        );
        assert_eq!(record.deletions.len(), 2);
        assert_eq!(DeletionRecord::read(&record.entries()), record);
        let earlier = DeletionRecord::read(&[(ORIGINALS.to_owned(), vec![0; 16])].into());
        assert!(earlier.since.is_none() && earlier.originals.len() == 1);
    }

    #[test]
    fn entries_keep_their_stored_format() {
        // These are the first bytes of the SHA-256 of "abc", which is an example in FIPS 180.
        let hash: &[u8] = &[0xba, 0x78, 0x16, 0xbf, 0x8f, 0x01, 0xcf, 0xea];
        let original = UidHash::of(&SourceUid("abc".to_owned()));
        let names = [
            (Ruling::Released, "released"),
            (Ruling::Counted, "counted"),
            (Ruling::Held(Reason::TooMany), "too-many"),
        ];
        for (state, name) in names {
            let verdict = Verdict { at: 258, state, keys: 0, project: 3 };
            let record = DeletionRecord {
                originals: [original].into(),
                deletions: [(original, verdict)].into(),
                since: Some(7),
            };
            // The entry "keys" is missing, because zeros are left out.
            let expected = Entries::from([
                ("uids".to_owned(), hash.to_vec()),
                ("since".to_owned(), vec![0, 0, 0, 7]),
                (name.to_owned(), [hash, &[0, 0, 1, 2]].concat()),
                ("projects".to_owned(), [hash, &[0, 0, 0, 3]].concat()),
            ]);
            assert_eq!(record.entries(), expected);
        }
    }

    #[test]
    fn record_for_standby_site_has_only_the_originals() {
        let record = DeletionRecord {
            originals: [UidHash(1)].into(),
            deletions: [(UidHash(1), Verdict::timeless(Ruling::Released))].into(),
            since: Some(7),
        };
        let expected = DeletionRecord { originals: [UidHash(1)].into(), ..DeletionRecord::default() };
        assert_eq!(record.without_deletions(), expected);
    }

    #[test]
    fn releases_push_out_only_older_releases() {
        let decision = |n, state| RecordChange::Deletion(UidHash(n), Some(Verdict::timeless(state)));
        let mut changes = vec![decision(0, Ruling::Held(Reason::TooMany))];
        changes.extend((1..=8193).map(|n| decision(n, Ruling::Released)));
        let mut record = DeletionRecord::default();
        record.apply(&changes, |_| true);
        let dropped: Vec<u64> = (0..=8193).filter(|n| !record.deletions.contains_key(&UidHash(*n))).collect();
        assert_eq!(dropped, [1]);
    }

    #[test]
    fn oldest_entries_are_dropped_to_fit_config_map() {
        let mut record = DeletionRecord::default();
        let state =
            |n: u64| if n.is_multiple_of(2) { Ruling::Released } else { Ruling::Held(Reason::TooMany) };
        let changes: Vec<RecordChange> = (0..3 * MAX_ORIGINALS as u64)
            .flat_map(|n| {
                [
                    RecordChange::Original(UidHash(n)),
                    RecordChange::Deletion(
                        UidHash(n),
                        Some(Verdict { at: 0, state: state(n), keys: 1, project: 0 }),
                    ),
                ]
            })
            .collect();
        record.apply(&changes, |hash| hash.0 < 5);
        let size: usize = record.entries().values().map(Vec::len).sum();
        assert!((900_000..1 << 20).contains(&size), "{size}");
        let kept: Vec<Option<&UidHash>> = [0, 4, 5].map(|place| record.originals.get_index(place)).into();
        let oldest = UidHash(2 * MAX_ORIGINALS as u64 + 5);
        assert_eq!(kept, [Some(&UidHash(0)), Some(&UidHash(4)), Some(&oldest)]);
    }
}
