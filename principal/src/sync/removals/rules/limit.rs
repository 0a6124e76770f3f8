//! The deletion limit for workloads and credentials.
//!
//! Each AppProject has the limit for itself, so one team's mistake or clean-up holds up no other. A wrong `kubectl delete --all`
//! may stay below it in each project, so the limit also applies to a burst: deletions of all projects that follow each other
//! without a break.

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
    /// Hash of the AppProject's name; never 0.
    pub(super) project: u32,
    pub(super) limit: usize,
    /// The project has a limit of its own, and no part in bursts.
    pub(super) is_own: bool,
}

impl Budget {
    /// `own` is the project's annotation, in which 0 means no limit; `default` is that of the principal. `None` without a limit.
    pub(crate) fn new(project: &str, own: Option<usize>, default: Option<usize>) -> Option<Self> {
        let limit = own.map_or(default, |own| Some(own).filter(|own| *own > 0))?;
        let project =
            Sha256::digest(project).iter().take(4).fold(0, |number, byte| number << 8 | u32::from(*byte));
        Some(Self { project: project.max(1), limit, is_own: own.is_some() })
    }
}

/// The originals of the present burst. After a restart, those that still wait arrive as one.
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

    pub(super) fn exceeds(&self, budget: Budget) -> bool {
        !budget.is_own && self.arrivals.len() > budget.limit
    }
}
