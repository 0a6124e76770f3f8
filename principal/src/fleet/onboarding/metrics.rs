//! The metrics about requests for certificates.

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct OnboardingMetrics {
        /// Number of certificate requests, by kind (join, renewal, expired for a renewal after the expiry, or cluster for those of Argo CD) and outcome
        pub(super) enrolments: IntCounterVec = "tiphys_principal_enrolments_total" ["kind", "outcome"],
    }
}

impl OnboardingMetrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}
