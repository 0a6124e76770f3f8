//! Asks the runner of this machine for its health and its numbers.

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

/// For the manual.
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

/// Returns the failed checks that keep commands from starting.
pub(super) async fn ask(socket: &Path, metrics: &Metrics) -> Result<Option<String>, BoxError> {
    let (runner, connection) = tunnel::open(Box::new(UnixStream::connect(socket).await?), None).await?;
    let page = async |name: &str| {
        let request = http::Request::get(format!("http://{HOST}/system/{name}")).body(body::empty())?;
        let answer = runner.send(request).await?.into_body();
        Ok::<Value, BoxError>(serde_json::from_slice(
            &body::read_limited(body::boxed(answer), 64 * 1024).await?,
        )?)
    };
    let asked = async {
        let (status, health) = (page("status").await?, page("health").await?);
        metrics.set(&status);
        let providers = health["providers"].as_object().ok_or("its answer has no providers")?;
        // With a number of commands, their directory can be read. A mistake in a file stops only its own command.
        let own = status["commands"].is_null().then_some("commands").into_iter().chain(["journal"]);
        let parts = own
            .map(|name| (name, &health[name]))
            .chain(providers.iter().map(|(name, word)| (name.as_str(), word)));
        let failed = parts.filter_map(|(name, word)| {
            Some(format!("{name}: {}", word.as_str().filter(|word| !["ok", "unused"].contains(word))?))
        });
        let failed: Vec<String> = failed.collect();
        Ok((!failed.is_empty()).then(|| format!("its runner reports {}", failed.join("; "))))
    };
    tokio::select! {
        biased;
        answer = asked => answer,
        Err(error) = connection => Err(error.into()),
    }
}
