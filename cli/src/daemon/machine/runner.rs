//! Asks the runner of this machine for its health and its metrics.

use std::path::Path;

use serde_json::Value;
use tiphys_core::metrics_table;
use tiphys_core::process::metrics;
use tiphys_net::body::{self, BoxError};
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

    /// Replaces the values by those in the runner's answer at `/system/status`.
    fn set(&self, status: &Value) {
        let counts = |name: &str| status[name].as_object().into_iter().flatten();
        self.running.set(status["running_commands"].as_i64().unwrap_or_default());
        self.ended.reset();
        for (result, count) in counts("ended_commands") {
            self.ended.with_label_values(&[result]).inc_by(count.as_u64().unwrap_or_default());
        }
        self.sessions.reset();
        for (state, count) in counts("sessions_by_state") {
            self.sessions.with_label_values(&[state]).set(count.as_i64().unwrap_or_default());
        }
    }
}

/// Asks the runner at `socket` for its status and health, and updates `metrics`. Returns a sentence about the failed checks that
/// keep commands from starting, or `None` if the runner is healthy.
pub(super) async fn ask(socket: &Path, metrics: &Metrics) -> Result<Option<String>, BoxError> {
    let (runner, connection) = tunnel::open(Box::new(UnixStream::connect(socket).await?), None).await?;
    let page = async |name: &str| {
        let request = http::Request::get(format!("http://{HOST}/system/{name}")).body(body::empty())?;
        let answer = runner.send(request).await?.into_body();
        let bytes = body::read_limited(body::boxed(answer), 64 * 1024).await?;
        Ok::<Value, BoxError>(serde_json::from_slice(&bytes)?)
    };
    let asked = async {
        let status = page("status").await?;
        let health = page("health").await?;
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
/// each provider of sessions.
fn failed_checks(status: &Value, health: &Value) -> Result<Vec<String>, BoxError> {
    let providers = health["providers"].as_object().ok_or("its answer has no providers")?;
    let mut checks = Vec::new();
    // If the status has the number of commands, their directory is readable. The check can then fail only for a mistake in one
    // file, which stops only its own command.
    if status["commands"].is_null() {
        checks.push(("commands", &health["commands"]));
    }
    checks.push(("journal", &health["journal"]));
    checks.extend(providers.iter().map(|(name, result)| (name.as_str(), result)));

    let mut failed = Vec::new();
    for (name, result) in checks {
        match result.as_str() {
            None | Some("ok" | "unused") => {}
            Some(problem) => failed.push(format!("{name}: {problem}")),
        }
    }
    Ok(failed)
}
