//! Short runs of the deterministic simulation. The program `simulate` does long runs.

use clap::ValueEnum as _;
use tiphys_test::simulation::{Mistakes, Selection, Simulation};

/// Seeds that once found a bug, with their modes. Changes of the simulation change the meaning of a seed, but the seeds
/// are kept anyway.
const KEPT: [(u64, Selection); 13] = [
    // The principal lost track of a project's copy that users had edited while the principal was down.
    (1, Selection::Any),
    // A copy that was created and deleted while the watch was down was regarded as existing.
    (14, Selection::Any),
    // Argo CD's name for the cluster could not be read, and the agent's name was used for good.
    (13, Selection::Any),
    (204, Selection::Autonomous),
    // An operation was written to a copy that was being deleted, and was lost with it.
    (314, Selection::Managed),
    // A resource was kept because its deletion arrived after a late event about an older UID.
    (184, Selection::Any),
    (1947, Selection::Any),
    // An operation replaced a running one, because the watch lagged behind.
    (1246, Selection::Any),
    // A copy that was created and deleted while the watch was down was not restored.
    (2058, Selection::Any),
    // A resource that is excluded from synchronisation was reported when its operation ended.
    (2184, Selection::Any),
    // An operation was removed before the agent had received it.
    (2742, Selection::Any),
    // A deletion report was lost, because a report about an older UID replaced it.
    (3001, Selection::Any),
    (3438, Selection::Any),
];

/// The same with mistakes of users.
const KEPT_MISTAKES: [(u64, Mistakes); 17] = [
    // A held deletion was forgotten when the agent acknowledged an earlier change.
    (77, Mistakes::Mode),
    // A late event restored a copy that was already deleted, while its agent was disconnected.
    (90, Mistakes::Mode),
    // An agent in the wrong mode was accepted, because users had edited its copies.
    (3_000_080, Mistakes::Mode),
    // An agent could not reconnect after its wrong copies had been deleted.
    (3_000_089, Mistakes::Certificate),
    // The confirmed deletion of a project's copy sent the project again.
    (4_000_002, Mistakes::Options),
    // An agent of an earlier release lost its copies when its principal switched to mapping by destination.
    (60_000_049, Mistakes::Options),
    // A managed agent ran in autonomous mode once, and the principal regarded its copies from that cluster as
    // originals.
    (70_000_448, Mistakes::Any),
    // A restored control plane kept a copy with an older UID of an Application.
    (70_001_278, Mistakes::Any),
    // The approval of a deletion stayed at the control plane after the cluster had lost it.
    (1202, Mistakes::Any),
    // A restored control plane recreated a copy whose deletion the watch had missed.
    (1744, Mistakes::Any),
    // The deletion of a project did not end when the principal itself changed the last Application that used it.
    (5994, Mistakes::Pause),
    // A principal whose watch lagged sent an older AppProject.
    (1452, Mistakes::Principals),
    // A principal restored a copy that another one had deleted before the agent changed to it.
    (2746, Mistakes::Principals),
    // A principal whose watch was behind sent a deleted Application to an argocd-agent.
    (5552, Mistakes::Principals),
    // An agent sent the waiting state of a resource after its deletion.
    (5634, Mistakes::Principals),
    // argocd-server overwrote the finalizer of a PreDelete hook, and the agent was blamed.
    (7735, Mistakes::Principals),
    // The answer to a write was lost, and the principal took it for the withdrawal of a sync.
    (20_153, Mistakes::Any),
];

#[track_caller]
fn hold(simulation: &Simulation, seed: u64, selection: Selection, mistakes: Mistakes) {
    let outcome = simulation.run(seed, selection, mistakes).unwrap();
    let (mode, mistakes) = (selection.to_possible_value().unwrap(), mistakes.to_possible_value().unwrap());
    assert!(
        outcome.violations.is_empty(),
        "seed {seed} ({}): {:#?}\nto look at it: cargo run -p tiphys-test --bin simulate -- --mistakes {} --mode {} --trace {seed}",
        outcome.plan,
        outcome.violations,
        mistakes.get_name(),
        mode.get_name(),
    );
}

#[test]
fn sides_converge_despite_faults() {
    let simulation = Simulation::new().unwrap();
    for seed in 1_000_000..1_000_012 {
        hold(&simulation, seed, Selection::Any, Mistakes::None);
    }
}

#[test]
fn two_principals_converge_with_agents() {
    let simulation = Simulation::new().unwrap();
    for seed in 0..12 {
        hold(&simulation, seed, Selection::Any, Mistakes::Principals);
    }
}

#[test]
fn mistakes_delete_no_workloads() {
    let simulation = Simulation::new().unwrap();
    for mistakes in [
        Mistakes::Deletions,
        Mistakes::Options,
        Mistakes::Mode,
        Mistakes::Certificate,
        Mistakes::Restore,
        Mistakes::Rebuild,
        Mistakes::Pause,
    ] {
        for seed in 2_000_000..2_000_003 {
            hold(&simulation, seed, Selection::Any, mistakes);
        }
    }
}

#[test]
fn former_failures_do_not_return() {
    let simulation = Simulation::new().unwrap();
    for (seed, selection) in KEPT {
        hold(&simulation, seed, selection, Mistakes::None);
    }
    for (seed, mistakes) in KEPT_MISTAKES {
        hold(&simulation, seed, Selection::Any, mistakes);
    }
}

#[test]
fn same_seed_gives_same_run() {
    let simulation = Simulation::new().unwrap();
    for selection in [Selection::Managed, Selection::Autonomous, Selection::Mixed] {
        let first = simulation.run(7, selection, Mistakes::Any).unwrap();
        let second = simulation.run(7, selection, Mistakes::Any).unwrap();
        let fork = first.trace.iter().zip(&second.trace).find(|(one, other)| one != other);
        assert_eq!(fork, None, "{selection:?}: the second run took another way");
        assert_eq!(first.hash, second.hash);
    }
}
