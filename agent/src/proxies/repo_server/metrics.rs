//! The metrics of the agent's repo-server.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of the application controller's requests for manifests or for changes of manifest-generate-paths, by origin of
        /// the answer: principal, stored, fallback (stored, because the principal gave none) or error
        pub(super) manifest_requests: IntCounterVec = "tiphys_agent_manifest_requests_total" ["origin"],
        /// Number of Applications whose newest manifests are in no Secret, and so need the principal after a restart
        pub(super) manifests_in_memory: IntGauge = "tiphys_agent_manifests_only_in_memory",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
