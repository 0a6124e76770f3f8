//! The metric of messages between clusters.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct MessageMetrics {
        /// Number of batches of messages that agents have sent, by outcome: relayed, forbidden (by --message-rules) or failed
        /// (the sender tries again)
        pub(super) batches: IntCounterVec = "tiphys_principal_message_batches_total" ["outcome"],
    }
}

impl MessageMetrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
