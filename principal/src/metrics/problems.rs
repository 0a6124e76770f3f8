//! The gauge that counts the Applications which `tiphys apps --problems` lists.

use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};

use super::AGENT;
use crate::routing::applications::AgentApplications;

/// Registers the gauge, which is filled from `applications` at each scrape. Without those it stays empty, which serves to describe it.
pub(crate) fn register_problems(
    registry: &impl Register,
    applications: Option<Arc<AgentApplications>>,
) -> Result<(), Error> {
    let help = "Number of Applications that are broken or will not deploy by themselves, by their cause; absent if there are none. All \
                replicas export the same";
    let gauge = GaugeVec::new(Opts::new("tiphys_principal_application_problems", help), &[AGENT, "cause"])?;
    ScrapedGauges::register(registry, [gauge], move |gauges| {
        let [problems] = gauges else { return };
        for listed in applications.iter().flat_map(|applications| applications.listed()) {
            if let Some(cause) = listed.problem() {
                problems.with_label_values(&[listed.agent.as_str(), cause.into()]).inc();
            }
        }
    })
}
