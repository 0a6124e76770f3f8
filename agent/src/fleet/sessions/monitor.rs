//! Metrics and logs of the session with the principal.

use std::sync::Arc;
use std::time::Duration;

use tiphys_model::Mode;
use tiphys_model::event::{Event, EventKind, Target};
use tiphys_rules::sync::key_removal::KeyRemoval;
use tiphys_sync::session::topic::{Monitor, Outcome};

use crate::metrics::SessionMetrics;

/// Counts and times the events of the agent's sessions in metrics. It logs events that the agent refuses, or cannot send.
pub(crate) struct SessionMonitor {
    mode: Mode,
    metrics: Arc<SessionMetrics>,
}

impl SessionMonitor {
    pub(crate) fn new(mode: Mode, metrics: Arc<SessionMetrics>) -> Self {
        Self { mode, metrics }
    }
}

impl Monitor for SessionMonitor {
    fn sent(&self) {
        self.metrics.events_sent.inc();
    }

    fn received(&self, event: &Event) {
        self.metrics.record_received(event);
    }

    fn handled(&self, target: &Target, _kind: &EventKind, outcome: &Outcome, duration: Duration) {
        let status = match outcome {
            Outcome::Done => "success",
            Outcome::Refused(_) => "discarded",
            Outcome::Retry(_) => "failure",
        };
        self.metrics.record_processed(status, self.mode, target, duration);
    }

    fn unsendable(&self, event: &Event, reason: &str) {
        let subject = event.subject.as_deref().unwrap_or_default();
        tracing::error!(event_id = %event.id, subject, reason, "cannot send an event; others are not affected");
        self.metrics.errors.with_label_values(&["unsendable"]).inc();
    }

    fn refused(&self, event: Option<&Event>, reason: &str) {
        let event_id = event.map(|event| event.id.to_string()).unwrap_or_default();
        // Each removal of fleet-wide keys is refused once, until the principal allows it, so that is no error.
        if KeyRemoval::parse(reason).is_some() {
            tracing::debug!(event_id, reason, "refused an event");
            return;
        }
        tracing::warn!(event_id, reason, "refused an event");
        self.metrics.errors.with_label_values(&["refused"]).inc();
    }
}
