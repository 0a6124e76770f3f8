//! The deletion limit for workloads and credentials.
//!
//! Each AppProject is counted separately, so one team's mistake or clean-up holds up no other. A wrong
//! `kubectl delete --all` may stay below the limit in each project, so the same limit also applies to all projects
//! together, in two ways: to a burst, in which deletions follow each other without a break, and to all that is destroyed
//! within a minute.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};

use super::record::{Ruling, UidHash, Verdict};
use super::{DeletionRequest, DeletionRules};

/// Deletions within this time are counted together.
pub(super) const WINDOW: SignedDuration = SignedDuration::from_secs(60);
/// This many deletions within [`WINDOW`] are released immediately.
pub(super) const UNDELAYED: usize = 5;
/// Beyond [`UNDELAYED`], deletions wait until none has arrived for this long, so that they are counted together.
const QUIET_PERIOD: SignedDuration = SignedDuration::from_secs(1);
/// The longest time that deletions wait for a [`QUIET_PERIOD`], even if more keep arriving.
const MAX_DELAY: SignedDuration = SignedDuration::from_secs(10);
/// A [`Burst`] ends when no deletion has arrived for longer than this.
const BREAK: SignedDuration = SignedDuration::from_secs(2);
/// The bit in [`Budget::project`] that is set if the project also counts towards the limit over all projects.
const SHARED_BIT: u32 = 1;

/// The AppProject that a deletion counts towards, and that project's limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget {
    /// A hash of the AppProject's name, which is never 0. Its lowest bit is [`SHARED_BIT`].
    pub(super) project: u32,
    pub(super) limit: usize,
}

/// Returns true if this [`Budget::project`] also counts towards the limit over all projects. A project whose own limit
/// is higher than the principal's does not.
pub(super) fn is_shared(project: u32) -> bool {
    project & SHARED_BIT != 0
}

impl Budget {
    /// Returns the budget of an AppProject, or `None` if it has no limit.
    ///
    /// `own` is the project's annotation, in which 0 means no limit. Without it, the principal's `default` applies.
    pub(crate) fn new(project: &str, own: Option<usize>, default: Option<usize>) -> Option<Self> {
        let limit = match own {
            Some(0) => return None,
            Some(own) => own,
            None => default?,
        };
        let digest = Sha256::digest(project);
        let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        // The record uses 0 for deletions without a budget.
        let mut project = hash.max(2) & !SHARED_BIT;
        if default.is_some_and(|default| limit <= default) {
            project |= SHARED_BIT;
        }
        Some(Self { project, limit })
    }
}

/// When the first and the last of the waiting deletions have arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrivals {
    pub(super) first: Timestamp,
    pub(super) last: Timestamp,
}

/// The originals whose deletions have followed each other without a [`BREAK`], in any project that shares the limit.
#[derive(Debug, Default)]
pub(super) struct Burst {
    arrivals: BTreeMap<UidHash, Timestamp>,
    last: Timestamp,
}

impl Burst {
    /// Ends the burst if a [`BREAK`] has passed. Otherwise forgets the deletions from before the [`WINDOW`].
    pub(super) fn expire(&mut self, now: Timestamp) {
        if now.duration_since(self.last) > BREAK {
            self.arrivals.clear();
        } else {
            self.arrivals.retain(|_, at| now.duration_since(*at) <= WINDOW);
        }
    }

    pub(super) fn add(&mut self, original: UidHash, now: Timestamp) {
        self.arrivals.insert(original, now);
        self.last = now;
    }

    pub(super) fn len(&self) -> usize {
        self.arrivals.len()
    }
}

/// The numbers of waiting and recent deletions that are compared with the limits.
pub(super) struct Totals {
    /// The number of originals for each [`Budget::project`].
    by_project: BTreeMap<u32, usize>,
    /// The number of originals that would be destroyed in all projects that share the limit.
    destroyed: usize,
    /// Whether more keys would be removed from fleet maps than the limit allows.
    has_too_many_keys: bool,
}

impl DeletionRules {
    /// Puts the recent deletions of the record into the burst, so that a restart does not split a mass deletion.
    pub(super) fn resume_burst(&mut self, now: Timestamp) {
        let shared = self.recent(now).filter(|(_, verdict)| is_shared(verdict.project));
        let originals: Vec<UidHash> = shared.map(|(hash, _)| *hash).collect();
        for original in originals {
            self.burst.add(original, now);
        }
    }

    pub(super) fn totals(&self, now: Timestamp) -> Totals {
        Totals {
            by_project: self.count_by_project(now),
            destroyed: self.count_destroyed(now),
            has_too_many_keys: self.has_too_many_keys(now),
        }
    }

    /// Returns true if a waiting deletion exceeds the limit of its project, the limit over all projects, or that for keys.
    pub(super) fn is_over_limit(&self, deletion: &DeletionRequest, totals: &Totals) -> bool {
        let Some(budget) = deletion.budget else {
            return totals.has_too_many_keys && deletion.cause.keys() > 0;
        };
        let in_project = totals.by_project.get(&budget.project).copied().unwrap_or_default();
        // A project with only a few deletions is not held for those of others, unless all came in one burst.
        in_project > budget.limit
            || self.exceeds_shared(budget, self.burst.len())
            || (in_project > UNDELAYED && self.exceeds_shared(budget, totals.destroyed))
    }

    /// Returns the earliest time at which [`Self::decide`] has a result, or `None` if no deletion waits.
    pub(crate) fn due(&self, now: Timestamp) -> Option<Timestamp> {
        let Arrivals { first, last } = self.arrived?;

        // A record that has just begun lacks earlier deletions, so counts are reliable only after a whole window.
        let since = Timestamp::from_second(self.record.since.unwrap_or_default().into()).unwrap_or_default();
        if (since..since + WINDOW).contains(&now) {
            return Some(since + WINDOW);
        }

        let is_clock_set_back = now < last;
        if self.can_decide_at_once(now) || is_clock_set_back {
            return Some(now);
        }
        Some((last + QUIET_PERIOD).min(first + MAX_DELAY))
    }

    /// Returns true if the waiting deletions need not wait for more: they are very few, or already too many.
    fn can_decide_at_once(&self, now: Timestamp) -> bool {
        let total: usize = self.count_by_project(now).values().sum();
        let mut budgets = self.waiting.values().filter_map(|deletion| deletion.budget);
        let are_objects_clear = budgets.all(|budget| {
            total <= UNDELAYED.min(budget.limit) || self.exceeds_shared(budget, self.burst.len())
        });

        // Even a few keys wait: clients miss them at once, and only the end of a series shows whether they were the last.
        let has_keys = self.waiting.values().any(|deletion| deletion.cause.keys() > 0);
        are_objects_clear && (!has_keys || self.has_too_many_keys(now))
    }

    /// Returns the decisions within [`WINDOW`]. Those that the limit has held count as well: otherwise the rest of a mass
    /// deletion would be released.
    fn recent(&self, now: Timestamp) -> impl Iterator<Item = (&UidHash, &Verdict)> {
        self.record.deletions.iter().filter(move |(_, verdict)| verdict.counts(now, WINDOW))
    }

    /// Returns the number of originals whose deletions wait or are recent, for each [`Budget::project`].
    fn count_by_project(&self, now: Timestamp) -> BTreeMap<u32, usize> {
        let mut project_by_original: BTreeMap<UidHash, u32> =
            self.recent(now).map(|(hash, verdict)| (*hash, verdict.project)).collect();
        for deletion in self.waiting.values() {
            if let Some(budget) = deletion.budget {
                project_by_original.insert(UidHash::of(&deletion.uid), budget.project);
            }
        }

        let mut counts = BTreeMap::new();
        for project in project_by_original.into_values().filter(|project| *project != 0) {
            *counts.entry(project).or_default() += 1;
        }
        counts
    }

    /// Returns the number of originals whose deletions wait or were released recently, in the projects that share the
    /// limit. Held deletions do not count: one team's mistake must not hold up the others.
    fn count_destroyed(&self, now: Timestamp) -> usize {
        let mut originals = BTreeSet::new();
        for (hash, verdict) in self.recent(now) {
            if verdict.state == Ruling::Released && is_shared(verdict.project) {
                originals.insert(*hash);
            }
        }
        for deletion in self.waiting.values() {
            if deletion.budget.is_some_and(|budget| is_shared(budget.project)) {
                originals.insert(UidHash::of(&deletion.uid));
            }
        }
        originals.len()
    }

    /// Returns true if the limit over all projects applies to this budget, and `count` is above it.
    fn exceeds_shared(&self, budget: Budget, count: usize) -> bool {
        is_shared(budget.project) && self.limit.is_some_and(|limit| count > limit)
    }

    /// Returns true if the recent and the waiting deletions together remove more keys of fleet maps than the limit allows.
    fn has_too_many_keys(&self, now: Timestamp) -> bool {
        let recent = self.recent(now).map(|(hash, verdict)| (*hash, verdict.keys));
        let keys_by_original = most_keys(recent.chain(self.waiting_keys()));
        let total: u64 = keys_by_original.into_values().map(u64::from).sum();
        self.limit.is_some_and(|limit| total > limit as u64)
    }

    /// Returns the original of each waiting deletion, with the number of keys that the deletion removes.
    pub(super) fn waiting_keys(&self) -> impl Iterator<Item = (UidHash, u32)> {
        self.waiting.values().map(|deletion| (UidHash::of(&deletion.uid), deletion.cause.keys()))
    }
}

/// Returns the largest number of keys that is given for each original.
pub(super) fn most_keys(all: impl Iterator<Item = (UidHash, u32)>) -> BTreeMap<UidHash, u32> {
    let mut most = BTreeMap::new();
    for (hash, keys) in all {
        let known = most.entry(hash).or_default();
        *known = keys.max(*known);
    }
    most
}
