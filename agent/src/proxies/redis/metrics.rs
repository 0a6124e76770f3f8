//! The metrics of the Redis proxy.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of commands for this cluster's Redis that the principal passed on
        pub(super) redis_proxy_requests: IntCounterVec = "argocd_agent_redis_proxy_requests_total" ["command"],
        /// Number of these commands that were not carried out
        pub(super) redis_proxy_errors: IntCounterVec = "argocd_agent_redis_proxy_errors_total" ["command"],
        /// Number of subscriptions of the principal to this cluster's Redis
        pub(super) redis_proxy_subscriptions: IntGauge = "tiphys_agent_redis_proxy_subscriptions",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
