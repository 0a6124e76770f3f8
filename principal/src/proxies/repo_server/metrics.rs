//! The gauge behind the alert about an app of apps on a cluster without Git access.

use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};
use tiphys_model::argocd::{Application, CHILD_WARNING};

use crate::routing::applications::AgentApplications;

/// Registers the gauge that counts the Applications whose children cannot be rendered. At each scrape, it is filled from the
/// conditions that agents have reported in `applications`. Without those it stays empty, which serves to describe it.
pub(crate) fn register_unrendered_parents(
    registry: &impl Register,
    applications: Option<Arc<AgentApplications>>,
) -> Result<(), Error> {
    let help = "Number of Applications on a cluster without Git access that have child Applications, which cannot be rendered";
    let gauge = GaugeVec::new(Opts::new("tiphys_principal_unrendered_apps_of_apps", help), &["agent_name"])?;
    ScrapedGauges::register(registry, [gauge], move |gauges| {
        let [parents] = gauges else { return };
        let Some(applications) = applications.as_ref().filter(|it| it.mapping.renders_for_any()) else {
            return;
        };
        for (agent, application) in applications.all() {
            let has_broken_child = Application::of(&application).condition(CHILD_WARNING).is_some();
            if has_broken_child && applications.mapping.renders_for(&agent) {
                parents.with_label_values(&[agent.as_str()]).inc();
            }
        }
    })
}
