//! Metrics of the catalog.

use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{
    Catalogue, Description, Error, LAG_BUCKETS, Register, ScrapedGauges, register_gauge,
};

use crate::budget::{Budget, MAX_VALUES};
use crate::index::Index;
use crate::settings::{Access, Settings};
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
        /// 1 while the exports lack services or keys, because they are too large
        pub(crate) exports_too_large: IntGauge = "tiphys_catalog_exports_too_large",
        /// Number of probes and heartbeats, by their result
        pub(crate) checks: IntCounterVec = "tiphys_agent_health_checks_total" ["status"],
        /// Seconds that a write at the API server took
        pub(crate) sync_duration: Histogram = "tiphys_agent_sync_duration_seconds" in LAG_BUCKETS,
        /// Number of writes at the API server that failed
        pub(crate) sync_errors: IntCounter = "tiphys_agent_sync_errors_total",
        /// Number of instances and keys in each state of the exports
        pub(crate) batch_size: Histogram = "tiphys_agent_batch_size" in [1.0, 10.0, 100.0, 1000.0],
        /// Number of reads of services and keys: a hit is answered from memory; a miss is consistent, or about unknown data
        reads: IntCounterVec = "tiphys_agent_cache_reads_total" ["result"],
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
            (Arc::clone(state), "Time for which fleet-wide keys could not arrive; 0 while they can");
        register_gauge(registry, "tiphys_catalog_cut_off_seconds", help, move || {
            own.cut_off_for().unwrap_or_default().as_secs_f64()
        })?;
        let help = "Estimated memory of keys and registrations (own) and of other clusters' exports (imports); size of own keys (values)";
        let used = GaugeVec::new(Opts::new("tiphys_catalog_stored_bytes", help), &["kind"])?;
        let help = "The most that tiphys_catalog_stored_bytes may grow to; for own and imports it follows from --memory-limit";
        let limits = GaugeVec::new(Opts::new("tiphys_catalog_stored_limit_bytes", help), &["kind"])?;
        let (own, shares) = (Arc::clone(state), budget.shares());
        ScrapedGauges::register(registry, [used, limits], move |gauges| {
            let values = own.read().map_or(0, |index| index.local.keys.own().1);
            for (gauge, (bytes, values)) in gauges.iter().zip([(own.stored(), values), (shares, MAX_VALUES)])
            {
                gauge.with_label_values(&["values"]).set(values as f64);
                gauge.with_label_values(&["own"]).set(bytes.own as f64);
                gauge.with_label_values(&["imports"]).set(bytes.imports as f64);
            }
        })?;
        let (own, help) = (Arc::clone(state), "Number of clusters whose exports are invalid or do not fit");
        register_gauge(registry, "tiphys_catalog_refused_imports", help, move || {
            own.read().map_or(0, |index| index.imports.refused()) as f64
        })?;
        let own = Arc::clone(state);
        register_gauge(
            registry,
            "tiphys_catalog_anonymous",
            "1 if the API serves all who reach it, without a token",
            move || matches!(own.settings().access, Access::Anonymous).into(),
        )?;
        let (own, help) = (Arc::clone(state), "1 if this replica sees that any runs the checks");
        register_gauge(registry, "tiphys_catalog_has_leader", help, move || own.has_leader().into())?;
        let metrics = Self::register(registry)?;
        let [hits, misses] = ["hit", "miss"].map(|result| metrics.reads.with_label_values(&[result]));
        let help = "Share of hits among tiphys_agent_cache_reads_total since the start";
        register_gauge(registry, "tiphys_agent_cache_hit_ratio", help, move || {
            hits.get() as f64 / (hits.get() + misses.get()).max(1) as f64
        })?;
        Ok(metrics)
    }

    pub(crate) fn count_read(&self, is_hit: bool) {
        self.reads.with_label_values(&[if is_hit { "hit" } else { "miss" }]).inc();
    }
}

/// Descriptions of all metrics, for the manual.
///
/// # Errors
/// If a metric is defined wrongly.
pub fn descriptions() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    let budget = Arc::new(Budget::new(0));
    Metrics::new(
        &catalogue,
        &Arc::new(State::new(Index::new("", Arc::clone(&budget)), Settings::default())),
        &budget,
    )?;
    Ok(catalogue.into_descriptions())
}
