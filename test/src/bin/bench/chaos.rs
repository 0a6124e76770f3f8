//! Chaos test with a principal and agents as processes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use tiphys_test::chaos::{Plan, run};
use tiphys_test::program;

/// Runs a principal and agents as processes, kills them and breaks their connections while users act on all sides.
/// Checks that in the end every owner's changes are in place everywhere.
///
/// Needs the built program tiphys in the same folder. Uses real kube-apiservers, which hack/kube.sh starts, or embedded
/// ones with --embedded. Everything stays on loopback and ends with this program.
#[derive(Args)]
pub(crate) struct Options {
    /// Minutes of faults, without the time for starting and comparing
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Seconds of faults before each comparison of all sides
    #[arg(long, default_value_t = 120.0)]
    round: f64,
    /// Seed of the random choices; a new one each time if not given
    #[arg(long)]
    seed: Option<u64>,
    /// Number of principals; a balancer leads each connection to one of them
    #[arg(long, default_value_t = 1)]
    principals: usize,
    /// Number of agents, alternately managed and autonomous
    #[arg(long, default_value_t = 2)]
    agents: usize,
    /// Use the embedded API servers instead of real ones
    #[arg(long)]
    embedded: bool,
    /// Do not break connections to API servers
    #[arg(long)]
    calm_api: bool,
    /// Do not start processes with wrong options
    #[arg(long)]
    no_mistakes: bool,
    /// Program to test; tiphys in the folder of this program if not given
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Folder for logs; if not given, a temporary one that is kept only after a failure
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, chaos)
}

async fn chaos(options: Options) -> anyhow::Result<()> {
    let positive = |number: f64| number.is_finite() && number > 0.0 && number < 1e6;
    ensure!(positive(options.minutes) && positive(options.round), "--minutes and --round must be above 0");
    ensure!((1..=32).contains(&options.agents), "--agents must be between 1 and 32");
    ensure!((1..=8).contains(&options.principals), "--principals must be between 1 and 8");
    let program = program::built(options.program)?;
    let temporary = tempfile::Builder::new().prefix("tiphys-chaos-").tempdir()?;
    let folder = match &options.logs {
        Some(folder) => {
            std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
            folder.clone()
        }
        None => temporary.path().to_owned(),
    };
    println!("{} minutes, {}", options.minutes, program.display());
    let plan = Plan {
        duration: Duration::from_secs_f64(options.minutes * 60.0),
        round: Duration::from_secs_f64(options.round),
        seed: program::seed(options.seed),
        principals: options.principals,
        agents: options.agents,
        embedded: options.embedded,
        api_faults: !options.calm_api,
        mistakes: !options.no_mistakes,
        program,
        folder: std::path::absolute(&folder)?,
    };
    let outcome = run(&plan, program::terminated()?).await;
    let failed = outcome.as_ref().map_or(true, |outcome| !outcome.all_well());
    if failed && options.logs.is_none() {
        println!("logs are kept in {}", temporary.keep().display());
    }
    let outcome = outcome?;
    for line in outcome.verdict.all() {
        println!("{line}");
    }
    let mut ended = BTreeMap::<&str, u32>::new();
    for line in &outcome.ended {
        *ended.entry(line).or_default() += 1;
    }
    for (line, times) in ended {
        println!("{times} times: {line}");
    }
    for panic in &outcome.panics {
        println!("panicked: {panic}");
    }
    println!("{outcome}");
    ensure!(outcome.all_well(), "not everything agreed in the end");
    Ok(())
}
