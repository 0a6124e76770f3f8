//! Metrics of a site that is one of two.

use tiphys_shared::metrics_table;
use tiphys_shared::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct SiteMetrics {
        /// 1 for the role of this site, 0 for the other one
        pub(crate) state: IntGaugeVec = "argocd_agent_ha_state" ["state"],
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
