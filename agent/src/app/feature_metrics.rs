//! The list of the features' metrics.

use std::sync::Arc;

use tiphys_core::process::metrics::{Catalogue, Description, Error, Register, register_certificate_expiry};
use tiphys_kube::client::RequestMetrics;
use tiphys_kube::{credentials, event_recorder};

use crate::addons::messages;
use crate::fleet::onboarding::renewal;
use crate::metrics::SessionMetrics;
use crate::proxies::{redis, repo_server, resource};
use crate::sync;

/// The metrics of all features. Those of a feature that is turned off are registered too, so that every agent serves the same ones.
pub(super) struct FeatureMetrics {
    pub(super) sync: sync::metrics::Metrics,
    pub(super) resource_proxy: resource::metrics::Metrics,
    pub(super) repo_server: repo_server::metrics::Metrics,
    pub(super) messages: messages::metrics::Metrics,
    pub(super) redis_proxy: redis::metrics::Metrics,
}

impl FeatureMetrics {
    pub(super) fn new(registry: &impl Register) -> Result<Self, Error> {
        Ok(Self {
            sync: sync::metrics::Metrics::new(registry)?,
            resource_proxy: resource::metrics::Metrics::new(registry)?,
            repo_server: repo_server::metrics::Metrics::new(registry)?,
            messages: messages::metrics::Metrics::new(registry)?,
            redis_proxy: redis::metrics::Metrics::new(registry)?,
        })
    }
}

/// Lists all metrics of an agent, for the documentation.
///
/// # Errors
/// Fails if the definition of a metric is invalid.
pub fn describe() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    SessionMetrics::new(&catalogue, &Arc::default())?;
    FeatureMetrics::new(&catalogue)?;
    register_certificate_expiry(&catalogue, Vec::new())?;
    RequestMetrics::new(&catalogue)?;
    credentials::describe(&catalogue)?;
    event_recorder::describe(&catalogue)?;
    renewal::outcomes(&catalogue)?;
    Ok(catalogue.into_descriptions())
}
