//! The metric of the topology.

use prometheus::{GaugeVec, Opts};
use tiphys_admin::topology::Edge;
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};

pub(crate) fn register_topology(
    registry: &impl Register,
    edges: impl Fn() -> Vec<Edge> + Send + Sync + 'static,
) -> Result<(), Error> {
    let help = "Number of edges from this principal's agents that were used within a week, by state (active or pruned)";
    ScrapedGauges::register(
        registry,
        [GaugeVec::new(Opts::new("tiphys_topology_edges", help), &["state"])?],
        move |gauges| {
            let [active, pruned] = ["active", "pruned"].map(|state| gauges[0].with_label_values(&[state]));
            for edge in edges().iter().filter(|edge| edge.last_used.is_some()) {
                if edge.weight > 0.0 { &active } else { &pruned }.inc();
            }
        },
    )
}
