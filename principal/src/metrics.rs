//! Metrics of the principal, with the names that argocd-agent uses. Additional ones begin with `tiphys_`.
//!
//! A feature has its own metrics in its `metrics.rs`. [`Metrics`] has those of the port for agents and of synchronisation, those
//! with a series for each agent, which are dropped together with the agent, and those of the other servers, which get
//! nothing but the `Principal`.

mod argocd;
mod counters;
mod family;
mod fleet;
mod problems;
mod resources;
mod sync_counts;

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::IntCounter;
use tiphys_admin::held_deletion::Reason;
use tiphys_core::metrics_table;
use tiphys_core::process::metrics::build_info::register_build_info;
use tiphys_core::process::metrics::{Error, LAG_BUCKETS, Register, remove_series};
use tiphys_model::{AgentName, Kind, Target};

pub use self::argocd::ExportedLabels;
pub(crate) use self::argocd::{ArgoCdSource, register_argocd};
pub(crate) use self::counters::Counters;
pub(crate) use self::fleet::{register_argocd_problems, register_roster};
pub(crate) use self::problems::register_problems;
pub(crate) use self::resources::Verb;
pub(crate) use self::sync_counts::{LastSync, SyncCounts};

/// Buckets for the time until a cluster's API begins to answer, in seconds.
const RESPONSE_TIME_BUCKETS: &[f64] =
    &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 70.0];
const AGENT: &str = "agent_name";
/// Label for the kind of a resource.
const KIND: &str = "resource_type";

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of agents with an open stream
        pub(crate) connected_agents: IntGauge = "argocd_principal_connected_agents",
        /// Average time in minutes for which the connected agents have been connected
        pub(crate) average_connection_time: Gauge = "principal_agent_avg_connection_time",
        /// Number of streams that an agent opened
        pub(crate) agent_connections: IntCounterVec = "argocd_principal_agent_connections_total" [AGENT],
        /// Number of events received
        events_received: IntCounter = "principal_events_received",
        /// Number of events sent
        events_sent: IntCounter = "principal_events_sent",
        /// Number of events received, by agent
        agent_events_received: IntCounterVec = "tiphys_principal_agent_events_received_total" [AGENT],
        /// Number of events sent, by agent
        agent_events_sent: IntCounterVec = "tiphys_principal_agent_events_sent_total" [AGENT],
        /// Number of events dropped because the agent refused them; unacknowledged events are never dropped
        discarded: IntCounterVec = "argocd_principal_event_writer_events_discarded_total" [AGENT, "event_type", KIND],
        /// Seconds from a change at the control plane to the agent's acknowledgement that it is applied
        lag: HistogramVec = "tiphys_principal_agent_lag_seconds" [AGENT] in LAG_BUCKETS,
        /// Number of events that could not be handled
        pub(crate) errors: IntCounterVec = "principal_errors" [KIND],
        /// Number of requests to the api of an agent's cluster
        pub(crate) proxy_requests: IntCounterVec = "argocd_principal_resource_proxy_requests_total" [AGENT],
        /// Number of requests to the api of an agent's cluster that failed or were refused; agent_name is empty if it is
        /// not known
        pub(crate) proxy_errors: IntCounterVec = "argocd_principal_resource_proxy_errors_total" [AGENT, "reason"],
        /// Number of streams that ended while they were written to
        pub(crate) send_errors: IntCounterVec = "principal_event_writer_send_errors_total" [AGENT, "reason"],
        /// Number of connections that failed before an RPC, by cause
        pub(crate) handshake_failures: IntCounterVec = "tiphys_principal_handshake_failures_total" ["cause"],
        /// 1 if the broker can be used, by broker: nats accepts agents, kafka takes records, kafka-votes is read. Absent
        /// without its options
        pub(crate) broker_up: IntGaugeVec = "tiphys_principal_broker_up" ["broker"],
        /// Number of agents that were refused when they authenticated, by cause
        pub(crate) authentication_failures: IntCounterVec = "tiphys_principal_authentication_failures_total" ["cause"],
        /// Seconds from a request to the api of an agent's cluster to the beginning of its answer, by class of the answer
        proxy_duration: HistogramVec = "tiphys_principal_resource_proxy_request_duration_seconds" ["code"]
            in RESPONSE_TIME_BUCKETS,
        /// Number of commands for Redis that were passed to agents
        pub(crate) redis_proxy_requests: IntCounterVec = "argocd_principal_redis_proxy_requests_total" [AGENT, "command"],
        /// Number of commands for Redis to which an agent gave no answer
        pub(crate) redis_proxy_errors: IntCounterVec = "argocd_principal_redis_proxy_errors_total" [AGENT, "command"],
        /// Number of connections and subscriptions that the Redis proxy refused or closed, by cause
        pub(crate) redis_proxy_refused: IntCounterVec = "tiphys_principal_redis_proxy_refused_total" ["cause"],
        /// Number of Redis channels about Applications that are subscribed to through the Redis proxy
        pub(crate) redis_proxy_channels: IntGauge = "tiphys_principal_redis_proxy_channels",
        /// Number of these channels to which an agent has subscribed
        pub(crate) redis_proxy_listening: IntGauge = "tiphys_principal_redis_proxy_channels_listening",
        /// Number of queries for manifests from clusters without Git access, by outcome: rendered, unchanged, failed (Git or a
        /// template), unsupported, unknown (no such Application), held (by a rollout), refused (by the AppProject), disabled (without
        /// the label tiphys.io/rendering), unavailable (the repo-server)
        pub(crate) renderings: IntCounterVec = "tiphys_principal_renderings_total" [AGENT, "outcome"],
        /// Seconds that the repo-server took for all sources of an Application, including the wait for its turn
        pub(crate) render_duration: Histogram = "tiphys_principal_render_duration_seconds" in RESPONSE_TIME_BUCKETS,
        /// Number of comparisons of resources that were started with an agent
        resync_rounds: IntCounterVec = "tiphys_principal_resync_rounds_total" [AGENT],
        /// Number of resources that differed at an agent in a comparison and were sent again
        resync_repaired: IntCounterVec = "tiphys_principal_resync_repaired_total" [AGENT],
        /// Seconds that handling an event took
        processing_time: HistogramVec = "principal_event_processing_time" ["status", AGENT, KIND],
        /// Number of statuses that only name a new revision or time, and wait until the API server has room for them
        deferred_statuses: IntGauge = "tiphys_principal_deferred_statuses",
        /// Number of copies whose deletion is held back, by reason
        held_deletions: IntGaugeVec = "tiphys_principal_held_deletions" [AGENT, "reason"],
        /// Number of GPG keys sent to agents, which verify commits with them
        gpg_keys: IntGauge = "argocd_principal_gpg_keys_count",
        /// Number of other principals that this one is connected to
        pub(crate) peers: IntGauge = "tiphys_principal_peers",
        /// Number of requests to the api of a cluster that were forwarded to the principal that has its agent
        pub(crate) forwarded: IntCounter = "tiphys_principal_forwarded_total",
        /// Number of sessions that were ended so that other principals get some of the agents
        pub(crate) agents_moved: IntCounter = "tiphys_principal_agents_moved_total",
        ..
        /// Resources of agents that were created, updated and deleted at the control plane.
        resources: BTreeMap<(Kind, Verb), IntCounter>,
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        register_build_info(registry)?;
        Self::register(registry, resources::register_counters(registry)?)
    }

    /// Counts a resource of an agent that was created, updated or deleted. Kinds that have no such counter are ignored.
    pub(crate) fn count(&self, kind: Kind, verb: Verb) {
        if let Some(counter) = self.resources.get(&(kind, verb)) {
            counter.inc();
        }
    }

    pub(crate) fn set_gpg_keys(&self, number: usize) {
        self.gpg_keys.set(i64::try_from(number).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_deferred_statuses(&self, number: usize) {
        self.deferred_statuses.set(i64::try_from(number).unwrap_or(i64::MAX));
    }

    /// Records how long handling an agent's event took. The `status` `failure` also counts as an error.
    pub(crate) fn record_processed(&self, status: &str, agent: &AgentName, target: &Target, took: Duration) {
        self.processing_time
            .with_label_values(&[status, agent.as_str(), target.label()])
            .observe(took.as_secs_f64());
        if status == "failure" {
            self.errors.with_label_values(&[target.label()]).inc();
        }
    }

    pub(crate) fn count_sent(&self, agent: &AgentName) {
        self.events_sent.inc();
        self.agent_events_sent.with_label_values(&[agent.as_str()]).inc();
    }

    pub(crate) fn count_received(&self, agent: &AgentName) {
        self.events_received.inc();
        self.agent_events_received.with_label_values(&[agent.as_str()]).inc();
    }

    pub(crate) fn record_lag(&self, agent: &AgentName, lag: Duration) {
        self.lag.with_label_values(&[agent.as_str()]).observe(lag.as_secs_f64());
    }

    pub(crate) fn count_refused(&self, agent: &AgentName, event: &str, kind: Kind) {
        self.discarded.with_label_values(&[agent.as_str(), event, kind.target().label()]).inc();
    }

    pub(crate) fn count_comparison(&self, agent: &AgentName) {
        self.resync_rounds.with_label_values(&[agent.as_str()]).inc();
    }

    pub(crate) fn count_repaired(&self, agent: &AgentName) {
        self.resync_repaired.with_label_values(&[agent.as_str()]).inc();
    }

    pub(crate) fn set_held_deletions(&self, counts: &BTreeMap<(AgentName, Reason), usize>) {
        self.held_deletions.reset();
        for ((agent, reason), count) in counts {
            let gauge = self.held_deletions.with_label_values(&[agent.as_str(), reason.as_str()]);
            gauge.set(i64::try_from(*count).unwrap_or(i64::MAX));
        }
    }

    /// Records the time until the resource proxy began to answer a request.
    pub(crate) fn record_response_time(&self, status: http::StatusCode, took: Duration) {
        let class = format!("{}xx", (status.as_u16() / 100).min(5));
        self.proxy_duration.with_label_values(&[class]).observe(took.as_secs_f64());
    }

    /// Drops the series of counters and histograms that have this agent's name. Call it when the agent has left the list of
    /// agents, and not when it merely disconnects.
    pub(crate) fn remove_agent(&self, agent: &AgentName) {
        for counters in [
            &self.agent_connections,
            &self.agent_events_received,
            &self.agent_events_sent,
            &self.discarded,
            &self.proxy_requests,
            &self.proxy_errors,
            &self.send_errors,
            &self.renderings,
            &self.resync_rounds,
            &self.resync_repaired,
            &self.redis_proxy_requests,
            &self.redis_proxy_errors,
        ] {
            remove_series(counters, AGENT, agent.as_str());
        }
        remove_series(&self.lag, AGENT, agent.as_str());
        remove_series(&self.processing_time, AGENT, agent.as_str());
    }
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;
    use tiphys_core::process::metrics::render;

    use super::*;

    #[test]
    fn removed_agent_leaves_no_series() {
        let registry = Registry::new();
        let metrics = Metrics::new(&registry).unwrap();
        for name in ["gone", "here"] {
            let agent = AgentName::new(name).unwrap();
            metrics.count_sent(&agent);
            metrics.count_received(&agent);
            metrics.record_lag(&agent, Duration::from_secs(1));
            metrics.count_refused(&agent, "update", Kind::Application);
            metrics.count_repaired(&agent);
            metrics.count_comparison(&agent);
            metrics.record_processed("success", &agent, &Target::Application, Duration::ZERO);
            for counters in [&metrics.proxy_errors, &metrics.send_errors, &metrics.redis_proxy_requests] {
                counters.with_label_values(&[name, "x"]).inc();
            }
            metrics.proxy_requests.with_label_values(&[name]).inc();
            metrics.agent_connections.with_label_values(&[name]).inc();
        }
        metrics.remove_agent(&AgentName::new("gone").unwrap());
        let text = render(&registry).unwrap();
        assert!(!text.contains("\"gone\""), "{text}");
        assert!(text.matches("agent_name=\"here\"").count() > 10, "{text}");
        assert!(text.contains("principal_events_sent 2\n"), "{text}");
    }
}
