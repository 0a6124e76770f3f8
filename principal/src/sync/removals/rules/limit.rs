//! The deletion limit for workloads and credentials.
//!
//! Each AppProject has the limit for itself, so one team's mistake or clean-up holds up no other. A wrong `kubectl delete --all`
//! may stay below it in each project, so projects also share the limit: for a burst, in which deletions follow each other without a
//! break, and for all that is destroyed within a minute.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};

use super::WINDOW;
use super::record::Hash;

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
