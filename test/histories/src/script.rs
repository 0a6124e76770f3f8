//! The features and steps of one scenario, as a text that can be edited and replayed.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use strum::{Display, VariantArray};

use crate::intent::Intent;
use crate::step::{App, Cluster, RolloutCommand, Step, named, seconds};

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray, Serialize, Deserialize,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Feature {
    /// Destination-based mapping in the place of namespace-based mapping. All scenarios of a fleet agree on it.
    ByDestination,
    /// The control plane renders the manifests. All scenarios of a fleet agree on it.
    WithoutGit,
    Automated,
    SelfHeal,
    /// An ApplicationSet owns the Applications, and syncs the canaries first.
    RollingSync,
    /// Each cluster has `db` besides `web`.
    Db,
    /// `web` depends on `db`.
    Dependency,
    /// `db` is an add-on: it stays at the first commit, and no rollout selects it.
    FixedDb,
    /// The scenario may create a ProgressiveRollout.
    Rollout,
    /// The canaries' wave has an approver.
    Approval,
    /// The rollout has `onReject: rollback`.
    AutoRollback,
    /// The scenario begins with three clusters, of which two are canaries. Otherwise it has two clusters and one canary.
    TwoCanaries,
    /// Each sync begins with a hook.
    Hooks,
    /// A cluster that is added refuses the Applications at first, because it has its own of these names.
    NamesTaken,
}

impl Feature {
    /// The features that all scenarios of a fleet agree on.
    pub(crate) const OF_FLEET: [Self; 2] = [Self::ByDestination, Self::WithoutGit];

    /// Returns the feature without which this one has no meaning. It comes earlier in the enum.
    pub(crate) fn needs(self) -> Option<Self> {
        match self {
            Self::SelfHeal => Some(Self::Automated),
            Self::RollingSync => Some(Self::ByDestination),
            Self::Dependency => Some(Self::Db),
            Self::FixedDb => Some(Self::Dependency),
            Self::Approval | Self::AutoRollback | Self::TwoCanaries => Some(Self::Rollout),
            Self::ByDestination
            | Self::WithoutGit
            | Self::Automated
            | Self::Db
            | Self::Rollout
            | Self::Hooks
            | Self::NamesTaken => None,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Features(BTreeSet<Feature>);

impl Features {
    pub fn has(&self, feature: Feature) -> bool {
        self.0.contains(&feature)
    }

    /// Returns these features and one more. Fails if it does not fit them.
    pub(crate) fn with(&self, feature: Feature) -> anyhow::Result<Self> {
        if let Some(needed) = feature.needs() {
            ensure!(self.has(needed), "the feature {feature} needs {needed}");
        }
        let mut all = self.clone();
        all.0.insert(feature);
        let syncs_twice = all.has(Feature::Automated) && all.has(Feature::RollingSync);
        ensure!(!syncs_twice, "the features automated and rolling-sync exclude each other");
        let lacks_order = all.has(Feature::WithoutGit) && all.has(Feature::Dependency);
        ensure!(!lacks_order, "without-git keeps no order between commits, so it excludes dependency");
        Ok(all)
    }

    pub fn is_canary(&self, cluster: Cluster) -> bool {
        match cluster {
            Cluster::First => true,
            Cluster::Second => self.has(Feature::TwoCanaries),
            Cluster::Third => false,
        }
    }

    pub fn is_add_on(&self, app: App) -> bool {
        app == App::Db && self.has(Feature::FixedDb)
    }

    pub fn is_dependent(&self, app: App) -> bool {
        app != App::Db && self.has(Feature::Dependency)
    }
}

impl Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("features:")?;
        self.0.iter().try_for_each(|feature| write!(f, " {feature}"))
    }
}

impl FromStr for Features {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let names = line.strip_prefix("features:").context("a script begins with `features:`")?;
        let sorted: BTreeSet<Feature> = names.split_whitespace().map(named).collect::<Result<_, _>>()?;
        sorted.into_iter().try_fold(Self::default(), |features, feature| features.with(feature))
    }
}

/// A step with the time at which it is due. It begins later if the step before it is still running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedStep {
    /// The clock starts when the team's steps with the time zero are done.
    pub at: Duration,
    pub step: Step,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    pub features: Features,
    /// The steps of the team and of the fleet, in the order of their times.
    pub steps: Vec<TimedStep>,
}

impl Script {
    /// Returns true if both scripts have the same kind of fleet, and neither has a fault or a pause that would disturb the other.
    pub fn can_share_fleet_with(&self, other: &Self) -> bool {
        let mut steps = self.steps.iter().chain(&other.steps);
        Feature::OF_FLEET.iter().all(|&feature| self.features.has(feature) == other.features.has(feature))
            && !steps.any(|timed| matches!(timed.step, Step::Fleet(_)))
    }

    fn read_step(&mut self, line: &str, intent: &mut Intent) -> anyhow::Result<()> {
        let (at, step) = line.split_once(char::is_whitespace).context("a line has a time and a step")?;
        let at = seconds(at)?;
        let step: Step = step.trim().parse()?;
        ensure!(self.steps.last().is_none_or(|last| last.at <= at), "the step before has a later time");
        let is_setup = step == Step::Rollout(RolloutCommand::Create);
        ensure!(is_setup || !at.is_zero(), "only `rollout create` can have the time 0s");
        intent.check(step).with_context(|| format!("`{step}` is not possible here"))?;
        intent.apply(step);
        self.steps.push(TimedStep { at, step });
        Ok(())
    }
}

impl Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.features)?;
        self.steps.iter().try_for_each(|TimedStep { at, step }| writeln!(f, "{:>3}s {step}", at.as_secs()))
    }
}

impl FromStr for Script {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let without_comments = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        let mut lines = (1..).zip(without_comments).filter(|(_, line)| !line.is_empty());
        let (number, first) = lines.next().context("the script is empty")?;
        let features: Features = first.parse().with_context(|| format!("line {number}"))?;
        let mut intent = Intent::new(&features);
        let mut script = Self { features, steps: Vec::new() };
        for (number, line) in lines {
            script.read_step(line, &mut intent).with_context(|| format!("line {number}"))?;
        }
        ensure!(!script.steps.is_empty(), "the script has no steps");
        ensure!(intent.paused.is_empty(), "the script ends during a pause: add `resume`");
        Ok(script)
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::checker::Exception;

    #[test]
    fn script_with_mistake_is_refused_with_line_and_cause() {
        for (text, cause) in [
            ("# nothing", "the script is empty"),
            ("features:", "no steps"),
            ("1s edit", "line 1: a script begins with"),
            ("features: automatic", "\"automatic\" is none of by-destination, without-git, automated,"),
            ("features: self-heal", "self-heal needs automated"),
            ("features: by-destination automated rolling-sync", "exclude each other"),
            ("features:\n\n5 edit", "line 3: \"5\" is no time"),
            ("features:\n0s edit", "only `rollout create`"),
            ("features:\n5s edit\n4s edit", "line 3: the step before has a later time"),
            ("features:\n5s push", "is no step"),
            ("features:\n5s commit good", "is not like `commit good by webhook`"),
            ("features:\n5s sync edge-1/db", "there is no such Application"),
            ("features: rollout\n5s rollout hotfix", "there is no rollout"),
            ("features:\n5s pause", "ends during a pause"),
        ] {
            let error = format!("{:#}", text.parse::<Script>().unwrap_err());
            assert!(error.contains(cause), "{text:?}: {error}");
        }
    }

    /// The path and the text of each kept script.
    fn kept_replays() -> Vec<(PathBuf, String)> {
        let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/replays")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), std::fs::read_to_string(path).unwrap())).collect()
    }

    #[test]
    fn kept_replays_are_valid_scripts() {
        let replays = kept_replays();
        assert!(!replays.is_empty());
        for (path, text) in replays {
            let script = text.parse::<Script>();
            assert!(script.is_ok(), "{}: {script:?}", path.display());
        }
    }

    /// Only a replay of that script can tell whether the exception is still needed.
    #[test]
    fn each_exception_is_named_by_a_script() {
        let replays = kept_replays();
        for exception in Exception::VARIANTS {
            let comment = format!("# Needs the exception {exception}:");
            assert!(replays.iter().any(|(_, text)| text.contains(&comment)), "{exception}");
        }
    }
}
