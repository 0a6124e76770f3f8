//! Runs the deterministic simulation over many seeds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Args;
use parking_lot::Mutex;
use tiphys_test::simulation::{Mistakes, Outcome, Selection, Simulation};

/// Runs real control planes and agents in virtual time, with active users and random faults, and then checks all
/// promises. The last line of the output shows how many seeds ran and how many violated a promise.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Modes of the agents.
    #[arg(long, value_enum, default_value_t = Selection::Any)]
    mode: Selection,
    /// Mistakes of operators, which are corrected during the run; if not given, all kinds, by the seed.
    #[arg(long, value_enum)]
    mistakes: Option<Mistakes>,
    /// Run only seeds that combine several mistakes.
    #[arg(long, conflicts_with_all = ["mistakes", "rollouts"])]
    combined: bool,
    /// Simulate a gated rollout with commits, restores and deletions instead.
    #[arg(long, conflicts_with_all = ["mode", "mistakes"])]
    rollouts: bool,
    /// Number of threads; one per processor if not given.
    #[arg(long)]
    threads: Option<usize>,
    /// Run only this seed and print everything that happened.
    #[arg(long)]
    trace: Option<u64>,
    /// Run each seed twice and compare the results.
    #[arg(long)]
    twice: bool,
    /// Print the logs of both sides.
    #[arg(long)]
    log: bool,
}

/// Number of trace lines that are printed for a failed seed.
const TAIL: usize = 60;

pub(crate) fn main(options: &Options) -> anyhow::Result<()> {
    if options.log {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    }
    let simulation = Simulation::new()?;
    let run = |seed| {
        if options.rollouts {
            return simulation.run_rollout(seed);
        }
        let mistakes = options.mistakes.unwrap_or_else(|| Mistakes::of_seed(seed));
        simulation.run(seed, options.mode, mistakes)
    };
    if let Some(seed) = options.trace {
        let outcome = run(seed)?;
        for line in &outcome.trace {
            println!("{line}");
        }
        describe(&outcome, 0);
        println!("1 seeds, {} violations", u64::from(!outcome.violations.is_empty()));
        return verdict(outcome.violations.is_empty());
    }
    let seeds = seeds(options);
    let threads = options.threads.or_else(|| std::thread::available_parallelism().ok().map(Into::into));
    let (next, violations) = (AtomicU64::new(0), AtomicU64::new(0));
    let (failure, slowest) = (Mutex::new(None), Mutex::new(std::time::Duration::ZERO));
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads.unwrap_or(1) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= options.seeds || failure.lock().is_some() {
                        return;
                    }
                    let seed = seeds[index as usize];
                    let outcome = match run(seed) {
                        Ok(outcome) => outcome,
                        Err(error) => {
                            *failure.lock() = Some(error.context(format!("seed {seed}")));
                            return;
                        }
                    };
                    let mut bad = !outcome.violations.is_empty();
                    if bad {
                        describe(&outcome, TAIL);
                    }
                    if options.twice {
                        match run(seed) {
                            Ok(again) if again.hash == outcome.hash => {}
                            Ok(again) => {
                                bad = true;
                                println!(
                                    "seed {seed} ran otherwise the second time: {}",
                                    fork(&outcome, &again)
                                );
                            }
                            Err(error) => *failure.lock() = Some(error),
                        }
                    }
                    let failed = violations.fetch_add(u64::from(bad), Ordering::Relaxed) + u64::from(bad);
                    {
                        let mut slowest = slowest.lock();
                        *slowest = (*slowest).max(outcome.settled);
                    }
                    if (index + 1) % 200 == 0 {
                        let rate = (index + 1) as f64 / began.elapsed().as_secs_f64();
                        eprintln!(
                            "{} of {} seeds, {failed} violations, {rate:.0} seeds/s",
                            index + 1,
                            options.seeds
                        );
                    }
                }
            });
        }
    });
    if let Some(error) = failure.into_inner() {
        return Err(error);
    }
    let violations = violations.into_inner();
    println!("slowest agreement after the faults stopped: {:.0?} of virtual time", slowest.into_inner());
    println!("{} seeds, {violations} violations", options.seeds);
    verdict(violations == 0)
}

/// Returns the seeds to run, in order.
fn seeds(options: &Options) -> Vec<u64> {
    let is_combined =
        |seed| Simulation::planned_mistakes(seed, options.mode, Mistakes::of_seed(seed)).len() > 1;
    let selected = (options.first..).filter(|seed| !options.combined || is_combined(*seed));
    selected.take(options.seeds as usize).collect()
}

fn verdict(is_good: bool) -> anyhow::Result<()> {
    anyhow::ensure!(is_good, "a promise is violated");
    Ok(())
}

fn describe(outcome: &Outcome, tail: usize) {
    use std::fmt::Write as _;

    let mut text = format!("seed {}: {}\n", outcome.seed, outcome.plan);
    for line in outcome.trace.iter().skip(outcome.trace.len().saturating_sub(tail)) {
        if tail > 0 {
            _ = writeln!(text, "    {line}");
        }
    }
    for violation in &outcome.violations {
        _ = writeln!(text, "  VIOLATION {violation}");
    }
    _ = write!(
        text,
        "  agreed after {:?}, hash {:016x}, {} events",
        outcome.settled, outcome.hash, outcome.events
    );
    println!("{text}");
}

/// First difference between two runs of the same seed.
fn fork(one: &Outcome, other: &Outcome) -> String {
    let first = one.trace.iter().zip(&other.trace).find(|(one, other)| one != other);
    match first {
        Some((one, other)) => format!("first\n  {one}\n  {other}"),
        None => format!("{} events instead of {}", other.trace.len(), one.trace.len()),
    }
}
