//! Short runs of the deterministic simulation. `bench simulate` does long runs.
//!
//! No seed is kept for a fault that it found: each change of the simulation changes what a seed means. Such a fault gets a
//! scenario of its own, as in `symptoms/races.rs`.

use std::ops::Range;
use std::time::Duration;

use clap::ValueEnum as _;
use tiphys_test::simulation::{
    Effect, MistakeKind, Mistakes, Outage, OutageKind, Outcome, Selection, Simulation,
};

/// The seeds in which the tests look for runs with certain mistakes or outages. They always take the first ones that fit.
const SEEDS_WITH_MISTAKES: Range<u64> = 2_000_000..2_005_000;
/// Number of runs that are tried for one kind of mistake or outage. A run may never reach the state that it needs.
const TRIES: usize = 5;
/// Number of runs that combine several mistakes.
const COMBINED_RUNS: usize = 16;

#[track_caller]
fn hold(simulation: &Simulation, seed: u64, selection: Selection, mistakes: Mistakes) -> Outcome {
    let outcome = simulation.run(seed, selection, mistakes).unwrap();
    let (mode, mistakes) = (selection.to_possible_value().unwrap(), mistakes.to_possible_value().unwrap());
    assert!(
        outcome.violations.is_empty(),
        "seed {seed} ({}): {:#?}\nto look at it: cargo run --bin bench -- simulate --mistakes {} --mode {} --trace {seed}",
        outcome.plan,
        outcome.violations,
        mistakes.get_name(),
        mode.get_name(),
    );
    outcome
}

#[track_caller]
fn hold_all(seeds: Range<u64>, mistakes: Mistakes) {
    let simulation = Simulation::new().unwrap();
    for seed in seeds {
        hold(&simulation, seed, Selection::Any, mistakes);
    }
}

/// The mistakes that `bench simulate` plans for a seed.
fn planned_mistakes(seed: u64) -> Vec<MistakeKind> {
    Simulation::planned_mistakes(seed, Selection::Any, Mistakes::of_seed(seed))
}

/// The seeds that plan this mistake and no other.
fn seeds_with_only(kind: MistakeKind) -> impl Iterator<Item = u64> {
    SEEDS_WITH_MISTAKES.filter(move |seed| planned_mistakes(*seed) == [kind])
}

/// Runs the first seed that really makes this mistake.
fn hold_with_mistake(simulation: &Simulation, kind: MistakeKind) {
    for seed in seeds_with_only(kind).take(TRIES) {
        let outcome = hold(simulation, seed, Selection::Any, Mistakes::of_seed(seed));
        if outcome.skipped_mistakes.is_empty() {
            return;
        }
    }
    panic!("no run makes the mistake {kind:?}");
}

/// The seeds that plan an outage of this kind for which `is_wanted` is true.
fn seeds_with_outage(kind: OutageKind, is_wanted: fn(Outage) -> bool) -> impl Iterator<Item = u64> {
    SEEDS_WITH_MISTAKES.filter(move |seed| {
        let outage = Simulation::planned_outage(*seed, Selection::Any, Mistakes::of_seed(*seed));
        outage.is_some_and(|outage| outage.kind == kind && is_wanted(outage))
    })
}

/// Runs the first seed with such an outage that really has all these effects.
fn hold_with_outage(kind: OutageKind, is_wanted: fn(Outage) -> bool, effects: &[Effect]) {
    let simulation = Simulation::new().unwrap();
    for seed in seeds_with_outage(kind, is_wanted).take(TRIES) {
        let outcome = hold(&simulation, seed, Selection::Any, Mistakes::of_seed(seed));
        if effects.iter().all(|effect| outcome.effects.contains(effect)) {
            return;
        }
    }
    panic!("no run with the outage {kind:?} has the effects {effects:?}");
}

/// True if the outage is the only fault, and a sync is still queued when the agent is back.
fn ends_within_queue_limit(outage: Outage) -> bool {
    outage.is_only_fault && outage.queue_syncs_for > outage.lasts + Duration::from_secs(60)
}

#[test]
fn sides_converge_despite_faults() {
    hold_all(1_000_000..1_000_003, Mistakes::None);
}

#[test]
#[ignore = "slow"]
fn sides_converge_despite_faults_with_more_seeds() {
    hold_all(1_000_003..1_000_012, Mistakes::None);
}

#[test]
fn two_principals_converge_with_agents() {
    hold_all(0..3, Mistakes::Principals);
}

#[test]
#[ignore = "slow"]
fn two_principals_converge_with_more_seeds() {
    hold_all(3..12, Mistakes::Principals);
}

#[test]
fn deletions_of_all_kinds_converge() {
    hold_all(2_000_000..2_000_002, Mistakes::Deletions);
}

#[test]
fn seeds_draw_each_kind_of_mistake() {
    for kind in MistakeKind::value_variants() {
        assert!(seeds_with_only(*kind).next().is_some(), "no seed draws {kind:?}");
    }
}

#[test]
fn mistakes_delete_no_workloads() {
    let simulation = Simulation::new().unwrap();
    for kind in MistakeKind::value_variants() {
        hold_with_mistake(&simulation, *kind);
    }
}

#[test]
#[ignore = "slow"]
fn combined_mistakes_delete_no_workloads() {
    let simulation = Simulation::new().unwrap();
    let seeds = SEEDS_WITH_MISTAKES.filter(|seed| planned_mistakes(*seed).len() > 1);
    for seed in seeds.take(COMBINED_RUNS) {
        hold(&simulation, seed, Selection::Any, Mistakes::of_seed(seed));
    }
}

#[test]
fn link_outage_among_other_faults_fails_syncs() {
    let is_wanted = |outage: Outage| !outage.is_only_fault && outage.queue_syncs_for.is_zero();
    hold_with_outage(OutageKind::Link, is_wanted, &[Effect::SyncFailed]);
}

#[test]
fn sync_queued_in_link_outage_undoes_no_newer_one() {
    hold_with_outage(
        OutageKind::Link,
        ends_within_queue_limit,
        &[Effect::UnknownInTime, Effect::LateSyncRefused],
    );
}

#[test]
fn sync_queued_in_power_outage_starts_afterwards() {
    hold_with_outage(
        OutageKind::Power,
        ends_within_queue_limit,
        &[Effect::UnknownInTime, Effect::QueuedSyncStarted],
    );
}

#[test]
fn sync_queued_in_stall_fails_at_its_limit() {
    let is_wanted = |outage: Outage| {
        let limit = outage.queue_syncs_for;
        outage.is_only_fault
            && limit > Duration::from_secs(60)
            && limit + Duration::from_secs(30) < outage.lasts
    };
    let effects = [Effect::UnknownInTime, Effect::StallReported, Effect::QueuedSyncExpired];
    hold_with_outage(OutageKind::Controller, is_wanted, &effects);
}

#[test]
fn later_waves_get_only_proven_commits() {
    let simulation = Simulation::new().unwrap();
    // The third seed checks quorum and `maxParallel`, too.
    for seed in 0..3 {
        let violations = simulation.run_rollout(seed).unwrap().violations;
        assert!(
            violations.is_empty(),
            "{violations:#?}\nto look at it: cargo run --bin bench -- simulate --rollouts --trace {seed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_same_run() {
    let simulation = Simulation::new().unwrap();
    for mistakes in Mistakes::value_variants().iter().copied() {
        let [first, second] = [(); 2].map(|()| simulation.run(7, Selection::Mixed, mistakes).unwrap());
        let fork = first.trace.iter().zip(&second.trace).find(|(one, other)| one != other);
        assert_eq!(fork, None, "{mistakes:?}: the second run took another way");
        assert_eq!(first.hash, second.hash);
    }
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_same_outage() {
    let simulation = Simulation::new().unwrap();
    for kind in [OutageKind::Link, OutageKind::Power, OutageKind::Controller] {
        let seed = seeds_with_outage(kind, |outage| !outage.is_only_fault).next().unwrap();
        let [first, second] =
            [(); 2].map(|()| hold(&simulation, seed, Selection::Any, Mistakes::of_seed(seed)));
        assert_eq!(first.hash, second.hash, "seed {seed}: the second run took another way");
    }
}
