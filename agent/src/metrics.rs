//! The metrics of the agent's session with its principal. Each feature has its own in its directory.
//!
//! Those that argocd-agent has, too, keep its names; others begin with `tiphys_`.

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::metrics_table;
use tiphys_core::process::clock;
use tiphys_core::process::metrics::build_info::register_build_info;
use tiphys_core::process::metrics::{Error, Register, register_gauge};
use tiphys_model::{Event, Mode, Target};
use tiphys_sync::session::pump::SharedOutbox;

/// The name of the label that has the kind of a resource.
pub(crate) const KIND: &str = "resource_type";

metrics_table! {
    pub(crate) struct SessionMetrics {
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
        /// Number of events sent to the principal
        pub(crate) events_sent: IntCounter = "agent_events_sent",
        /// Number of events that could not be handled
        pub(crate) errors: IntCounterVec = "agent_errors" [KIND],
        /// Number of events received from the principal
        events_received: IntCounter = "agent_events_received",
        /// Seconds that handling an event took
        processing_time: HistogramVec = "agent_event_processing_time" ["status", "agent_mode", KIND],
        /// Seconds from the principal's sending an event to its arrival here
        propagation_latency: HistogramVec = "agent_event_propagation_latency_seconds" [KIND],
    }
}

impl SessionMetrics {
    /// Registers the metrics of the session, of `outbox`, and of this build.
    pub(crate) fn new(registry: &impl Register, outbox: &Arc<SharedOutbox>) -> Result<Self, Error> {
        register_outbox(registry, outbox)?;
        register_build_info(registry)?;
        Self::register(registry)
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
