//! Runs the deterministic simulation over many seeds.
//!
//! Each seed gets a process of its own. A thread could not be stopped if it hangs, and an overflow of its stack would end
//! all other seeds, too.

mod tally;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use futures::{StreamExt as _, stream};
use tiphys_test::simulation::{MistakeKind, Mistakes, Outcome, Selection, Simulation};
use tokio::process::Command;
use tokio::time::timeout;

use self::tally::{Failure, Report, Tally};

/// Runs real control planes and agents in virtual time, with active users and random faults, and then checks all
/// promises. Prints each failed seed with its reasons at once, and in the end how often each mistake was made.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: usize,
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
    /// Run only seeds with a long outage or a stalled controller.
    #[arg(long, conflicts_with_all = ["mistakes", "combined", "rollouts"])]
    outages: bool,
    /// Simulate a gated rollout with commits, restores and deletions instead.
    #[arg(long, conflicts_with_all = ["mode", "mistakes"])]
    rollouts: bool,
    /// Number of seeds that run at once; one for each CPU if not given.
    #[arg(long, alias = "threads")]
    jobs: Option<NonZeroUsize>,
    /// Seconds of real time after which a seed is aborted.
    #[arg(long, default_value_t = 300)]
    timeout: u64,
    /// Run only this seed and print everything that happened.
    #[arg(long)]
    trace: Option<u64>,
    /// Run each seed twice and compare the results.
    #[arg(long)]
    twice: bool,
    /// Print the logs of both sides.
    #[arg(long)]
    log: bool,
    /// Run only this seed and print its report as JSON. The command passes this to its child processes.
    #[arg(long, hide = true)]
    report: Option<u64>,
}

impl Options {
    fn mistakes_of(&self, seed: u64) -> Mistakes {
        self.mistakes.unwrap_or_else(|| Mistakes::of_seed(seed))
    }

    /// Returns the mistakes that a seed draws. Runs with a rollout have mistakes of their own, which are not counted.
    fn drawn_mistakes(&self, seed: u64) -> Vec<MistakeKind> {
        if self.rollouts {
            return Vec::new();
        }
        Simulation::planned_mistakes(seed, self.mode, self.mistakes_of(seed))
    }

    fn has_outage(&self, seed: u64) -> bool {
        Simulation::planned_outage(seed, self.mode, self.mistakes_of(seed)).is_some()
    }

    fn run(&self, simulation: &Simulation, seed: u64) -> anyhow::Result<Outcome> {
        if self.rollouts {
            return simulation.run_rollout(seed);
        }
        simulation.run(seed, self.mode, self.mistakes_of(seed))
    }
}

/// Progress is printed after this many seeds.
const PROGRESS_INTERVAL: usize = 100;

pub(crate) fn main(options: &Options) -> anyhow::Result<()> {
    if options.log {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    }
    if let Some(seed) = options.trace {
        return print_trace(options, seed);
    }
    if let Some(seed) = options.report {
        println!("{}", serde_json::to_string(&run_here(options, seed)?)?);
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run_all(options))
}

fn print_trace(options: &Options, seed: u64) -> anyhow::Result<()> {
    let outcome = options.run(&Simulation::new()?, seed)?;
    for line in &outcome.trace {
        println!("{line}");
    }
    println!("seed {seed}: {}", outcome.plan);
    for violation in &outcome.violations {
        println!("  VIOLATION {violation}");
    }
    println!("  agreed after {:?}, hash {:016x}, {} events", outcome.settled, outcome.hash, outcome.events);
    ensure!(outcome.violations.is_empty(), "a promise is violated");
    Ok(())
}

/// Runs all seeds, whichever of them fail.
async fn run_all(options: &Options) -> anyhow::Result<()> {
    let binary = std::env::current_exe().context("cannot tell where this binary is")?;
    let jobs = options.jobs.or_else(|| std::thread::available_parallelism().ok());
    let seeds = (options.first..)
        .filter(|seed| !options.combined || options.drawn_mistakes(*seed).len() > 1)
        .filter(|seed| !options.outages || options.has_outage(*seed))
        .take(options.seeds);
    let mut reports = stream::iter(seeds)
        .map(|seed| run_in_child(&binary, options, seed))
        .buffer_unordered(jobs.map_or(1, NonZeroUsize::get));

    let began = Instant::now();
    let mut tally = Tally::default();
    while let Some(report) = reports.next().await {
        if let Some(failure) = report.failure {
            println!("seed {}: {failure}\n  {}", report.seed, report.details.join("\n  "));
        }
        tally.add(&options.drawn_mistakes(report.seed), &report);
        if tally.seeds().is_multiple_of(PROGRESS_INTERVAL) {
            eprintln!("{}, after {:.0?}", tally.totals(), began.elapsed());
        }
    }
    println!("{tally}");
    ensure!(!tally.has_failures(), "seeds have failed; --trace SEED repeats one");
    Ok(())
}

/// Runs one seed in a child process with the same options. A child that gives no report counts as aborted.
async fn run_in_child(binary: &Path, options: &Options, seed: u64) -> Report {
    match ask_child(binary, options, seed).await {
        Ok(report) => report,
        Err(error) => Report {
            seed,
            failure: Some(Failure::Aborted),
            details: vec![format!("{error:#}")],
            skipped_mistakes: Vec::new(),
            effects: BTreeSet::new(),
            settled: Duration::ZERO,
        },
    }
}

async fn ask_child(binary: &Path, options: &Options, seed: u64) -> anyhow::Result<Report> {
    let mut command = Command::new(binary);
    command.args(std::env::args_os().skip(1)).arg(format!("--report={seed}")).kill_on_drop(true);
    let limit = Duration::from_secs(options.timeout);
    let ended = timeout(limit, command.output()).await.with_context(|| format!("no end within {limit:?}"))?;
    let output = ended.context("cannot start a process")?;

    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}", output.status, log.trim());
    if options.log {
        eprint!("{log}");
    }
    serde_json::from_slice(&output.stdout).context("cannot read the report")
}

/// Runs one seed in this process.
fn run_here(options: &Options, seed: u64) -> anyhow::Result<Report> {
    let simulation = Simulation::new()?;
    let outcome = options.run(&simulation, seed)?;
    let mut details = vec![format!("plan: {}", outcome.plan)];
    details.extend(outcome.violations.iter().map(|violation| format!("VIOLATION {violation}")));

    let mut is_repeatable = true;
    if options.twice {
        let again = options.run(&simulation, seed)?;
        if again.hash != outcome.hash {
            is_repeatable = false;
            details.push(first_difference(&outcome, &again));
        }
    }

    let failure = if outcome.has_lost_workload {
        Some(Failure::LostWorkload)
    } else if !outcome.violations.is_empty() {
        Some(Failure::Violation)
    } else if !is_repeatable {
        Some(Failure::NotRepeatable)
    } else {
        None
    };
    Ok(Report {
        seed,
        failure,
        details,
        skipped_mistakes: outcome.skipped_mistakes,
        effects: outcome.effects,
        settled: outcome.settled,
    })
}

/// Describes where the second run of a seed left the way of the first.
fn first_difference(first: &Outcome, second: &Outcome) -> String {
    match first.trace.iter().zip(&second.trace).find(|(one, other)| one != other) {
        Some((one, other)) => format!("the two runs differ first here:\n  {one}\n  {other}"),
        None => format!("the second run has {} events instead of {}", second.events, first.events),
    }
}
