//! Journeys of Argo CD's users with its own controllers: the same steps with Argo CD alone and with Tiphys between it and
//! the cluster. A step fails if people see something else, unless the book says so and why. Journeys that need
//! pods, RBAC or an autonomous agent run on real clusters with nodes.
//!
//! All journeys share the processes of Argo CD, which start once, so this program has no test harness.

mod cases;
mod documented;
mod git_server;
mod journey;
mod place;
mod stuck_applications;
mod view;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use clap::Parser;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use tiphys_test::{argocd, git, program};
use tokio::time::{Instant, timeout};

use self::journey::Journey;
use self::place::{AUTONOMOUS, MANAGED, Place, STAGES, WITH_PODS};
use self::stuck_applications::Refreshes;

/// Walks journeys with Argo CD alone and with Tiphys, and compares what people see.
#[derive(Parser)]
struct Options {
    /// Journeys to walk (default: all but those that are too long for CI)
    journeys: Vec<String>,
    /// Journeys at a time
    #[arg(long, value_name = "NUMBER", default_value_t = 6)]
    parallel: usize,
}

fn main() -> ExitCode {
    program::run(Options::parse(), walk)
}

async fn walk(options: Options) -> anyhow::Result<()> {
    let names: Vec<&str> = cases::ALL.iter().map(|(name, _)| *name).collect();
    let unknown: Vec<&String> = options.journeys.iter().filter(|it| !names.contains(&it.as_str())).collect();
    ensure!(unknown.is_empty(), "no journeys are called {unknown:?}; there are {names:?}");
    let is_wanted = |name: &str| {
        let is_named = options.journeys.iter().any(|it| it == name);
        is_named || (options.journeys.is_empty() && !cases::LONG.contains(&name))
    };

    let needs =
        |place: &str| cases::ALL.iter().any(|(name, places)| is_wanted(name) && places.contains(&place));
    ensure!(
        !(needs(WITH_PODS) && (needs(MANAGED) || needs(AUTONOMOUS))),
        "the journeys of rollouts with pods need all real clusters: walk the others with a second command"
    );

    let (folder, mut failures) = (tempfile::tempdir()?, Vec::new());
    git::configure(folder.path())?;
    let refreshes = Refreshes::default();
    for stage in STAGES {
        let mut journeys = cases::ALL.to_vec();
        journeys.retain(|(name, places)| is_wanted(name) && places.iter().any(|it| stage.contains(it)));
        let outcome = walk_stage(stage, &journeys, options.parallel, folder.path(), &refreshes).await;
        failures.extend(outcome.unwrap_or_else(|error| vec![format!("{error:#}")]));
    }
    failures.extend(refreshes.check().err().map(|error| error.to_string()));
    ensure!(failures.is_empty(), "failed:\n{}\nlogs: {}", failures.join("\n"), folder.keep().display());
    Ok(())
}

/// Starts the places that the journeys need, and walks them there. Returns the names of those that fail, with the reasons.
async fn walk_stage(
    stage: &[&'static str],
    journeys: &[(&'static str, &[&str])],
    parallel: usize,
    folder: &Path,
    refreshes: &Refreshes,
) -> anyhow::Result<Vec<String>> {
    let needed = stage.iter().filter(|place| journeys.iter().any(|(_, places)| places.contains(place)));
    let begun = Instant::now();
    let places = try_join_all(needed.map(|name| Box::pin(Place::start(name, folder)))).await?;
    for place in &places {
        println!("Argo CD runs {} after {:.0?}", place.name, begun.elapsed());
    }

    let walk = async |&(name, wanted): &(&'static str, &[&str])| {
        let (begun, places) =
            (Instant::now(), places.iter().filter(|it| wanted.contains(&it.name)).collect());
        let outcome = match Journey::start(name, places, folder).await {
            Ok(journey) => {
                let limit = cases::time_limit(name);
                let outcome = timeout(limit, cases::walk(&journey)).await;
                journey.end(outcome.unwrap_or_else(|_| Err(anyhow!("it has not ended in {limit:?}"))))
            }
            Err(error) => vec![format!("{error:#}")],
        };
        println!("{name}: {} ({:.0?})", if outcome.is_empty() { "ok" } else { "FAILED" }, begun.elapsed());
        for difference in &outcome {
            println!("  {}", difference.replace('\n', "\n  "));
        }
        (!outcome.is_empty()).then(|| format!("{name}: {}", outcome.join("\n  ")))
    };
    let (exclusive, others): (Vec<_>, _) =
        journeys.iter().partition(|(name, _)| cases::EXCLUSIVE.contains(name));
    let mut failures = Vec::new();
    for (journeys, parallel) in [(exclusive, 1), (others, parallel)] {
        let outcomes: Vec<_> = tokio::select! {
            outcomes = stream::iter(journeys).map(&walk).buffer_unordered(parallel).collect() => outcomes,
            Err(error) = refreshes.watch(&places) => return Err(error),
        };
        failures.extend(outcomes.into_iter().flatten());
    }
    for place in places {
        failures.extend(place.end().await.err().map(|error| format!("{error:#}")));
    }
    Ok(failures)
}
