//! Short runs of the deterministic simulation. `bench simulate` does long runs.
//!
//! No seed is kept for a fault that it found: each change of the simulation changes what a seed means. Such a fault gets a
//! scenario of its own, as in `symptoms/races.rs`.

use std::ops::Range;

use clap::ValueEnum as _;
use tiphys_test::simulation::{MistakeKind, Mistakes, Outcome, Selection, Simulation};

/// The seeds in which the tests look for runs with certain mistakes. They always take the first ones that fit.
const SEEDS_WITH_MISTAKES: Range<u64> = 2_000_000..2_005_000;
/// Number of runs that are tried for one kind of mistake. A run skips a mistake if it never reaches the state for it.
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
fn later_waves_get_only_proven_commits() {
    let simulation = Simulation::new().unwrap();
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
