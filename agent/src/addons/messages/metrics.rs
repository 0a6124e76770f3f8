//! The metrics of messages between clusters.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of workloads' requests to --message-port, by HTTP status
        pub(super) requests: IntCounterVec = "tiphys_agent_message_requests_total" ["code"],
        /// Number of messages to other clusters, once for each receiver, by outcome: delivered, or dropped as rejected (by the
        /// sink), forbidden (by the rules), expired, overflow (of a queue) or invalid (an answer of this cluster's sink)
        pub(super) sent: IntCounterVec = "tiphys_agent_messages_sent_total" ["outcome"],
        /// Number of messages from other clusters, by outcome: delivered, rejected, failed (the sender tries again) or duplicate
        pub(super) received: IntCounterVec = "tiphys_agent_messages_received_total" ["outcome"],
        /// Bytes of the messages that wait for delivery to other clusters
        pub(super) queued_bytes: IntGauge = "tiphys_agent_message_queue_bytes",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
