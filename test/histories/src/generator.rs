//! Draws the scripts of a round from its seed.
//!
//! It knows no scenario. Each step is drawn by a weight, which says only how likely people are to take it in their situation.

use std::time::Duration;

use fastrand::Rng;
use strum::VariantArray as _;

use crate::intent::Intent;
use crate::script::{Feature, Features, Script, TimedStep};
use crate::step::{
    App, Change, Cluster, ClusterFault, FleetStep, Notice, Operation, RolloutCommand, Step, Target,
};

/// All steps begin, and all faults and pauses end, within this many seconds.
const LENGTH: u64 = 180;

/// Returns scripts that share one fleet, so they have the same mapping, rendering, faults and pauses. None has a feature of `without`.
/// A larger `count` only adds scripts.
pub fn round(seed: u64, count: usize, without: &[Feature]) -> Vec<Script> {
    let mut rng = Rng::with_seed(seed);
    let shared = draw_features(&mut rng, Features::default(), &Feature::OF_FLEET, without);
    let fleet_steps = draw_fleet_steps(&mut rng);
    let mut own = Feature::VARIANTS.to_vec();
    own.retain(|feature| !Feature::OF_FLEET.contains(feature));
    let draw = |_| {
        let features = draw_features(&mut rng, shared.clone(), &own, without);
        draw_script(&mut rng, features, &fleet_steps)
    };
    (0..count).map(draw).collect()
}

fn draw_features(
    rng: &mut Rng,
    mut features: Features,
    candidates: &[Feature],
    without: &[Feature],
) -> Features {
    for &feature in candidates {
        let percent = match feature {
            Feature::Dependency | Feature::RollingSync => 85,
            Feature::ByDestination | Feature::Automated => 70,
            Feature::Db => 60,
            Feature::Rollout if !features.has(Feature::Automated) => 25,
            Feature::Rollout | Feature::Approval | Feature::AutoRollback => 50,
            Feature::SelfHeal
            | Feature::FixedDb
            | Feature::TwoCanaries
            | Feature::Hooks
            | Feature::NamesTaken => 30,
            Feature::WithoutGit => 25,
        };
        let is_drawn = rng.u8(..100) < percent && !without.contains(&feature);
        if is_drawn && let Ok(more) = features.with(feature) {
            features = more;
        }
    }
    features
}

fn draw_fleet_steps(rng: &mut Rng) -> Vec<TimedStep> {
    let mut steps = Vec::new();
    let mut add = |at, step| steps.push(TimedStep { at: Duration::from_secs(at), step: Step::Fleet(step) });
    if rng.u8(..100) < 60 {
        let length = rng.u64(30..80);
        let start = rng.u64(10..LENGTH - length);
        add(start, FleetStep::Pause(rng.bool().then(|| pick(rng, Cluster::VARIANTS))));
        add(start + length, FleetStep::Resume);
    }
    for _ in 0..rng.u8(3..=6) {
        // Half of the faults are as short as a restart, and a quarter outlast the grace period of a minute.
        let lengths = [rng.u64(1..10), rng.u64(1..10), rng.u64(10..45), rng.u64(65..100)];
        let is_principal = rng.u8(..100) < 15;
        // Little can happen without a principal, so it is not down for long.
        let length = pick(rng, if is_principal { &lengths[..3] } else { &lengths });
        let duration = Duration::from_secs(length);
        let fault = if is_principal {
            FleetStep::KillPrincipal(duration)
        } else {
            // Most scenarios do not use the third cluster.
            let clusters = [Cluster::First, Cluster::First, Cluster::Second, Cluster::Second, Cluster::Third];
            FleetStep::Fault(pick(rng, ClusterFault::VARIANTS), pick(rng, &clusters), duration)
        };
        add(rng.u64(5..LENGTH - length), fault);
    }
    steps.sort_by_key(|step| step.at);
    steps
}

fn draw_script(rng: &mut Rng, features: Features, fleet_steps: &[TimedStep]) -> Script {
    let mut intent = Intent::new(&features);
    let mut steps = Vec::new();
    if features.has(Feature::Rollout) && rng.bool() {
        let step = Step::Rollout(RolloutCommand::Create);
        intent.apply(step);
        steps.push(TimedStep { at: Duration::ZERO, step });
    }

    let mut team = Team::draw(rng, &intent);
    let mut fleet_steps = fleet_steps.iter().copied().peekable();
    let mut at = Duration::from_secs(rng.u64(1..20));
    // Some teams go home early. The faults then meet what they have left, and no later commit covers the damage.
    let end = if rng.bool() { LENGTH } else { rng.u64(LENGTH / 3..LENGTH) };
    while at.as_secs() < end {
        while let Some(shared) = fleet_steps.next_if(|shared| shared.at <= at) {
            intent.apply(shared.step);
            steps.push(shared);
        }
        let step = team.next_step(rng, &intent);
        intent.apply(step);
        steps.push(TimedStep { at, step });
        // Some steps meet the effects of the last one half done, and some find them settled.
        let gaps = [rng.u64(2..6), rng.u64(6..14), rng.u64(14..30)];
        at += Duration::from_secs(pick(rng, &gaps));
    }
    steps.extend(fleet_steps);
    Script { features, steps }
}

struct Team {
    /// A factor for the weight of each kind of step. If all teams did a little of everything, long runs of a few kinds would be rare.
    habits: Vec<usize>,
    last_step: Option<Step>,
}

impl Team {
    fn draw(rng: &mut Rng, intent: &Intent) -> Self {
        let kinds = Step::of_each_kind(pick(rng, &intent.targets()), Notice::Webhook);
        Self { habits: kinds.iter().map(|_| pick(rng, &[0, 1, 1, 3])).collect(), last_step: None }
    }

    fn next_step(&mut self, rng: &mut Rng, intent: &Intent) -> Step {
        let target = self.draw_target(rng, intent);
        let notice = pick(rng, Notice::VARIANTS);
        // Every team commits, whatever its habits.
        let mut urn = vec![Step::Commit(Change::Good, notice); 8];
        for (step, habit) in Step::of_each_kind(target, notice).into_iter().zip(&self.habits) {
            if intent.check(step).is_ok() {
                urn.extend(std::iter::repeat_n(step, habit * self.weight(step, intent)));
            }
        }
        *self.last_step.insert(pick(rng, &urn))
    }

    /// People attend to what is broken, and to what they have just worked on.
    fn draw_target(&self, rng: &mut Rng, intent: &Intent) -> Target {
        let mut urn = Vec::new();
        for target in intent.targets() {
            let is_recent = matches!(self.last_step, Some(Step::On(_, last)) if last == target);
            let is_broken = intent.head.broken == Some(target.app)
                || intent.crashed.contains(&target)
                || intent.broken_hooks.contains_key(&target);
            urn.extend(std::iter::repeat_n(target, if is_recent || is_broken { 3 } else { 1 }));
        }
        pick(rng, &urn)
    }

    fn weight(&self, step: Step, intent: &Intent) -> usize {
        let in_incident = if intent.head.broken.is_some() || !intent.crashed.is_empty() { 4 } else { 1 };
        let after_release = if matches!(self.last_step, Some(Step::Commit(..) | Step::Edit)) { 3 } else { 1 };
        let after_sync = if matches!(self.last_step, Some(Step::On(Operation::Sync, _))) { 6 } else { 1 };
        let syncs_itself =
            intent.features.has(Feature::Automated) || intent.features.has(Feature::RollingSync);
        let has_past = usize::from(intent.head.number > 1);
        match step {
            Step::Commit(Change::Good | Change::BreakWeb | Change::AddClaim | Change::DropClaim, _) => 3,
            Step::Commit(Change::BreakDb, _) => 4,
            Step::Commit(Change::Revert, _) => 2 * in_incident,
            Step::AddCluster(_) if intent.features.has(Feature::NamesTaken) => 8,
            Step::Commit(Change::Rename, _) | Step::Refresh(_) | Step::AddCluster(_) | Step::Delete(_) => 1,
            Step::Edit | Step::UnpinDb => 4,
            Step::PinDb => in_incident,
            Step::On(Operation::Sync, _) if syncs_itself => 4 * after_release,
            Step::On(Operation::Sync, _) => 20 * after_release,
            Step::On(Operation::Wait, _) => 2 * after_release,
            Step::On(Operation::Terminate, _) => after_sync,
            Step::On(Operation::Rollback, _) => 14 * in_incident * has_past,
            Step::On(Operation::RestoreImage, _) => 2 * in_incident * has_past,
            Step::On(Operation::Pass, _) => 2 * after_release,
            Step::On(Operation::Crash, Target { app: App::Db, .. }) => 10,
            Step::On(Operation::Crash, _) => 3,
            Step::On(Operation::Recover | Operation::HangHook | Operation::FailHook, _) => 6,
            Step::On(Operation::MendHook, _) | Step::FreeNames => 5,
            Step::Rollout(RolloutCommand::Create) => 12 * in_incident,
            Step::Rollout(RolloutCommand::Approve) => 20 * has_past,
            Step::Rollout(RolloutCommand::Delete) => has_past,
            Step::Rollout(RolloutCommand::Propose) => 3 * has_past,
            Step::Rollout(RolloutCommand::Rollback) => 5 * in_incident * has_past,
            Step::Rollout(RolloutCommand::Hotfix) => in_incident * after_release * has_past,
            Step::Rollout(RolloutCommand::Wait) => 2 * after_release * has_past,
            Step::Fleet(_) => 0,
        }
    }
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn scripts(without: &[Feature]) -> Vec<Script> {
        (0..30).flat_map(|seed| round(seed, 10, without)).collect()
    }

    #[test]
    fn same_seed_gives_same_scripts_whatever_their_number() {
        assert_eq!(round(7, 3, &[]), round(7, 10, &[])[..3]);
        assert_ne!(round(7, 3, &[]), round(8, 3, &[]));
    }

    #[test]
    fn drawn_script_is_read_back_from_its_text() {
        for script in scripts(&[]) {
            assert_eq!(script.to_string().parse::<Script>().unwrap(), script);
        }
    }

    #[test]
    fn scripts_of_round_share_mapping_and_fleet_steps() {
        let shared = |script: &Script| {
            let steps = script.steps.iter().filter(|it| matches!(it.step, Step::Fleet(_)));
            (script.features.has(Feature::ByDestination), steps.copied().collect::<Vec<_>>())
        };
        for seed in 0..30 {
            let scripts = round(seed, 10, &[]);
            assert!(scripts.iter().all(|script| shared(script) == shared(&scripts[0])));
        }
    }

    #[test]
    fn each_kind_of_step_and_each_feature_is_drawn() {
        let scripts = scripts(&[]);
        let drawn: BTreeSet<String> =
            scripts.iter().flat_map(|it| &it.steps).map(|it| it.step.kind()).collect();
        let all = Step::examples();
        assert_eq!(drawn, all.into_iter().map(Step::kind).collect());
        for &feature in Feature::VARIANTS {
            assert!(scripts.iter().any(|script| script.features.has(feature)), "{feature}");
        }
    }

    #[test]
    fn excluded_feature_and_those_that_need_it_are_not_drawn() {
        for script in scripts(&[Feature::Rollout, Feature::Dependency]) {
            for feature in [Feature::Rollout, Feature::Approval, Feature::Dependency, Feature::FixedDb] {
                assert!(!script.features.has(feature), "{script}");
            }
        }
    }
}
