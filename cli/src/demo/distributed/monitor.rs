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
use crate::demo::members::AgentState;
use crate::demo::summary::Events;
use crate::operator::scrape::{self, Sample};

const INTERVAL: Duration = Duration::from_secs(1);
/// While an agent is disconnected. It is the precision of the time that a reconnect took.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);

/// The metrics of one process; none if it does not answer.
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

    /// The sum of a metric's series, or of those about one agent.
    fn sum(&self, metric: &str, agent: Option<&str>) -> u64 {
        let is_wanted =
            |it: &&Sample| it.name == metric && (agent.is_none() || it.label("agent_name") == agent);
        self.samples.iter().filter(is_wanted).map(|sample| sample.value).sum::<f64>() as u64
    }
}

/// Keeps `states` current, and reports agents that reconnect. Never returns.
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
        moves.update(&places, now).iter().for_each(|line| notices.add(line));

        let mut agents: Vec<_> = agents.into_iter().map(|(state, _)| state).collect();
        agents.sort_by(|one, other| one.name.cmp(&other.name));
        let interval = if agents.iter().all(|agent| agent.is_connected) { INTERVAL } else { SHORT_INTERVAL };
        states.send_replace(agents);
        let restarts = select_all(children.iter_mut().map(|child| Box::pin(child.pid.changed())));
        let interval = tokio::time::sleep(interval);
        tokio::select! {
            (Ok(()), ..) = restarts => {}
            () = interval => {}
        }
    }
}

/// The state of the agent whose page is `own`, and its principal. `None` for the page of a principal.
fn agent<'a>(own: &Page, all: &'a [Page]) -> Option<(AgentState, Option<&'a Role>)> {
    let Role::Agent(name) = &own.role else { return None };
    // One side notices a broken connection before the other.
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

/// Counted since the last start of each principal.
pub(super) async fn events(children: &[Child]) -> Events {
    let pages = join_all(children.iter().filter(|child| child.role.is_principal()).map(Page::of)).await;
    Events::from_metrics(|metric| pages.iter().map(|page| page.sum(metric, None)).sum())
}

/// In the format of Prometheus' file-based service discovery.
pub(super) fn prometheus_targets(children: &[Child]) -> Value {
    let target = |Child { role, metrics, .. }: &Child| {
        let job = if role.is_principal() { "tiphys-principal" } else { "tiphys-agent" };
        json!({"targets": [metrics.to_string()], "labels": {"job": job, "instance": role.file_stem()}})
    };
    children.iter().map(target).collect()
}
