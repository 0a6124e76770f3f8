//! The deletion limit for workloads and credentials.
//!
//! Each AppProject has the limit for itself, so one team's mistake or clean-up holds up no other. A wrong `kubectl delete --all`
//! may stay below it in each project, so projects also share the limit: for a burst, in which deletions follow each other without a
//! break, and for all that is destroyed within a minute.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};

use super::record::{Hash, State, Verdict};
use super::{Removal, Removals};

/// Deletions within this time are counted together.
pub(super) const WINDOW: SignedDuration = SignedDuration::from_secs(60);
/// This many deletions within [`WINDOW`] are released immediately.
pub(super) const UNDELAYED: usize = 5;
/// Further deletions wait until none has arrived for this long, so that they can be counted.
const QUIET_PERIOD: SignedDuration = SignedDuration::from_secs(1);
/// Longest wait for that, even if more deletions arrive.
const MAX_DELAY: SignedDuration = SignedDuration::from_secs(10);
/// A longer break ends a burst.
const BREAK: SignedDuration = SignedDuration::from_secs(2);

/// The count to which a deletion adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget {
    /// Hash of the AppProject's name; never 0. Its lowest bit is [`is_shared`].
    pub(super) project: u32,
    pub(super) limit: usize,
}

/// False for a [`Budget::project`] that allows more than the principal's limit, and so has no part in the limit over all.
pub(super) fn is_shared(project: u32) -> bool {
    project & 1 == 1
}

impl Budget {
    /// `own` is the project's annotation, in which 0 means no limit; `default` is that of the principal. `None` without a limit.
    pub(crate) fn new(project: &str, own: Option<usize>, default: Option<usize>) -> Option<Self> {
        let limit = own.map_or(default, |own| Some(own).filter(|own| *own > 0))?;
        let project =
            Sha256::digest(project).iter().take(4).fold(0, |number, byte| number << 8 | u32::from(*byte));
        let is_shared = default.is_some_and(|default| limit <= default);
        Some(Self { project: project.max(1 << 1) & !1 | u32::from(is_shared), limit })
    }
}

/// The originals of the present burst. After a restart, the recent ones and those that still wait arrive as one.
#[derive(Debug, Default)]
pub(super) struct Burst {
    arrivals: BTreeMap<Hash, Timestamp>,
    last: Timestamp,
}

impl Burst {
    /// `is_decided`: no earlier deletion waits.
    pub(super) fn add(&mut self, original: Hash, now: Timestamp, is_decided: bool) {
        if is_decided && now.duration_since(self.last) > BREAK {
            self.arrivals.clear();
        } else if is_decided {
            self.arrivals.retain(|_, at| now.duration_since(*at) <= WINDOW);
        }
        self.arrivals.insert(original, now);
        self.last = now;
    }

    pub(super) fn len(&self) -> usize {
        self.arrivals.len()
    }
}

impl Removals {
    /// Tells for each deletion that waits whether it is one too many.
    pub(super) fn over_limit(&self, now: Timestamp) -> impl Fn(&Removal) -> bool {
        let (counts, has_too_many_keys) = (self.count_by_project(now), self.has_too_many_keys(now));
        let destroyed = self.count_destroyed(now);
        move |removal: &Removal| match removal.budget {
            Some(budget) => {
                let own = counts.get(&budget.project).copied().unwrap_or_default();
                own > budget.limit
                    || self.exceeds_shared(budget, self.burst.len())
                    || (own > UNDELAYED && self.exceeds_shared(budget, destroyed))
            }
            None => has_too_many_keys && removal.cause.keys() > 0,
        }
    }

    /// Earliest time at which [`Self::decide`] has a result; `None` if nothing waits.
    pub(crate) fn due(&self, now: Timestamp) -> Option<Timestamp> {
        let (first, last) = self.arrived?;
        // Before that, some deletions may not be counted.
        let since = Timestamp::from_second(self.record.since.unwrap_or_default().into()).unwrap_or_default();
        if (since..since + WINDOW).contains(&now) {
            return Some(since + WINDOW);
        }
        // Waiting longer would not change the decision.
        let all: usize = self.count_by_project(now).values().sum();
        let is_clear = |removal: &Removal| {
            removal.budget.is_none_or(|budget| {
                all <= UNDELAYED.min(budget.limit) || self.exceeds_shared(budget, self.burst.len())
            })
        };
        // Keys are missing for clients at once, and only the end of a series shows whether they were the last.
        let has_keys = self.waiting.values().any(|removal| removal.cause.keys() > 0);
        let is_clear = self.waiting.values().all(is_clear) && (!has_keys || self.has_too_many_keys(now));
        // The clock may have been set back.
        let is_due = is_clear || now < last;
        Some(if is_due { now } else { (last + QUIET_PERIOD).min(first + MAX_DELAY) })
    }

    /// The decisions within [`WINDOW`]. Held ones count as well: otherwise the rest of a mass deletion would be released.
    pub(super) fn recent(&self, now: Timestamp) -> impl Iterator<Item = (&Hash, &Verdict)> {
        self.record.deletions.iter().filter(move |(_, verdict)| verdict.counts(now, WINDOW))
    }

    /// The number of originals whose deletions wait or are recent, by [`Budget::project`].
    fn count_by_project(&self, now: Timestamp) -> BTreeMap<u32, usize> {
        let recent = self.recent(now).map(|(hash, verdict)| (*hash, verdict.project));
        let waiting = self.waiting.values().filter_map(|it| Some((Hash::of(&it.uid), it.budget?.project)));
        let mut counts = BTreeMap::new();
        for project in recent.chain(waiting).collect::<BTreeMap<_, _>>().into_values().filter(|it| *it > 0) {
            *counts.entry(project).or_default() += 1;
        }
        counts
    }

    /// The originals of the projects that share the limit whose deletions wait, or were carried out recently. Held ones do not count:
    /// one team's mistake must not hold up the others.
    fn count_destroyed(&self, now: Timestamp) -> usize {
        let released =
            self.recent(now).filter(|(_, it)| it.state == State::Released && is_shared(it.project));
        let waiting = self.waiting.values().filter(|it| it.budget.is_some_and(|it| is_shared(it.project)));
        released
            .map(|(hash, _)| *hash)
            .chain(waiting.map(|it| Hash::of(&it.uid)))
            .collect::<BTreeSet<_>>()
            .len()
    }

    fn exceeds_shared(&self, budget: Budget, count: usize) -> bool {
        is_shared(budget.project) && self.limit.is_some_and(|limit| count > limit)
    }

    fn has_too_many_keys(&self, now: Timestamp) -> bool {
        let all = most_keys(
            self.recent(now).map(|(hash, verdict)| (*hash, verdict.keys)).chain(self.waiting_keys()),
        );
        self.limit.is_some_and(|limit| all.into_values().map(u64::from).sum::<u64>() > limit as u64)
    }

    pub(super) fn waiting_keys(&self) -> impl Iterator<Item = (Hash, u32)> {
        self.waiting.values().map(|removal| (Hash::of(&removal.uid), removal.cause.keys()))
    }
}

/// The largest number for each decision.
pub(super) fn most_keys(all: impl Iterator<Item = (Hash, u32)>) -> BTreeMap<Hash, u32> {
    let mut most = BTreeMap::new();
    for (hash, keys) in all {
        let known = most.entry(hash).or_default();
        *known = keys.max(*known);
    }
    most
}
