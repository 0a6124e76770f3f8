//! Reads a principal's report from its metrics, if `/api/fleet` gives none.
//!
//! That is the case for argocd-agent, for earlier releases of Tiphys, for a standby, for a principal that has not read the control
//! plane yet, and for users who may only read metrics. New fields of a row belong in the API, and stay empty here.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tiphys_core::process::clock;

use super::{Report, Row, UNKNOWN, is_wanted, rank_of};
use crate::failure::Failure;
use crate::operator::agent_states::AgentRow;
use crate::operator::client::ApiClient;
use crate::operator::scrape::Sample;
use crate::operator::selection::AGENTS;

/// Reads a principal's report about the agents in `only` from its metrics and, if it gives one, its list of agents.
pub(super) async fn scrape(principal: &ApiClient, only: &[String]) -> Result<Report, Failure> {
    let (metrics, agents) = tokio::join!(principal.metrics(), principal.get::<Vec<AgentRow>>(AGENTS));
    let mut samples = metrics?.samples;
    samples.retain(|sample| sample.label("agent_name").is_none_or(|name| is_wanted(name, only)));
    let mut agents = agents.ok();
    if let Some(agents) = &mut agents {
        agents.retain(|agent| is_wanted(&agent.name, only));
    }
    Ok(Report::of_samples(&samples, agents, clock::now()))
}

impl Report {
    /// Builds a report from the metrics of one principal, and from its list of `agents` if it has given one.
    pub(super) fn of_samples(samples: &[Sample], agents: Option<Vec<AgentRow>>, now: Timestamp) -> Self {
        let mut rows = BTreeMap::<String, Row>::new();
        for sample in samples {
            let Some(agent) = sample.label("agent_name").filter(|agent| !agent.is_empty()) else { continue };
            let row = rows.entry(agent.to_owned()).or_insert_with(|| Row::new(agent, UNKNOWN));
            row.add_sample(sample, now.as_second() as f64);
        }
        let listed = agents.as_ref().map(|agents| agents.iter().map(|agent| agent.name.clone()).collect());
        for agent in agents.unwrap_or_default() {
            let row = rows.entry(agent.name.clone()).or_insert_with(|| Row::new(&agent.name, UNKNOWN));
            row.add_details(agent);
        }

        let is_argocd_agent = !samples.iter().any(|sample| sample.name.starts_with("tiphys_"));
        let is_standby = samples.iter().any(|sample| {
            sample.name == "argocd_agent_ha_state"
                && sample.label("state") == Some("standby")
                && sample.value > 0.0
        });
        Self {
            rows: rows.into_values().collect(),
            listed,
            connected_without_states: is_argocd_agent
                .then(|| sum_of(samples, "argocd_principal_connected_agents")),
            resync_rounds: sum_of(samples, "tiphys_principal_resync_rounds_total"),
            resync_repaired: sum_of(samples, "tiphys_principal_resync_repaired_total"),
            is_standby,
        }
    }
}

/// Returns the sum over all series of a metric.
fn sum_of(samples: &[Sample], metric: &str) -> u64 {
    samples.iter().filter(|sample| sample.name == metric).map(|sample| sample.value).sum::<f64>() as u64
}

impl Row {
    /// Fills the field that a sample about this agent belongs to. `now` is in seconds since 1970.
    fn add_sample(&mut self, sample: &Sample, now: f64) {
        let value = sample.value;
        let count = value as u64;
        match sample.name.as_str() {
            "tiphys_principal_agent_connected" => {
                self.connected |= value > 0.0;
                self.set_state(if value > 0.0 { "connected" } else { "away" });
                if let Some(mode) = sample.label("mode").filter(|mode| !mode.is_empty()) {
                    self.mode = Some(mode.to_owned());
                }
            }
            "tiphys_principal_agent_state" => self.set_state(sample.label("state").unwrap_or(UNKNOWN)),
            "tiphys_principal_agent_sleeping" => self.sleeping = value > 0.0,
            "tiphys_principal_agent_connection_start_timestamp_seconds" => {
                self.connected_seconds = Some((now - value).max(0.0));
            }
            "tiphys_principal_agent_certificate_expiry_timestamp_seconds" => {
                self.certificate_seconds = Some(value - now);
            }
            "tiphys_principal_outbox_entries" => self.outbox = Some(count),
            "tiphys_principal_outbox_oldest_seconds" => self.oldest_seconds = Some(value),
            // This metric has one series for each reason, and the row has their sum.
            "tiphys_principal_held_deletions" => *self.held_deletions.get_or_insert(0) += count,
            "tiphys_principal_agent_last_lag_seconds" => self.lag_seconds = Some(value),
            // argocd-agent uses the names without a prefix.
            "tiphys_principal_agent_events_sent_total" | "principal_events_sent" => {
                self.events_sent = Some(count);
            }
            "tiphys_principal_agent_events_received_total" | "principal_events_received" => {
                self.events_received = Some(count);
            }
            "argocd_principal_resource_proxy_requests_total" => self.proxy_requests = Some(count),
            _ => {}
        }
    }

    /// Takes the state that one metric implies, unless another metric has given a more specific one.
    fn set_state(&mut self, state: &str) {
        if rank_of(state) > rank_of(&self.state) {
            state.clone_into(&mut self.state);
        }
    }

    /// Adds the agent's principal and problems from the list of agents. An agent that is connected to another principal has no
    /// state in this one's metrics, so it gets that from the list, too.
    fn add_details(&mut self, agent: AgentRow) {
        self.refusal = agent.refusal;
        self.principal = agent.principal;
        self.cluster_problem = agent.details.cluster_problem;
        self.stall = agent.details.stall;
        self.clock_offset_seconds = agent.details.clock_offset_seconds;

        if self.state == UNKNOWN && self.principal.is_some() {
            self.state = if self.cluster_problem.is_some() {
                "unreachable".to_owned()
            } else if self.stall.is_some() {
                "stalled".to_owned()
            } else if agent.pauses.is_empty() {
                "connected".to_owned()
            } else {
                agent.state.name().to_owned()
            };
            self.connected = true;
        }
    }
}
