//! Metrics of each agent, computed when they are collected.

use std::sync::Arc;

use jiff::Timestamp;
use prometheus::{GaugeVec, Opts};
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};
use tiphys_model::versions::Versions;

use super::AGENT;
use crate::fleet::sessions::Agents;
use crate::fleet::sessions::roster::ListedAgent;
use crate::routing::clusters::Clusters;

/// Registers the gauges about each agent's state, versions, connection, certificate and outbox. At each scrape, they are
/// filled from the result of `roster`, without the agents that are connected to another principal.
pub(crate) fn register_roster(
    registry: &impl Register,
    roster: impl Fn() -> Vec<ListedAgent> + Send + Sync + 'static,
) -> Result<(), Error> {
    let state = Opts::new(
        "tiphys_principal_agent_state",
        "Always 1, with the state that `tiphys status` shows and the command that is in force for the agent (running, pause or shutdown)",
    );
    let connected = Opts::new(
        "tiphys_principal_agent_connected",
        "1 while the agent's stream is open, else 0; the mode is empty until it has connected",
    );
    let info = Opts::new(
        "tiphys_principal_agent_info",
        "Always 1, with the versions of the agent and of its cluster's Argo CD and Kubernetes, as last reported; an unknown one is empty",
    );
    let gauge = |name: &str, help: &str| GaugeVec::new(Opts::new(name, help), &[AGENT]);
    let gauges = [
        GaugeVec::new(state, &[AGENT, "state", "command"])?,
        GaugeVec::new(connected, &[AGENT, "mode"])?,
        GaugeVec::new(info, &[AGENT, "version", "argocd_version", "kubernetes_version"])?,
        gauge(
            "tiphys_principal_agent_sleeping",
            "1 while the agent is disconnected, and the grace period in the label of its cluster Secret is not over; otherwise absent",
        )?,
        gauge(
            "tiphys_principal_agent_connection_start_timestamp_seconds",
            "When the agent's open stream was opened, in seconds since 1970",
        )?,
        gauge(
            "tiphys_principal_agent_certificate_expiry_timestamp_seconds",
            "Expiry of the client certificate with which the agent last connected, in seconds since 1970",
        )?,
        gauge(
            "tiphys_principal_agent_certificate_due_timestamp_seconds",
            "When that certificate should have been replaced: 14 days before its expiry, or a fifth of its lifetime if that is less; for a sleeping cluster, it can be the end of its grace period",
        )?,
        gauge(
            "tiphys_principal_agent_last_lag_seconds",
            "Seconds from the last acknowledged change to its acknowledgement, for five minutes after it",
        )?,
        gauge(
            "tiphys_principal_outbox_entries",
            "Number of resources and requests that the agent has yet to acknowledge",
        )?,
        gauge(
            "tiphys_principal_outbox_oldest_seconds",
            "Age of the oldest change that the agent has yet to acknowledge, in seconds; 0 if there is none",
        )?,
    ];
    ScrapedGauges::register(registry, gauges, move |gauges| {
        let [state, connected, info, sleeping, start, expiry, due, lag, entries, oldest] = gauges else {
            return;
        };
        for entry in roster() {
            let name = entry.name.as_str();
            let status = entry.status.as_ref();
            // An agent that is connected to another principal is in that principal's metrics.
            if status.is_some_and(|status| status.principal.is_some()) {
                continue;
            }
            state.with_label_values(&[name, entry.state(), entry.command().as_str()]).set(1.0);
            let is_connected = status.is_some_and(|status| status.connected_since.is_some());
            let mode = status.map_or("", |status| status.mode.as_str());
            connected.with_label_values(&[name, mode]).set(f64::from(u8::from(is_connected)));
            let Versions { agent, argocd, kubernetes } = &entry.versions;
            info.with_label_values(&[name, agent.as_str(), argocd.as_str(), kubernetes.as_str()]).set(1.0);
            if entry.is_sleeping() {
                sleeping.with_label_values(&[name]).set(1.0);
            }
            let Some(status) = status else { continue };
            for (gauge, value) in [
                (start, status.connected_since.map(seconds)),
                (expiry, status.certificate_expiry.map(seconds)),
                (due, status.certificate_due.map(seconds)),
                (lag, status.lag.map(|lag| lag.as_secs_f64())),
                (entries, Some(status.outbox as f64)),
                (oldest, Some(status.behind.as_secs_f64())),
            ] {
                if let Some(value) = value {
                    gauge.with_label_values(&[name]).set(value);
                }
            }
        }
    })
}

/// Registers the gauge that counts the problems of each cluster's Argo CD, for the agents that are connected here, and the
/// unfinished handovers of all.
pub(crate) fn register_argocd_problems(
    registry: &impl Register,
    agents: Arc<Agents>,
    clusters: Clusters,
) -> Result<(), Error> {
    let problems = Opts::new(
        "tiphys_principal_agent_argocd_problems",
        "Number of problems of a connected cluster's Argo CD, such as differences from the control plane's; absent if there are none",
    );
    ScrapedGauges::register(registry, [GaugeVec::new(problems, &[AGENT, "reason"])?], move |gauges| {
        let [problems] = gauges else { return };
        for agent in clusters.agents() {
            if let Some(problem) = clusters.unfinished_handover(&agent) {
                problems.with_label_values(&[agent.as_str(), problem.metric_label()]).inc();
            }
        }
        for agent in agents.all() {
            for problem in agent.argocd_problems() {
                problems.with_label_values(&[agent.name.as_str(), problem.metric_label()]).inc();
            }
        }
    })
}

fn seconds(time: Timestamp) -> f64 {
    time.as_millisecond() as f64 / 1000.0
}
