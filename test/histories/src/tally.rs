//! Counts what a run has tried and found, so that a clean result says how much it is worth.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use strum::VariantArray as _;

use crate::checker::{Breach, Exception, Verdict};
use crate::history::{Action, History, Outcome};
use crate::script::Feature;
use crate::step::{Cluster, FleetStep, RolloutCommand, Step};

#[derive(Default)]
pub struct Tally {
    pub scenarios: usize,
    /// The number of scenarios that have broken a promise.
    pub failed: usize,
    steps: BTreeMap<String, Outcomes>,
    /// The number of scenarios that had both, by their positions in [`Aspect::all`].
    pairs: BTreeMap<(usize, usize), usize>,
    breaches: BTreeMap<Breach, usize>,
    exceptions: BTreeMap<Exception, usize>,
}

#[derive(Clone, Copy, Default)]
struct Outcomes {
    done: usize,
    failed: usize,
    skipped: usize,
}

/// A row and a column in the table of pairs.
#[derive(Clone, Copy)]
enum Aspect {
    ByNamespace,
    Feature(Feature),
    Pause,
    Outage,
}

impl Aspect {
    fn all() -> Vec<Self> {
        let features = Feature::VARIANTS.iter().copied().map(Self::Feature);
        [Self::ByNamespace].into_iter().chain(features).chain([Self::Pause, Self::Outage]).collect()
    }

    fn name(self) -> String {
        match self {
            Self::ByNamespace => "by-namespace".to_owned(),
            Self::Feature(feature) => feature.to_string(),
            Self::Pause => "pause".to_owned(),
            Self::Outage => "outage".to_owned(),
        }
    }

    /// A rollout counts only if it was created, and a pause or an outage only if it has hit a cluster of the scenario.
    fn occurs_in(self, history: &History) -> bool {
        let uses = |cluster| history.observations.iter().any(|it| it.target.cluster == cluster);
        let mut steps = history.actions.iter().map(|action| action.step);
        match self {
            Self::ByNamespace => !history.features.has(Feature::ByDestination),
            Self::Feature(feature)
                if feature == Feature::Rollout || feature.needs() == Some(Feature::Rollout) =>
            {
                history.features.has(feature) && steps.any(|it| it == Step::Rollout(RolloutCommand::Create))
            }
            Self::Feature(feature) => history.features.has(feature),
            Self::Pause => {
                steps.any(|it| matches!(it, Step::Fleet(FleetStep::Pause(on)) if on.is_none_or(uses)))
            }
            Self::Outage => {
                steps.any(|step| Cluster::VARIANTS.iter().any(|&it| step.is_outage_of(it) && uses(it)))
            }
        }
    }
}

impl Tally {
    pub fn has_seen(&self, breach: Breach) -> bool {
        self.breaches.contains_key(&breach)
    }

    pub fn add(&mut self, history: &History, verdict: &Verdict) {
        self.scenarios += 1;
        self.failed += usize::from(!verdict.violations.is_empty());
        for Action { step, outcome, .. } in &history.actions {
            let outcomes = self.steps.entry(step.kind()).or_default();
            match outcome {
                Outcome::Done => outcomes.done += 1,
                Outcome::Failed(_) => outcomes.failed += 1,
                Outcome::Skipped => outcomes.skipped += 1,
            }
        }
        let aspects = Aspect::all();
        let present: Vec<usize> = (0..aspects.len()).filter(|&it| aspects[it].occurs_in(history)).collect();
        for &row in &present {
            for &column in &present {
                *self.pairs.entry((row, column)).or_default() += 1;
            }
        }
        for breach in verdict.breaches() {
            *self.breaches.entry(breach).or_default() += 1;
        }
        for &exception in &verdict.exceptions {
            *self.exceptions.entry(exception).or_default() += 1;
        }
    }

    fn write_steps(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<28}{:>8}{:>8}{:>8}", "steps in all scenarios", "done", "failed", "skipped")?;
        for kind in Step::examples().into_iter().map(Step::kind) {
            let Outcomes { done, failed, skipped } = self.steps.get(&kind).copied().unwrap_or_default();
            writeln!(f, "  {kind:<26}{done:>8}{failed:>8}{skipped:>8}")?;
        }
        Ok(())
    }

    fn write_pairs(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let aspects = Aspect::all();
        write!(f, "{:<20}", "scenarios with both")?;
        for letter in ('a'..).take(aspects.len()) {
            write!(f, " {letter:>3}")?;
        }
        for (row, (letter, aspect)) in ('a'..).zip(aspects).enumerate() {
            write!(f, "\n  {letter} {:<16}", aspect.name())?;
            for column in 0..=row {
                write!(f, " {:>3}", self.pairs.get(&(row, column)).unwrap_or(&0))?;
            }
        }
        writeln!(f)
    }
}

impl Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_steps(f)?;
        writeln!(f)?;
        self.write_pairs(f)?;
        writeln!(f, "\nscenarios that needed an exception")?;
        for exception in Exception::VARIANTS {
            writeln!(f, "  {exception:<28}{:>6}", self.exceptions.get(exception).unwrap_or(&0))?;
        }
        writeln!(f, "\nscenarios that broke a promise")?;
        for breach in Breach::VARIANTS {
            writeln!(f, "  {breach:<28}{:>6}", self.breaches.get(breach).unwrap_or(&0))?;
        }
        Ok(())
    }
}
