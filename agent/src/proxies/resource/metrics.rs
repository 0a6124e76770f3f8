//! The metrics of the resource proxy.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of requests to this cluster's api from the principal
        pub(super) proxy_requests: IntCounter = "argocd_agent_resource_proxy_requests_total",
        /// Number of requests to this cluster's api that the agent refused or could not forward
        pub(super) proxy_errors: IntCounter = "argocd_agent_resource_proxy_errors_total",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
