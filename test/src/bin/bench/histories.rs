//! Random histories with real Argo CD.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, value_parser};
use tiphys_histories::checker::{self, Breach, Verdict};
use tiphys_histories::generator;
use tiphys_histories::history::History;
use tiphys_histories::report::{Detail, Report};
use tiphys_histories::script::Feature;
use tiphys_histories::step::named;
use tiphys_histories::tally::Tally;
use tiphys_test::histories::{Round, Scenario, run_round};
use tiphys_test::process::output_of;
use tiphys_test::program;
use tokio::process::Command;
use tokio::time::Instant;

/// Lets teams deploy at random through real Argo CD while links and processes fail, and checks five promises.
///
/// Needs argocd, redis-server and git; `make histories` provides the first two. All traffic stays on loopback, and
/// everything ends with this program. See docs/src/histories.md.
#[derive(Args)]
pub(crate) struct Options {
    /// Binary to test; tiphys in the directory of this program if not given
    #[arg(long, value_name = "FILE")]
    tiphys: Option<PathBuf>,
    /// Seed of the first round, and each further round takes the next number; a new one each time if not given
    #[arg(long)]
    seed: Option<u64>,
    /// Begin no further round after this time; a round takes about five minutes, and 0 runs one
    #[arg(long, default_value_t = 20)]
    minutes: u16,
    /// Number of scenarios that share the fleet of a round
    #[arg(long, value_name = "NUMBER", default_value_t = 20, value_parser = value_parser!(u16).range(1..=500))]
    scenarios: u16,
    /// Features that no scenario gets, such as rollout,dependency
    #[arg(long, value_name = "FEATURES", value_delimiter = ',', value_parser = named::<Feature>)]
    without: Vec<Feature>,
    /// Run these scripts instead of random ones; each that has a fault or a pause gets a fleet of its own
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with_all = ["seed", "minutes", "scenarios", "without"])]
    replay: Vec<PathBuf>,
    /// Run nothing, but judge these recorded histories (*.json) again
    #[arg(long, value_name = "FILE", num_args = 1.., exclusive = true)]
    check: Vec<PathBuf>,
    /// Directory for scripts, histories and logs; if not given, a temporary one that is kept only after a failure
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
}

pub(crate) fn main(options: Options) -> ExitCode {
    if options.check.is_empty() {
        program::run(options, run)
    } else {
        program::exit(check_again(&options.check))
    }
}

fn check_again(files: &[PathBuf]) -> anyhow::Result<()> {
    let mut results = Results::default();
    for file in files {
        let history = serde_json::from_str(&read(file)?);
        results.judge(&history.with_context(|| format!("{} is no recorded history", file.display()))?);
    }
    results.conclude()
}

async fn run(options: Options) -> anyhow::Result<()> {
    let replays: Vec<Scenario> =
        options.replay.iter().map(|file| read_script(file)).collect::<Result<_, _>>()?;
    let binary = program::built(options.tiphys.clone())?;
    let version =
        output_of(Command::new(&binary).arg("--version")).await.context("the binary does not run")?;
    let argocd = output_of(Command::new("argocd").args(["version", "--client", "--short"])).await;
    let argocd = argocd.context("Argo CD is missing: use `make histories`, or run this in hack/tools.sh")?;
    println!("{} ({}), {}", binary.display(), version.trim(), argocd.trim());

    let temporary = tempfile::Builder::new().prefix("tiphys-histories-").tempdir()?;
    let directory = std::path::absolute(options.logs.as_deref().unwrap_or_else(|| temporary.path()))?;
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let mut run = Run { binary, directory, began: Instant::now(), results: Results::default() };
    let terminated = program::terminated()?;
    tokio::select! {
        () = run.rounds(&options, replays) => {}
        () = terminated => run.results.errors.push("the run was interrupted".to_owned()),
    }

    let outcome = run.results.conclude();
    if outcome.is_err() && options.logs.is_none() {
        println!("scripts, histories and logs are kept in {}", temporary.keep().display());
    }
    outcome
}

fn read(file: &Path) -> anyhow::Result<String> {
    let bytes = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    tiphys_model::text::decode(bytes).with_context(|| format!("{} is no text", file.display()))
}

fn read_script(file: &Path) -> anyhow::Result<Scenario> {
    let origin = file.display().to_string();
    Ok(Scenario { script: read(file)?.parse().with_context(|| origin.clone())?, origin })
}

struct Run {
    binary: PathBuf,
    directory: PathBuf,
    began: Instant,
    results: Results,
}

impl Run {
    async fn rounds(&mut self, options: &Options, replays: Vec<Scenario>) {
        if replays.is_empty() {
            return self.random_rounds(options).await;
        }
        let mut rounds: Vec<Vec<Scenario>> = Vec::new();
        for scenario in replays {
            match rounds.iter_mut().find(|round| round[0].script.can_share_fleet_with(&scenario.script)) {
                Some(round) => round.push(scenario),
                None => rounds.push(vec![scenario]),
            }
        }
        for (number, scenarios) in (1..).zip(rounds) {
            for (team, scenario) in (1..).zip(&scenarios) {
                println!("replay {number}, team{team}: {}", scenario.origin);
            }
            self.round(&format!("replay-{number}"), &scenarios).await;
        }
    }

    async fn random_rounds(&mut self, options: &Options) {
        let mut seed = program::seed(options.seed);
        loop {
            let scripts = generator::round(seed, options.scenarios.into(), &options.without);
            let scenario =
                |(number, script)| Scenario { origin: format!("seed {seed}, team{number}"), script };
            let scenarios: Vec<Scenario> = (1..).zip(scripts).map(scenario).collect();
            println!("seed {seed}: {} scenarios", scenarios.len());
            self.round(&format!("seed-{seed}"), &scenarios).await;

            let done = self.results.tally.scenarios;
            let minutes = self.began.elapsed().as_secs_f64() / 60.0;
            println!("{done} scenarios in {minutes:.1} minutes, {:.0} an hour", done as f64 * 60.0 / minutes);
            // If not even the first round has worked, the next will not either.
            if done == 0 || self.began.elapsed() >= Duration::from_mins(options.minutes.into()) {
                return;
            }
            seed = seed.wrapping_add(1);
        }
    }

    /// An error fails the run, but does not end it.
    async fn round(&mut self, name: &str, scenarios: &[Scenario]) {
        if let Err(error) = self.try_round(&self.directory.join(name), scenarios).await {
            println!("  the round has failed: {error:#}");
            self.results.errors.push(format!("{name}: {error:#}"));
        }
    }

    async fn try_round(&mut self, directory: &Path, scenarios: &[Scenario]) -> anyhow::Result<()> {
        fs::create_dir(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let file = |number: usize, extension: &str| directory.join(format!("team{number}.{extension}"));
        for (number, Scenario { origin, script }) in (1..).zip(scenarios) {
            fs::write(file(number, "steps"), format!("# {origin}\n{script}"))?;
        }
        let Round { histories, outcome } =
            run_round(&self.binary, scenarios, &directory.join("fleet")).await?;
        for (number, history) in (1..).zip(&histories) {
            // An incomplete history would break promises only because it is cut off.
            let verdict = &if outcome.is_ok() { self.results.judge(history) } else { Verdict::default() };
            fs::write(file(number, "json"), serde_json::to_vec(history)?)?;
            fs::write(file(number, "txt"), Report { history, verdict, detail: Detail::Full }.to_string())?;
        }
        let files = directory.join(if scenarios.len() == 1 { "team1" } else { "teamN" });
        println!("  the whole history: {}.txt", files.display());
        println!(
            "  to repeat it: make histories TIPHYS={} REPLAY={}.steps",
            self.binary.display(),
            files.display()
        );
        outcome
    }
}

#[derive(Default)]
struct Results {
    tally: Tally,
    /// Why rounds have not ended properly.
    errors: Vec<String>,
}

impl Results {
    /// Prints the first history with each kind of breach, and one line for each breach and exception of all.
    fn judge(&mut self, history: &History) -> Verdict {
        let verdict = checker::check(history);
        let is_new = |breach: &Breach| !self.tally.has_seen(*breach);
        if verdict.breaches().iter().any(is_new) {
            println!("\n{}", Report { history, verdict: &verdict, detail: Detail::Short });
        }
        for breach in verdict.breaches() {
            if let Some(first) = verdict.violations.iter().find(|violation| violation.breach == breach) {
                println!("FAILED {}, at {}s: {first}", history.origin, first.at.as_secs());
            }
        }
        for exception in &verdict.exceptions {
            println!("  {} needs the exception {exception}", history.origin);
        }
        self.tally.add(history, &verdict);
        verdict
    }

    fn conclude(&self) -> anyhow::Result<()> {
        let Tally { scenarios, failed, .. } = self.tally;
        if scenarios > 1 {
            println!("\n{}", self.tally);
        }
        println!("{} of {scenarios} scenarios have kept all promises", scenarios - failed);
        ensure!(self.errors.is_empty(), "{}", self.errors.join("\n"));
        ensure!(failed == 0, "promises were broken");
        Ok(())
    }
}
