//! Follows the child processes through their Prometheus metrics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join_all, select_all};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::child::Child;
use super::http;
use super::moves::Moves;
use super::notices::Notices;
use super::role::Role;
use crate::demo::agent::AgentState;
use crate::demo::measurements::Events;
use crate::operator::scrape::{self, Sample};

/// How often the metrics are read while all agents are connected.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often the metrics are read while an agent is disconnected. It is the precision of the reported time for a reconnect.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);

/// The metrics of one child process. The list of samples is empty if the process does not answer.
struct Page {
    role: Role,
    samples: Vec<Sample>,
}

impl Page {
    async fn of(child: &Child) -> Self {
        let text = http::get(child.metrics, "/metrics").await;
        let text = text.inspect_err(|error| tracing::debug!(process = %child.role, %error, "no metrics"));
        Self { role: child.role.clone(), samples: scrape::parse(&text.unwrap_or_default()) }
    }

    /// Returns the sum of all series of a metric or, if `agent` is given, of the series about that agent.
    fn sum(&self, metric: &str, agent: Option<&str>) -> u64 {
        let is_wanted = |sample: &&Sample| {
            sample.name == metric && (agent.is_none() || sample.label("agent_name") == agent)
        };
        self.samples.iter().filter(is_wanted).map(|sample| sample.value).sum::<f64>() as u64
    }
}

/// Polls the children's metrics for ever, keeps the agents' `states` current, and adds a notice for agents that reconnect.
pub(super) async fn run(
    mut children: Vec<Child>,
    states: watch::Sender<Vec<AgentState>>,
    notices: Arc<Notices>,
) {
    let mut moves = Moves::default();
    loop {
        let now = Instant::now();
        let pages = join_all(children.iter().map(Page::of)).await;
        let agents: Vec<_> = pages.iter().filter_map(|page| agent(page, &pages)).collect();
        let places: Vec<_> =
            agents.iter().map(|(state, principal)| (state.name.as_str(), *principal)).collect();
        for line in moves.update(&places, now) {
            notices.add(&line);
        }

        let mut agents: Vec<_> = agents.into_iter().map(|(state, _)| state).collect();
        agents.sort_by(|one, other| one.name.cmp(&other.name));
        let interval = if agents.iter().all(|agent| agent.is_connected) { INTERVAL } else { SHORT_INTERVAL };
        states.send_replace(agents);

        // A process that ends or starts again cuts the interval short.
        let restarts = select_all(children.iter_mut().map(|child| Box::pin(child.pid.changed())));
        let interval = tokio::time::sleep(interval);
        tokio::select! {
            (Ok(()), ..) = restarts => {}
            () = interval => {}
        }
    }
}

/// Returns the state of the agent whose metrics are `own`, and the principal that it is connected to, if any. Returns `None` if
/// `own` is the page of a principal.
fn agent<'a>(own: &Page, all: &'a [Page]) -> Option<(AgentState, Option<&'a Role>)> {
    let Role::Agent(name) = &own.role else { return None };
    // Both sides must report the connection, because one notices a break before the other.
    let has_stream = own.sum("argocd_agent_connection_start_timestamp_seconds", None) > 0;
    let principal =
        all.iter().find(|page| has_stream && page.sum("tiphys_principal_agent_connected", Some(name)) > 0);
    // All principals report the queue of a disconnected agent.
    let queues = all.iter().map(|page| page.sum("tiphys_principal_outbox_entries", Some(name)));
    let state = AgentState {
        name: name.clone(),
        is_connected: principal.is_some(),
        queued_down: queues.max().unwrap_or_default() as usize,
        queued_up: own.sum("tiphys_agent_outbox_entries", None) as usize,
    };
    Some((state, principal.map(|page| &page.role)))
}

/// Returns the number of events that the principals have sent and received, each since its last start.
pub(super) async fn events(children: &[Child]) -> Events {
    let pages = join_all(children.iter().filter(|child| child.role.is_principal()).map(Page::of)).await;
    Events::from_metrics(|metric| pages.iter().map(|page| page.sum(metric, None)).sum())
}

/// Returns the children's metrics ports in the format of Prometheus' file-based service discovery.
pub(super) fn prometheus_targets(children: &[Child]) -> Value {
    let target = |Child { role, metrics, .. }: &Child| {
        let job = if role.is_principal() { "tiphys-principal" } else { "tiphys-agent" };
        json!({"targets": [metrics.to_string()], "labels": {"job": job, "instance": role.file_stem()}})
    };
    children.iter().map(target).collect()
}
