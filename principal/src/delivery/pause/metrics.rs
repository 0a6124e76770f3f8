//! The metrics about the fleet's pauses.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct PauseMetrics {
        /// 1 for the command that the fleet follows (running, pause or shutdown), else 0
        pub(super) cluster_state: IntGaugeVec = "agent_cluster_state" ["command"],
        /// Version of the fleet's newest command
        pub(super) cluster_version: IntGauge = "agent_cluster_version",
        /// Number of agents by their part in a pause of the fleet
        pub(super) fleet_agents: IntGaugeVec = "tiphys_fleet_agents" ["state"],
    }
}

impl PauseMetrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
