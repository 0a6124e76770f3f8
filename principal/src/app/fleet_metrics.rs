//! Keeps the metrics about the whole fleet up to date.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use crate::delivery::pause::PauseController;
use crate::fleet::sessions::AgentStatus;
use crate::servers::Principal;

/// The shortest time between two updates of the metrics about the whole fleet.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after an update of these metrics is at least this many times as long as the update took. That bounds their
/// CPU time with thousands of agents.
const METRICS_DELAY_FACTOR: u32 = 500;

/// Updates the metrics about the whole fleet at an interval, and drops the series of agents that are no longer listed.
/// Never returns.
pub(super) async fn keep_updated(pauses: Arc<PauseController>, principal: Arc<Principal>) {
    let Principal { agents, metrics, .. } = &*principal;
    let mut forgotten = BTreeSet::new();
    loop {
        let began = Instant::now();
        metrics.connected_agents.set(i64::try_from(agents.connected()).unwrap_or(i64::MAX));
        let now = tiphys_core::process::clock::now();
        pauses.update_metrics(now);

        let fleet = agents.status();
        let listed = pauses.states();
        for agent in &fleet {
            if listed.contains_key(&agent.name) {
                forgotten.remove(&agent.name);
            } else if forgotten.insert(agent.name.clone()) {
                metrics.remove_agent(&agent.name);
            }
        }
        metrics.average_connection_time.set(average_minutes_connected(&fleet, now));

        tokio::time::sleep(METRICS_INTERVAL.max(began.elapsed() * METRICS_DELAY_FACTOR)).await;
    }
}

/// Returns the average age of the sessions with this principal in minutes, or zero if there are none.
fn average_minutes_connected(fleet: &[AgentStatus], now: Timestamp) -> f64 {
    let minutes: Vec<f64> = fleet
        .iter()
        .filter(|agent| agent.principal.is_none())
        .filter_map(|agent| agent.connected_since)
        .map(|since| now.duration_since(since).as_secs_f64() / 60.0)
        .collect();
    if minutes.is_empty() { 0.0 } else { minutes.iter().sum::<f64>() / minutes.len() as f64 }
}
