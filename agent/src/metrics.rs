//! The agent's metrics. Those that argocd-agent has, too, keep its names; others begin with `tiphys_`.

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::metrics_table;
use tiphys_core::model::{Event, Kind, Mode, Target};
use tiphys_core::process::clock;
use tiphys_core::process::metrics::build_info::register_build_info;
use tiphys_core::process::metrics::{
    Catalogue, Description, Error, LAG_BUCKETS, Register, register_certificate_expiry, register_gauge,
};
use tiphys_kube::client::RequestMetrics;
use tiphys_kube::{credentials, event_recorder};
use tiphys_sync::session::pump::SharedOutbox;

use crate::onboarding::renewal;

/// The name of the label that has the kind of a resource.
const KIND: &str = "resource_type";

/// Lists all metrics of an agent, for the documentation.
///
/// # Errors
/// Fails if the definition of a metric is invalid.
pub fn describe() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    Metrics::new(&catalogue, &Arc::default())?;
    register_certificate_expiry(&catalogue, Vec::new())?;
    RequestMetrics::new(&catalogue)?;
    credentials::describe(&catalogue)?;
    event_recorder::describe(&catalogue)?;
    renewal::outcomes(&catalogue)?;
    Ok(catalogue.into_descriptions())
}

metrics_table! {
    pub(crate) struct Metrics {
        /// 1 while the stream to the principal is open, else 0
        pub(crate) connection_status: IntGauge = "argocd_agent_connection_status",
        /// When the open stream was opened, in seconds since 1970; 0 while disconnected
        pub(crate) connection_start: Gauge = "argocd_agent_connection_start_timestamp_seconds",
        /// Number of streams opened to the principal
        pub(crate) connections: IntCounter = "argocd_agent_connections_total",
        /// Number of times that the principal refused this agent
        pub(crate) auth_failures: IntCounter = "argocd_agent_auth_failures_total",
        /// Number of times that a connection to the principal failed or ended, by cause
        pub(crate) connection_failures: IntCounterVec = "tiphys_agent_connection_failures_total" ["cause"],
        /// Number of changes and deletions that others made here and that were undone
        pub(crate) reverted: IntCounterVec = "tiphys_agent_reverted_total" [KIND],
        /// Number of events dropped because the principal refused them; unacknowledged events are never dropped
        discarded: IntCounterVec = "argocd_agent_event_writer_events_discarded_total" ["event_type", KIND],
        /// Seconds from a change in this cluster to the principal's acknowledgement that it is applied
        lag: Histogram = "tiphys_agent_lag_seconds" in LAG_BUCKETS,
        /// Seconds that the first list of the resources of a kind took
        list_duration: GaugeVec = "argocd_agent_informer_list_duration" [KIND],
        /// Number of events sent to the principal
        pub(crate) events_sent: IntCounter = "agent_events_sent",
        /// Number of events that could not be handled
        pub(crate) errors: IntCounterVec = "agent_errors" [KIND],
        /// Number of comparisons of resources that were started with the principal
        pub(crate) resync_rounds: IntCounter = "tiphys_agent_resync_rounds_total",
        /// Number of resources that differed at the principal in a comparison and were sent again
        pub(crate) resync_repaired: IntCounter = "tiphys_agent_resync_repaired_total",
        /// Number of requests to this cluster's api from the principal
        pub(crate) proxy_requests: IntCounter = "argocd_agent_resource_proxy_requests_total",
        /// Number of requests to this cluster's api that the agent refused or could not forward
        pub(crate) proxy_errors: IntCounter = "argocd_agent_resource_proxy_errors_total",
        /// Number of the application controller's requests for manifests, by origin of the answer: principal, stored, fallback
        /// (stored, because the principal gave none) or error
        pub(crate) manifest_requests: IntCounterVec = "tiphys_agent_manifest_requests_total" ["origin"],
        /// Number of Applications whose newest manifests are in no Secret, and so need the principal after a restart
        pub(crate) manifests_in_memory: IntGauge = "tiphys_agent_manifests_only_in_memory",
        /// Number of commands for this cluster's Redis that the principal passed on
        pub(crate) redis_proxy_requests: IntCounterVec = "argocd_agent_redis_proxy_requests_total" ["command"],
        /// Number of these commands that were not carried out
        pub(crate) redis_proxy_errors: IntCounterVec = "argocd_agent_redis_proxy_errors_total" ["command"],
        /// Number of subscriptions of the principal to this cluster's Redis
        pub(crate) redis_proxy_subscriptions: IntGauge = "tiphys_agent_redis_proxy_subscriptions",
        /// Number of events received from the principal
        events_received: IntCounter = "agent_events_received",
        /// Seconds that handling an event took
        processing_time: HistogramVec = "agent_event_processing_time" ["status", "agent_mode", KIND],
        /// Seconds from the principal's sending an event to its arrival here
        propagation_latency: HistogramVec = "agent_event_propagation_latency_seconds" [KIND],
        /// Number of resources that are watched, by kind
        listed: IntGaugeVec = "argocd_agent_informer_list_num_resources" [KIND],
    }
}

impl Metrics {
    /// Registers all metrics, including those of `outbox`.
    pub(crate) fn new(registry: &impl Register, outbox: &Arc<SharedOutbox>) -> Result<Self, Error> {
        register_outbox(registry, outbox)?;
        register_build_info(registry)?;
        Self::register(registry)
    }

    /// Records that the principal has acknowledged a change, `lag` after it happened. If the principal has refused it, `refused` has
    /// the event's type and the resource's kind.
    pub(crate) fn record_acknowledged(&self, lag: Duration, refused: Option<(&str, Kind)>) {
        self.lag.observe(lag.as_secs_f64());
        if let Some((event, kind)) = refused {
            self.discarded.with_label_values(&[event, kind.target().label()]).inc();
        }
    }

    pub(crate) fn record_list_duration(&self, kind: Kind, took: Duration) {
        self.list_duration.with_label_values(&[kind.target().label()]).set(took.as_secs_f64());
    }

    pub(crate) fn set_listed(&self, kind: Kind, number: usize) {
        self.listed
            .with_label_values(&[kind.target().as_str()])
            .set(i64::try_from(number).unwrap_or(i64::MAX));
    }

    pub(crate) fn record_received(&self, event: &Event) {
        self.events_received.inc();
        if let Some(sent) = event.sent_at {
            let latency = clock::now().duration_since(sent).as_secs_f64().max(0.0);
            self.propagation_latency.with_label_values(&[event.target.label()]).observe(latency);
        }
    }

    pub(crate) fn record_processed(&self, status: &str, mode: Mode, target: &Target, took: Duration) {
        let target = target.label();
        self.processing_time.with_label_values(&[status, mode.as_str(), target]).observe(took.as_secs_f64());
        if status == "failure" {
            self.errors.with_label_values(&[target]).inc();
        }
    }
}

/// Registers the gauges for the size of the outbox and the age of its oldest entry, which are computed at each scrape.
fn register_outbox(registry: &impl Register, outbox: &Arc<SharedOutbox>) -> Result<(), Error> {
    let counted = Arc::clone(outbox);
    let aged = Arc::clone(outbox);
    register_gauge(
        registry,
        "tiphys_agent_outbox_entries",
        "Number of resources and requests that the principal has yet to acknowledge",
        move || counted.read(|outbox| outbox.len()) as f64,
    )?;
    register_gauge(
        registry,
        "tiphys_agent_outbox_oldest_seconds",
        "Age of the oldest change that the principal has yet to acknowledge, in seconds; 0 if there is none",
        move || aged.oldest_unacked().as_secs_f64(),
    )
}
