//! The metrics about the exports that agents send.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, LAG_BUCKETS, Register};

metrics_table! {
    pub(crate) struct CatalogMetrics {
        /// Number of connected agents that have --catalog
        pub(super) catalog_agents: IntGauge = "tiphys_server_connected_agents",
        /// Number of states of their exports that these agents have sent
        pub(super) catalog_sync_requests: IntCounter = "tiphys_server_agent_sync_requests_total",
        /// Seconds that it took to store the exports of an agent
        pub(super) catalog_sync_duration: Histogram = "tiphys_server_agent_sync_duration_seconds" in LAG_BUCKETS,
    }
}

impl CatalogMetrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
