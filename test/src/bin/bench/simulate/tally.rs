//! The results of single seeds, and their summary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use clap::ValueEnum as _;
use serde::{Deserialize, Serialize};
use tiphys_test::simulation::{Effect, MistakeKind};

/// The result of one seed.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Report {
    pub(super) seed: u64,
    /// The worst way in which the seed failed; `None` if it passed.
    pub(super) failure: Option<Failure>,
    /// The plan of the run, and the reasons of its failure.
    pub(super) details: Vec<String>,
    /// Mistakes that were drawn but not made, because the run never reached the state that they need.
    pub(super) skipped_mistakes: Vec<MistakeKind>,
    pub(super) effects: BTreeSet<Effect>,
    /// Virtual time from the end of the faults until both sides agreed.
    pub(super) settled: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) enum Failure {
    LostWorkload,
    /// Another promise was broken, or a task panicked.
    Violation,
    /// Two runs of the seed had different traces.
    NotRepeatable,
    /// The process crashed or ran out of time, so it is unknown whether the run lost a workload.
    Aborted,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LostWorkload => "LOST WORKLOAD",
            Self::Violation => "other violation",
            Self::NotRepeatable => "not repeatable",
            Self::Aborted => "aborted",
        })
    }
}

/// The summary of all seeds that have ended.
#[derive(Debug, Default)]
pub(super) struct Tally {
    seeds: usize,
    failed_seeds: BTreeMap<Failure, Vec<u64>>,
    /// Counts the mistakes of each kind.
    kinds: BTreeMap<MistakeKind, Count>,
    /// Counts the runs with each number of mistakes.
    combinations: BTreeMap<usize, Count>,
    /// Counts the runs with each consequence of an outage.
    effects: BTreeMap<Effect, usize>,
    slowest_agreement: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    drawn: usize,
    /// Leaves out skipped mistakes and aborted runs.
    made: usize,
}

impl Tally {
    /// Counts a seed that has `drawn` these mistakes.
    pub(super) fn add(&mut self, drawn: &[MistakeKind], report: &Report) {
        self.seeds += 1;
        self.slowest_agreement = self.slowest_agreement.max(report.settled);
        if let Some(failure) = report.failure {
            self.failed_seeds.entry(failure).or_default().push(report.seed);
        }
        for effect in &report.effects {
            *self.effects.entry(*effect).or_default() += 1;
        }
        self.combinations.entry(drawn.len()).or_default().drawn += 1;
        for kind in drawn {
            self.kinds.entry(*kind).or_default().drawn += 1;
        }
        if report.failure == Some(Failure::Aborted) {
            return;
        }

        let mut made = drawn.to_vec();
        for skipped in &report.skipped_mistakes {
            if let Some(index) = made.iter().position(|kind| kind == skipped) {
                made.remove(index);
            }
        }
        self.combinations.entry(made.len()).or_default().made += 1;
        for kind in made {
            self.kinds.entry(kind).or_default().made += 1;
        }
    }

    pub(super) fn seeds(&self) -> usize {
        self.seeds
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failed_seeds.is_empty()
    }

    /// Returns one line with the number of seeds, and of those that failed in each way.
    pub(super) fn totals(&self) -> String {
        let count = |failure: Failure| self.failed_seeds.get(&failure).map_or(0, Vec::len);
        format!(
            "{} seeds: {} lost a workload, {} had other violations, {} were not repeatable, {} were aborted",
            self.seeds,
            count(Failure::LostWorkload),
            count(Failure::Violation),
            count(Failure::NotRepeatable),
            count(Failure::Aborted),
        )
    }

    fn write_mistakes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<28} {:>6} {:>6}", "MISTAKE", "DRAWN", "MADE")?;
        for kind in MistakeKind::value_variants() {
            let Count { drawn, made } = self.kinds.get(kind).copied().unwrap_or_default();
            let name = format!("{kind:?}");
            writeln!(f, "{name:<28} {drawn:>6} {made:>6}")?;
        }
        writeln!(f, "\n{:<28} {:>6} {:>6}", "MISTAKES IN ONE RUN", "DRAWN", "MADE")?;
        for (number, Count { drawn, made }) in &self.combinations {
            writeln!(f, "{number:<28} {drawn:>6} {made:>6}")?;
        }
        writeln!(f)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.kinds.is_empty() {
            self.write_mistakes(f)?;
        }
        for (effect, runs) in &self.effects {
            writeln!(f, "runs with {effect:?}: {runs}")?;
        }
        writeln!(
            f,
            "slowest agreement after the faults stopped: {:.0?} of virtual time",
            self.slowest_agreement
        )?;
        for (failure, seeds) in &self.failed_seeds {
            writeln!(f, "{failure}: {seeds:?}")?;
        }
        f.write_str(&self.totals())
    }
}
