//! The metric of the topology.

use prometheus::{GaugeVec, Opts};
use tiphys_admin::topology::Edge;
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};

/// Registers the gauge that counts the used edges of the topology. At each scrape, it is filled from the result of
/// `edges`.
pub(crate) fn register_topology(
    registry: &impl Register,
    edges: impl Fn() -> Vec<Edge> + Send + Sync + 'static,
) -> Result<(), Error> {
    let help = "Number of edges from this principal's agents that were used within a week, by state (active or pruned)";
    ScrapedGauges::register(
        registry,
        [GaugeVec::new(Opts::new("tiphys_topology_edges", help), &["state"])?],
        move |gauges| {
            let active = gauges[0].with_label_values(&["active"]);
            let pruned = gauges[0].with_label_values(&["pruned"]);
            for edge in edges().iter().filter(|edge| edge.last_used.is_some()) {
                let gauge = if edge.weight > 0.0 { &active } else { &pruned };
                gauge.inc();
            }
        },
    )
}
