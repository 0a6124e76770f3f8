//! Journeys of Argo CD's users with its own controllers: the same steps with Argo CD alone and with Tiphys between it and
//! the cluster. A step fails if people see something else, unless the book says so and why.
//!
//! All journeys share the processes of Argo CD, which start once, so this program has no test harness.

mod argocd;
mod cases;
mod documented;
mod git;
mod journey;
mod place;
mod view;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::Parser;
use futures::{StreamExt as _, stream};
use tiphys_test::program;
use tokio::time::Instant;

use self::journey::Journey;
use self::place::Place;

/// Walks journeys with Argo CD alone and with Tiphys, and compares what people see.
#[derive(Parser)]
struct Options {
    /// Journeys to walk (default: all)
    journeys: Vec<String>,
    /// The program with Argo CD's components, as `hack/argocd.sh program` prints it
    #[arg(long, env = "TIPHYS_TEST_ARGOCD", value_name = "FILE")]
    argocd: PathBuf,
    /// Journeys at a time
    #[arg(long, value_name = "NUMBER", default_value_t = 6)]
    parallel: usize,
}

fn main() -> ExitCode {
    program::run(walk)
}

async fn walk(options: Options) -> anyhow::Result<()> {
    let unknown: Vec<&String> =
        options.journeys.iter().filter(|name| !cases::NAMES.contains(&name.as_str())).collect();
    ensure!(unknown.is_empty(), "no journeys are called {unknown:?}; there are {:?}", cases::NAMES);
    ensure!(
        options.argocd.is_file(),
        "there is no {}: run `hack/argocd.sh program`",
        options.argocd.display()
    );
    let is_wanted = |name: &&str| options.journeys.is_empty() || options.journeys.iter().any(|it| it == name);

    let begun = Instant::now();
    let folder = tempfile::tempdir()?;
    let started = Place::start_all(&options.argocd, folder.path()).await;
    let Ok(places) = started else {
        eprintln!("logs: {}", folder.keep().display());
        return started.map(|_| ());
    };
    println!("Argo CD runs in {} places after {:.0?}", places.len(), begun.elapsed());

    let walk = async |name| {
        let begun = Instant::now();
        let outcome = match Journey::start(name, &places, folder.path()).await {
            Ok(journey) => {
                let outcome = cases::walk(&journey).await;
                journey.end(outcome)
            }
            Err(error) => vec![format!("{error:#}")],
        };
        println!("{name}: {} ({:.0?})", if outcome.is_empty() { "ok" } else { "FAILED" }, begun.elapsed());
        for difference in &outcome {
            println!("  {}", difference.replace('\n', "\n  "));
        }
        !outcome.is_empty()
    };
    let wanted = cases::NAMES.iter().copied().filter(is_wanted);
    let mut failed = 0;
    for names in <[Vec<&str>; 2]>::from(wanted.partition(|name| *name == cases::FIRST)) {
        let outcomes: Vec<bool> =
            stream::iter(names).map(&walk).buffer_unordered(options.parallel).collect().await;
        failed += outcomes.into_iter().filter(|it| *it).count();
    }
    let mut ended = Vec::new();
    for place in places {
        ended.extend(place.end().await.err());
    }
    if failed > 0 || !ended.is_empty() {
        let ended: Vec<String> = ended.iter().map(|error| format!("; {error:#}")).collect();
        bail!("{failed} journeys differ{}; logs: {}", ended.concat(), folder.keep().display());
    }
    println!("all ok after {:.0?}", begun.elapsed());
    Ok(())
}
