//! How long things may take. All deadlines of the checker count only the time in which nothing disturbs a cluster.

use std::ops::Range;
use std::time::Duration;

use crate::history::{Action, History};
use crate::script::Feature;
use crate::step::{Cluster, FleetStep, Operation, Step};

/// A request has had its effect, and a status has arrived, after this much undisturbed time. It allows for a busy machine.
pub(super) const REACTION: Duration = Duration::from_secs(20);
/// The test's own watches record a change within this time.
pub(super) const WATCH_LAG: Duration = Duration::from_secs(2);
/// A fault is felt for as long again as it has lasted, because retries back off. These are the bounds of that time.
const RECOVERY: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(30);

/// A pause of one cluster.
pub(super) struct Pause<'a> {
    pub(super) command: &'a Action,
    /// When the command that ends the pause began.
    pub(super) until: Duration,
}

pub(super) fn pauses(history: &History, cluster: Cluster) -> impl Iterator<Item = Pause<'_>> {
    let is_pause = move |action: &&Action| {
        [None, Some(cluster)].into_iter().any(|scope| action.step == Step::Fleet(FleetStep::Pause(scope)))
    };
    history.actions.iter().filter(is_pause).map(|command| {
        let mut later = history.actions.iter().filter(|action| action.began > command.began);
        let resume = later.find(|action| action.step == Step::Fleet(FleetStep::Resume));
        Pause { command, until: resume.map_or(history.end, |resume| resume.began) }
    })
}

/// The times in which a cluster cannot be expected to react.
pub(super) struct Disturbances(Vec<Range<Duration>>);

impl Disturbances {
    pub(super) fn none() -> Self {
        Self(Vec::new())
    }

    /// Returns the times in which a link or a process between the control plane and the cluster's workloads was down.
    pub(super) fn faults(history: &History, cluster: Cluster) -> Self {
        let is_outage = |action: &&Action| action.step.is_outage_of(cluster);
        let with_recovery = |fault: &Action| {
            let recovery = fault.ended.saturating_sub(fault.began).clamp(RECOVERY.start, RECOVERY.end);
            fault.began..fault.ended + recovery
        };
        Self(history.actions.iter().filter(is_outage).map(with_recovery).collect())
    }

    /// Returns the times of the [faults](Self::faults), and those in which the cluster's hooks were broken or it refused Applications.
    pub(super) fn outages(history: &History, cluster: Cluster) -> Self {
        let mut all = Self::faults(history, cluster);
        for action in &history.actions {
            let remedy = match action.step {
                Step::On(Operation::HangHook | Operation::FailHook, target) if target.cluster == cluster => {
                    Step::On(Operation::MendHook, target)
                }
                Step::AddCluster(added) if added == cluster && history.features.has(Feature::NamesTaken) => {
                    Step::FreeNames
                }
                _ => continue,
            };
            let mended = history.actions.iter().find(|it| it.step == remedy && it.began >= action.began);
            all.0.push(action.began..mended.map_or(history.end, |mended| mended.ended) + RECOVERY.start);
        }
        all
    }

    pub(super) fn outages_and_pauses(history: &History, cluster: Cluster) -> Self {
        Self::outages(history, cluster).and_pauses(history, cluster)
    }

    pub(super) fn and_pauses(mut self, history: &History, cluster: Cluster) -> Self {
        self.0
            .extend(pauses(history, cluster).map(|pause| pause.command.began..pause.until + RECOVERY.start));
        self
    }

    /// Returns true if a status at this time may still tell of a disturbance.
    pub(super) fn are_felt_at(&self, time: Duration) -> bool {
        self.overlapping(time.saturating_sub(REACTION)..time + WATCH_LAG).is_some()
    }

    /// Returns the time by which something that began at `start` has had its effect.
    pub(super) fn deadline(&self, mut start: Duration) -> Duration {
        while let Some(disturbance) = self.overlapping(start..start + REACTION) {
            start = disturbance.end;
        }
        start + REACTION
    }

    /// Returns the latest time whose events have had their effect by `end`.
    pub(super) fn settled_before(&self, mut end: Duration) -> Duration {
        while let Some(disturbance) = self.overlapping(end.saturating_sub(REACTION)..end) {
            end = disturbance.start;
        }
        end.saturating_sub(REACTION)
    }

    fn overlapping(&self, time: Range<Duration>) -> Option<&Range<Duration>> {
        self.0.iter().find(|disturbance| disturbance.start < time.end && time.start < disturbance.end)
    }
}
