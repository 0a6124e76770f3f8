//! Short runs of the deterministic simulation. `bench simulate` does long runs.
//!
//! No seed is kept for a fault that it found: each change of the simulation changes what a seed means. Such a fault gets a
//! scenario of its own, as in `symptoms/races.rs`.

use std::ops::Range;

use clap::ValueEnum as _;
use tiphys_test::simulation::{Mistakes, Selection, Simulation};

#[track_caller]
fn hold(simulation: &Simulation, seed: u64, selection: Selection, mistakes: Mistakes) {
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
}

#[track_caller]
fn hold_all(seeds: Range<u64>, mistakes: Mistakes) {
    let simulation = Simulation::new().unwrap();
    for seed in seeds {
        hold(&simulation, seed, Selection::Any, mistakes);
    }
}

/// All kinds but those that have tests of their own.
fn kinds_of_mistakes() -> impl Iterator<Item = Mistakes> {
    let all = Mistakes::value_variants().iter().copied();
    all.filter(|mistakes| !matches!(mistakes, Mistakes::None | Mistakes::Principals))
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
fn mistakes_delete_no_workloads() {
    kinds_of_mistakes().for_each(|mistakes| hold_all(2_000_000..2_000_001, mistakes));
}

#[test]
#[ignore = "slow"]
fn mistakes_delete_no_workloads_with_more_seeds() {
    kinds_of_mistakes().for_each(|mistakes| hold_all(2_000_001..2_000_003, mistakes));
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
