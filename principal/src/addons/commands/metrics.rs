//! The metric of remote commands.

use prometheus::{GaugeVec, Opts};
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};
use tiphys_runs::{State, View};

/// Registers the gauge that counts agents by their state in runs of remote commands. At each scrape, it is filled from
/// the result of `runs`.
pub(crate) fn register_runs(
    registry: &impl Register,
    runs: impl Fn() -> Vec<View> + Send + Sync + 'static,
) -> Result<(), Error> {
    let help = "Number of agents in each state, over all runs of remote commands that are kept";
    ScrapedGauges::register(
        registry,
        [GaugeVec::new(Opts::new("tiphys_runs", help), &["state"])?],
        move |gauges| {
            let runs = runs();
            for state in State::ALL {
                let count: usize = runs.iter().filter_map(|run| run.counts.get(state)).sum();
                gauges[0].with_label_values(&[state.as_str()]).set(count as f64);
            }
        },
    )
}
