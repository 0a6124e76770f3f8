//! Metrics, logs and recent errors of an agent's session.

use std::sync::Arc;
use std::time::Duration;

use tiphys_model::AgentName;
use tiphys_model::event::{Event, EventKind, Target};
use tiphys_sync::session::topic::{Monitor, Outcome};

use crate::fleet::sessions::Agents;
use crate::metrics::Metrics;

pub(crate) struct AgentMonitor {
    pub(crate) agent: AgentName,
    pub(crate) agents: Arc<Agents>,
    pub(crate) metrics: Arc<Metrics>,
}

impl Monitor for AgentMonitor {
    fn sent(&self) {
        self.metrics.count_sent(&self.agent);
    }

    fn received(&self, _event: &Event) {
        self.metrics.count_received(&self.agent);
    }

    fn handled(&self, target: &Target, _kind: &EventKind, outcome: &Outcome, duration: Duration) {
        let status = match outcome {
            Outcome::Done => "success",
            Outcome::Refused(_) => "not-allowed",
            Outcome::Retry(_) => "failure",
        };
        self.metrics.record_processed(status, &self.agent, target, duration);
    }

    fn unsendable(&self, event: &Event, reason: &str) {
        let subject = event.subject.as_deref().unwrap_or_default();
        tracing::error!(agent = %self.agent, event_id = %event.id, subject, reason, "cannot send an event; others are not affected");
        let message = format!("{subject} cannot be sent: {reason}");
        self.agents.recent_errors.record(Some(&self.agent), &message);
        self.metrics.errors.with_label_values(&["unsendable"]).inc();
    }

    fn refused(&self, event: Option<&Event>, reason: &str) {
        let event_id = event.map(|event| event.id.to_string()).unwrap_or_default();
        tracing::warn!(agent = %self.agent, event_id, reason, "refused an event");
        let message = format!("an event was refused here: {reason}");
        self.agents.recent_errors.record(Some(&self.agent), &message);
        self.agents.event_recorder.event_refused(&self.agent, reason);
        self.metrics.errors.with_label_values(&["refused"]).inc();
    }
}
