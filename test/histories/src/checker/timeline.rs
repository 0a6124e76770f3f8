//! Answers questions about a history: what was wanted, what ran, and who asked for what. It judges nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{RangeBounds, RangeInclusive};
use std::time::Duration;

use super::availability::{Disturbances, REACTION, WATCH_LAG};
use crate::history::{Action, Fact, History, Outcome, Row, SyncRequest, Version, Workload};
use crate::intent::{Intent, RolloutState};
use crate::script::Feature;
use crate::step::{Cluster, ClusterFault, FleetStep, Operation, RolloutCommand, Step, Target};

/// Argo CD compares each Application at least this often, by default.
const POLL_INTERVAL: Duration = Duration::from_mins(3);

pub(super) struct Timeline<'a> {
    pub(super) history: &'a History,
    first_intent: Intent,
    /// The intent after each action, with the time at which that began.
    intents: Vec<(Duration, Intent)>,
}

/// A workload has got another version from Argo CD.
pub(super) struct Deployment {
    pub(super) at: Duration,
    pub(super) target: Target,
    pub(super) from: Option<Version>,
    pub(super) to: Version,
    /// When the sync reached the cluster. A pause or a dead controller can keep it there for long.
    pub(super) requested_at: Duration,
    /// True if a person has requested the sync.
    pub(super) is_manual: bool,
}

impl Deployment {
    pub(super) fn just_before(&self) -> Duration {
        self.at.saturating_sub(Duration::from_nanos(1))
    }
}

impl<'a> Timeline<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        let first_intent = Intent::new(&history.features);
        let mut intent = first_intent.clone();
        let mut intents = Vec::new();
        for action in history.actions.iter().filter(|action| action.may_have_effect()) {
            intent.apply(action.step);
            intents.push((action.began, intent.clone()));
        }
        Self { history, first_intent, intents }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.history.features.has(feature)
    }

    pub(super) fn intent(&self, at: Duration) -> &Intent {
        let last = self.intents.iter().rfind(|(since, _)| *since <= at);
        last.map_or(&self.first_intent, |(_, intent)| intent)
    }

    /// Returns the time from which Git and the specs had this version or a later one.
    pub(super) fn made_at(&self, version: Version) -> Duration {
        let has_it = |intent: &Intent| intent.version(intent.head.frontend).includes(version);
        if has_it(&self.first_intent) {
            return Duration::ZERO;
        }
        self.intents.iter().find(|(_, intent)| has_it(intent)).map_or(self.history.end, |(since, _)| *since)
    }

    /// Returns the actions with this step that began in this time. They include failed ones, which may have had an effect.
    pub(super) fn attempts(
        &self,
        step: Step,
        time: impl RangeBounds<Duration>,
    ) -> impl DoubleEndedIterator<Item = &'a Action> {
        let all = self.history.actions.iter();
        all.filter(move |it| it.step == step && it.may_have_effect() && time.contains(&it.began))
    }

    pub(super) fn has_attempt(&self, steps: &[Step], time: RangeInclusive<Duration>) -> bool {
        steps.iter().any(|&step| self.attempts(step, time.clone()).next().is_some())
    }

    pub(super) fn successes(&self) -> impl Iterator<Item = &'a Action> {
        self.history.actions.iter().filter(|action| action.outcome == Outcome::Done)
    }

    /// Returns all Applications that have had a workload, or should have one in the end.
    pub(super) fn targets(&self) -> BTreeSet<Target> {
        let seen = self.history.observations.iter().map(|observation| observation.target);
        seen.chain(self.intent(self.history.end).targets()).collect()
    }

    pub(super) fn facts(&self, target: Target) -> impl DoubleEndedIterator<Item = (Duration, &'a Fact)> {
        self.history.observations.iter().filter(move |it| it.target == target).map(|it| (it.at, &it.fact))
    }

    pub(super) fn states(
        &self,
        target: Target,
    ) -> impl DoubleEndedIterator<Item = (Duration, Option<Workload>)> {
        self.facts(target).filter_map(|(at, fact)| match fact {
            Fact::Runs(workload) => Some((at, *workload)),
            _ => None,
        })
    }

    pub(super) fn rows(&self, target: Target) -> impl Iterator<Item = (Duration, &'a Row)> {
        self.facts(target).filter_map(|(at, fact)| match fact {
            Fact::Listed(row) => Some((at, row)),
            _ => None,
        })
    }

    pub(super) fn last_sync(&self, target: Target, until: Duration) -> Option<(Duration, SyncRequest)> {
        self.facts(target).rev().find_map(|(at, fact)| match fact {
            Fact::SyncArrived(request) if at <= until => Some((at, *request)),
            _ => None,
        })
    }

    pub(super) fn workload(&self, target: Target, at: Duration) -> Option<Workload> {
        self.states(target).rfind(|(since, _)| *since <= at)?.1
    }

    pub(super) fn version(&self, target: Target, at: Duration) -> Option<Version> {
        self.workload(target, at).map(|workload| workload.version)
    }

    /// Returns true if the workload was so at any moment of this time.
    pub(super) fn ran(
        &self,
        target: Target,
        time: RangeInclusive<Duration>,
        is_so: impl Fn(Workload) -> bool,
    ) -> bool {
        let later = self.states(target).filter(|(at, _)| time.contains(at)).filter_map(|(_, state)| state);
        self.workload(target, *time.start()).into_iter().chain(later).any(is_so)
    }

    /// Returns each change of a version after the setup, apart from those that a person has made on the cluster.
    pub(super) fn deployments(&self) -> Vec<Deployment> {
        let mut versions = BTreeMap::new();
        let mut deployments = Vec::new();
        for observation in &self.history.observations {
            let Fact::Runs(workload) = observation.fact else { continue };
            let at = observation.at;
            let target = observation.target;
            let version = workload.map(|workload| workload.version);
            let from = versions.insert(target, version).flatten();
            let Some(to) = version else { continue };
            let mut restores = self.attempts(Step::On(Operation::RestoreImage, target), ..=at);
            let is_by_hand = restores.any(|it| it.commit == Some(to.commit) && at <= it.ended + WATCH_LAG);
            if at.is_zero() || from == version || is_by_hand {
                continue;
            }
            let sync = self.last_sync(target, at);
            let requested_at = sync.map_or(at, |(arrived, _)| arrived);
            let is_manual = sync.is_some_and(|(_, request)| !request.is_automated);
            deployments.push(Deployment { at, target, from, to, requested_at, is_manual });
        }
        deployments
    }

    /// Returns true if the rollout exists and selects this Application, or if its release may still be on the way.
    pub(super) fn may_be_pinned(&self, target: Target, at: Duration) -> bool {
        let settled = self.outages_and_pauses(target.cluster).settled_before(at);
        !self.history.features.is_add_on(target.app)
            && self.intent(at).rollout != RolloutState::NotCreated
            && self.intent(settled).rollout != RolloutState::Deleted
    }

    /// Returns the time from which the rollout surely holds a cluster.
    pub(super) fn pinned_since(&self, cluster: Cluster) -> Duration {
        let Some(creation) = self.attempts(Step::Rollout(RolloutCommand::Create), ..).next() else {
            return self.history.end;
        };
        if creation.ended.is_zero() {
            return Duration::ZERO;
        }
        let mut ready = creation.ended;
        if creation.outcome != Outcome::Done {
            ready = self.outages_and_pauses(Cluster::First).deadline(ready);
        }
        self.outages_and_pauses(cluster).deadline(ready)
    }

    /// Returns the commits that a cluster may keep after a rollback of the rollout.
    pub(super) fn kept_commits(&self, rollback: &Action, cluster: Cluster) -> RangeInclusive<u32> {
        // Before the first change, each cluster has the commit that it ran when it was pinned.
        let if_pinned_at = |time| {
            let first_pin = self.intent(time).head.number;
            rollback.commit.map_or(first_pin, |commit| commit.max(first_pin))
        };
        let latest = self.pinned_since(cluster);
        let creation = self.attempts(Step::Rollout(RolloutCommand::Create), ..).next();
        let earliest = creation.map_or(latest, |creation| creation.began);
        if_pinned_at(earliest)..=if_pinned_at(latest)
    }

    /// Returns when the application controller was killed, if the workload has last changed while that was down, and no poll
    /// has been due since.
    pub(super) fn unwatched_since(&self, target: Target, at: Duration) -> Option<Duration> {
        let (changed, _) = self.states(target).rfind(|(since, _)| *since <= at)?;
        let is_kill = |step| match step {
            Step::Fleet(FleetStep::Fault(ClusterFault::KillController, cluster, _)) => {
                cluster == target.cluster
            }
            _ => false,
        };
        let mut kills = self.successes().filter(|action| is_kill(action.step));
        let kill = kills.find(|kill| (kill.began..=kill.ended + WATCH_LAG).contains(&changed))?;
        (at <= kill.ended + POLL_INTERVAL + REACTION).then_some(kill.began)
    }

    pub(super) fn outages(&self, cluster: Cluster) -> Disturbances {
        Disturbances::outages(self.history, cluster)
    }

    pub(super) fn outages_and_pauses(&self, cluster: Cluster) -> Disturbances {
        Disturbances::outages_and_pauses(self.history, cluster)
    }
}
