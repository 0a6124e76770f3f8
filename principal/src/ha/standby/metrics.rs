//! Metrics of a site that is one of two.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct SiteMetrics {
        /// 1 for the role of this site, 0 for the other one
        pub(crate) state: IntGaugeVec = "argocd_agent_ha_state" ["state"],
        /// Changes of the role of this site
        pub(crate) transitions: IntCounterVec = "argocd_agent_ha_transitions_total" ["from_state", "to_state"],
        /// Promotions of this site
        pub(crate) failovers: IntCounter = "argocd_agent_ha_failovers_total",
        /// Demotions of this site
        pub(crate) failbacks: IntCounter = "argocd_agent_ha_failbacks_total",
        /// Requests of agents that this site refused because it is not the active one
        pub(crate) rejected: IntCounterVec = "argocd_agent_ha_connections_rejected_total" ["state", "reason"],
        /// Attempts to copy the other site that failed or were interrupted
        pub(crate) replication_errors: IntCounter = "argocd_agent_ha_replication_errors_total",
        /// Time since this standby last had all resources of the other site
        pub(crate) lag: Gauge = "argocd_agent_ha_replication_lag_seconds",
        /// Number of agents that cannot reach the other site and have tried this standby
        pub(crate) lost_agents: IntGauge = "tiphys_site_lost_agents",
    }
}

impl SiteMetrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
