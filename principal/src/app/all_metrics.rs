//! The list of all metrics of a principal.

use std::sync::Arc;

use tiphys_core::process::metrics::{Catalogue, Description, Error, Register, register_certificate_expiry};
use tiphys_kube::client::RequestMetrics;
use tiphys_kube::{credentials, event_recorder};

use crate::addons::catalog::metrics::CatalogMetrics;
use crate::addons::commands::metrics::register_runs;
use crate::addons::kafka::metrics::KafkaMetrics;
use crate::addons::messages::metrics::MessageMetrics;
use crate::addons::topology::metrics::register_topology;
use crate::delivery::pause::metrics::PauseMetrics;
use crate::delivery::rollouts::metrics::{RolloutMetrics, register_rollouts};
use crate::fleet::onboarding::metrics::OnboardingMetrics;
use crate::fleet::sessions::blocklist;
use crate::ha::standby::metrics::SiteMetrics;
use crate::metrics::{
    ExportedLabels, Metrics, register_argocd, register_argocd_problems, register_problems, register_roster,
};
use crate::proxies::repo_server::metrics::register_unrendered_parents;
use crate::routing::clusters::Clusters;

/// The metrics of the control plane's components. Those of a feature that is turned off are registered too, so that every
/// principal serves the same ones.
pub(super) struct FeatureMetrics {
    pub(super) pauses: PauseMetrics,
    pub(super) rollouts: RolloutMetrics,
    pub(super) catalog: Arc<CatalogMetrics>,
    pub(super) messages: MessageMetrics,
    pub(super) kafka: Arc<KafkaMetrics>,
}

impl FeatureMetrics {
    pub(super) fn new(registry: &impl Register, common: &Metrics) -> Result<Self, Error> {
        Ok(Self {
            pauses: PauseMetrics::new(registry)?,
            rollouts: RolloutMetrics::new(registry)?,
            catalog: Arc::new(CatalogMetrics::new(registry)?),
            messages: MessageMetrics::new(registry)?,
            kafka: Arc::new(KafkaMetrics::new(registry, common.broker_up.clone())?),
        })
    }
}

/// Describes every metric of a principal, for the reference page.
///
/// # Errors
/// [`Error`] if a metric is invalid.
pub fn describe() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    let common = Metrics::new(&catalogue)?;
    FeatureMetrics::new(&catalogue, &common)?;
    OnboardingMetrics::new(&catalogue)?;
    register_roster(&catalogue, Vec::new)?;
    register_argocd_problems(&catalogue, Arc::default(), Clusters::default())?;
    register_argocd(&catalogue, &ExportedLabels::default(), None)?;
    register_problems(&catalogue, None)?;
    register_unrendered_parents(&catalogue, None)?;
    register_runs(&catalogue, Vec::new)?;
    register_rollouts(&catalogue, Arc::default)?;
    register_topology(&catalogue, Vec::new)?;
    register_certificate_expiry(&catalogue, Vec::new())?;
    RequestMetrics::new(&catalogue)?;
    credentials::describe(&catalogue)?;
    event_recorder::describe(&catalogue)?;
    blocklist::describe(&catalogue)?;
    SiteMetrics::new(&catalogue)?;
    Ok(catalogue.into_descriptions())
}
