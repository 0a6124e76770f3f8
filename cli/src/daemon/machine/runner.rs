//! Asks the runner of this machine for its health and its metrics.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use serde::Deserialize;
use tiphys_core::body::{self, BoxError};
use tiphys_core::metrics_table;
use tiphys_core::process::metrics;
use tiphys_net::transport::tunnel;
use tiphys_runs::runner::HOST;
use tokio::net::UnixStream;

metrics_table! {
    pub(super) struct Metrics {
        /// Number of running commands
        running: IntGauge = "tiphys_runner_running_commands",
        /// Number of commands that have ended since the runner's start, by their result
        ended: IntCounterVec = "tiphys_runner_commands_total" ["result"],
        /// Number of sessions, by their state
        sessions: IntGaugeVec = "tiphys_runner_sessions" ["state"],
    }
}

/// The parts of the runner's answer at `/system/status` that the agent reads. An error answer has none of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    /// The number of usable command files, or `None` if their directory cannot be read.
    commands: Option<u64>,
    running_commands: i64,
    /// The number of commands that have ended since the runner's start, by their result.
    ended_commands: BTreeMap<String, u64>,
    sessions_by_state: BTreeMap<String, i64>,
}

/// The runner's answer at `/system/health`, with the result of each check: `ok`, `unused`, or the text of a problem. An error
/// answer has none of these fields.
#[derive(Deserialize)]
struct Health {
    commands: Option<String>,
    journal: Option<String>,
    /// The result for each provider of sessions, by its name.
    providers: Option<BTreeMap<String, String>>,
}

/// Returns the descriptions of these metrics, from which a page of the manual is generated.
#[cfg(test)]
pub(crate) fn descriptions() -> Vec<metrics::Description> {
    let catalogue = metrics::Catalogue::default();
    Metrics::register(&catalogue).unwrap();
    catalogue.into_descriptions()
}

impl Metrics {
    pub(super) fn new(registry: &prometheus::Registry) -> Result<Self, metrics::Error> {
        Self::register(registry)
    }

    /// Replaces the values by those in the runner's `status`.
    fn set(&self, status: &Status) {
        self.running.set(status.running_commands);
        self.ended.reset();
        for (result, count) in &status.ended_commands {
            self.ended.with_label_values(&[result]).inc_by(*count);
        }
        self.sessions.reset();
        for (state, count) in &status.sessions_by_state {
            self.sessions.with_label_values(&[state]).set(*count);
        }
    }
}

/// Asks the runner at `socket` for its status and health, and updates `metrics`. Returns a sentence about the failed checks
/// that keep commands from starting, or `None` if the runner is healthy. An error means that it gave no usable answer.
pub(super) async fn ask(socket: &Path, metrics: &Metrics) -> Result<Option<String>, BoxError> {
    let (runner, connection) = tunnel::open(Box::new(UnixStream::connect(socket).await?), None).await?;
    let page = async |name: &str| {
        let request = http::Request::get(format!("http://{HOST}/system/{name}")).body(body::empty())?;
        let answer = runner.send(request).await?.into_body();
        let bytes = body::read_limited(body::boxed(answer), 64 * 1024).await?;
        Ok::<Bytes, BoxError>(bytes)
    };
    let asked = async {
        let status: Status = serde_json::from_slice(&page("status").await?)?;
        let health: Health = serde_json::from_slice(&page("health").await?)?;
        metrics.set(&status);
        let failed = failed_checks(&status, &health)?;
        Ok((!failed.is_empty()).then(|| format!("its runner reports {}", failed.join("; "))))
    };
    tokio::select! {
        biased;
        answer = asked => answer,
        Err(error) = connection => Err(error.into()),
    }
}

/// Returns `NAME: PROBLEM` for each check in the runner's `health` that has failed: of the command directory, the journal, and
/// each provider of sessions. A mistake in a single command file does not count. Fails if `health` lacks the providers, as an
/// error answer does.
fn failed_checks(status: &Status, health: &Health) -> Result<Vec<String>, BoxError> {
    let providers = health.providers.as_ref().ok_or("its answer has no providers")?;
    let mut checks = Vec::new();
    // If the status has the number of commands, their directory is readable. The check can then fail only for a mistake in one
    // file, which stops only its own command.
    if status.commands.is_none() {
        checks.push(("commands", health.commands.as_deref()));
    }
    checks.push(("journal", health.journal.as_deref()));
    checks.extend(providers.iter().map(|(name, result)| (name.as_str(), Some(result.as_str()))));

    let mut failed = Vec::new();
    for (name, result) in checks {
        match result {
            None | Some("ok" | "unused") => {}
            Some(problem) => failed.push(format!("{name}: {problem}")),
        }
    }
    Ok(failed)
}
