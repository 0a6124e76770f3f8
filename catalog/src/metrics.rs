//! Metrics of the catalog.

use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Catalogue, Description, Error, Register, ScrapedGauges, register_gauge};

use crate::budget::Budget;
use crate::index::Index;
use crate::state::State;

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of answers of the HTTP API, by their status code
        pub(crate) requests: IntCounterVec = "tiphys_catalog_requests_total" ["code"],
        /// Number of DNS answers, by their response code
        pub(crate) dns_queries: IntCounterVec = "tiphys_catalog_dns_queries_total" ["code"],
        /// Number of queries that wait for a change
        pub(crate) blocked: IntGauge = "tiphys_catalog_blocked_queries",
        /// 1 if this replica runs the checks
        pub(crate) leads: IntGauge = "tiphys_catalog_leader",
        /// 1 while other clusters keep older exports, because the present ones are too large
        pub(crate) exports_too_large: IntGauge = "tiphys_catalog_exports_too_large",
        /// Number of probes and heartbeats, by their result
        pub(crate) checks: IntCounterVec = "tiphys_agent_health_checks_total" ["status"],
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register, state: &Arc<State>, budget: &Budget) -> Result<Self, Error> {
        let help = "Number of instances (service), keys (kv) and checks (health) of this cluster";
        let entries = GaugeVec::new(Opts::new("tiphys_agent_cache_entries", help), &["type"])?;
        let own = Arc::clone(state);
        ScrapedGauges::register(registry, [entries], move |gauges| {
            let Ok(index) = own.read() else { return };
            let checks = index.local.instances().map(|instance| instance.checks().count()).sum();
            for (kind, count) in [
                ("service", index.local.instances().count()),
                ("kv", index.local.keys.len()),
                ("health", checks),
            ] {
                gauges[0].with_label_values(&[kind]).set(count as f64);
            }
        })?;
        let (own, help) = (Arc::clone(state), "Number of services that are registered by the API");
        register_gauge(registry, "tiphys_agent_local_services_total", help, move || {
            own.read()
                .map_or(0, |index| index.local.callers.values().map(|(node, _)| node.services.len()).sum())
                as f64
        })?;
        let (own, help) =
            (Arc::clone(state), "Time for which keys of the fleet could not arrive; 0 while they can");
        register_gauge(registry, "tiphys_catalog_cut_off_seconds", help, move || {
            own.cut_off_for().unwrap_or_default().as_secs_f64()
        })?;
        let help =
            "Estimated memory of keys and registrations (own), and of other clusters' exports (imports)";
        let used = GaugeVec::new(Opts::new("tiphys_catalog_stored_bytes", help), &["kind"])?;
        let help = "The most that tiphys_catalog_stored_bytes may grow to; it follows from --memory-limit";
        let limits = GaugeVec::new(Opts::new("tiphys_catalog_stored_limit_bytes", help), &["kind"])?;
        let (own, shares) = (Arc::clone(state), budget.shares());
        ScrapedGauges::register(registry, [used, limits], move |gauges| {
            for (gauge, bytes) in gauges.iter().zip([own.stored(), shares]) {
                gauge.with_label_values(&["own"]).set(bytes.own as f64);
                gauge.with_label_values(&["imports"]).set(bytes.imports as f64);
            }
        })?;
        let (own, help) = (Arc::clone(state), "Number of clusters whose exports are invalid or do not fit");
        register_gauge(registry, "tiphys_catalog_refused_imports", help, move || {
            own.read().map_or(0, |index| index.imports.refused()) as f64
        })?;
        Self::register(registry)
    }
}

/// Descriptions of all metrics, for the manual.
///
/// # Errors
/// If a metric is defined wrongly.
pub fn descriptions() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    let budget = Arc::new(Budget::new(0));
    Metrics::new(&catalogue, &Arc::new(State::new(Index::new("", Arc::clone(&budget)))), &budget)?;
    Ok(catalogue.into_descriptions())
}
