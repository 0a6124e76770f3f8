//! Judges a history by five promises. Each has a module, and `timeline` and `availability` answer their questions about the past.

mod availability;
mod causes;
mod convergence;
mod holds;
mod reasons;
mod regressions;
mod timeline;
mod truth;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use strum::{Display, VariantArray};

pub use self::convergence::lagging;
use self::timeline::Timeline;
use crate::history::History;
use crate::step::Target;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum Promise {
    #[strum(serialize = "1, nothing goes back or is deleted unless somebody has asked for it")]
    NoRegression,
    #[strum(serialize = "2, no cluster gets a version that is held")]
    Holds,
    #[strum(serialize = "3, what is called done is so")]
    Truth,
    #[strum(serialize = "4, every cluster reaches the wanted version")]
    Convergence,
    #[strum(serialize = "5, `tiphys apps` says why a cluster is behind")]
    Reasons,
}

/// A way to break a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Breach {
    WentBack,
    AbandonedSyncDeployed,
    RollbackUndone,
    ClaimLost,
    WorkloadLost,
    PassedPause,
    PassedRollout,
    PassedDependency,
    FalseSuccess,
    FalseStatus,
    ResultWentBack,
    CommandWithoutEffect,
    NeverArrived,
    NoReason,
}

impl Breach {
    pub fn promise(self) -> Promise {
        match self {
            Self::WentBack
            | Self::AbandonedSyncDeployed
            | Self::RollbackUndone
            | Self::ClaimLost
            | Self::WorkloadLost => Promise::NoRegression,
            Self::PassedPause | Self::PassedRollout | Self::PassedDependency => Promise::Holds,
            Self::FalseSuccess | Self::FalseStatus | Self::ResultWentBack | Self::CommandWithoutEffect => {
                Promise::Truth
            }
            Self::NeverArrived => Promise::Convergence,
            Self::NoReason => Promise::Reasons,
        }
    }
}

/// A case in which a promise does not hold. `docs/src/histories.md` explains each, under the same name, and a kept script
/// needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Exception {
    HoldNotDelivered,
    SyncAlreadyOnCluster,
    OrderNeedsAutomatedSync,
    NewApplicationSynced,
    RenamedDependentWaits,
    RollbackSkipsDependency,
    NewApplicationNotRolledBack,
    PassRunsQueuedSync,
    RollingSyncMissesPin,
    RollingSyncRepeatsPin,
    DeletionWaitsForSync,
    LastKnownStatus,
    ChangedWithoutController,
    CommitNotSeen,
}

#[derive(Clone, Debug)]
pub struct Violation {
    pub breach: Breach,
    pub target: Target,
    pub at: Duration,
    /// What has happened, in words that can follow the target's name.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {}", self.breach, self.target, self.detail)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The first violation of each kind for each Application, in the order of their times.
    pub violations: Vec<Violation>,
    /// The exceptions without which there would be more violations.
    pub exceptions: BTreeSet<Exception>,
}

impl Verdict {
    pub fn breaches(&self) -> BTreeSet<Breach> {
        self.violations.iter().map(|violation| violation.breach).collect()
    }

    fn report(&mut self, breach: Breach, target: Target, at: Duration, detail: String) {
        self.violations.push(Violation { breach, target, at, detail });
    }

    fn excuse(&mut self, exception: Exception) {
        self.exceptions.insert(exception);
    }
}

pub fn check(history: &History) -> Verdict {
    let timeline = Timeline::new(history);
    let mut verdict = Verdict::default();
    regressions::check(&timeline, &mut verdict);
    holds::check(&timeline, &mut verdict);
    truth::check(&timeline, &mut verdict);
    convergence::check(&timeline, &mut verdict);
    reasons::check(&timeline, &mut verdict);

    verdict.violations.sort_by_key(|violation| violation.at);
    let mut reported = BTreeSet::new();
    verdict.violations.retain(|violation| reported.insert((violation.breach, violation.target)));
    verdict
}

#[cfg(test)]
mod tests;
