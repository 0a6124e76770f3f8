//! The list of all metrics of a principal.

use std::sync::Arc;

use tiphys_core::process::metrics::{Catalogue, Description, Error, register_certificate_expiry};
use tiphys_kube::client::RequestMetrics;
use tiphys_kube::{credentials, event_recorder};

use crate::agents::blocklist;
use crate::commands::metrics::register_runs;
use crate::metrics::{Metrics, register_argocd, register_roster};
use crate::rollouts::metrics::register_rollouts;
use crate::site::metrics::SiteMetrics;
use crate::topology::metrics::register_topology;

/// Describes every metric of a principal, for the reference page.
///
/// # Errors
/// [`Error`] if a metric is invalid.
pub fn describe() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    Metrics::new(&catalogue)?;
    register_roster(&catalogue, Vec::new)?;
    register_argocd(&catalogue, None)?;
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
