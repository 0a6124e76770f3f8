//! Metrics in Prometheus' text format.

pub mod build_info;
mod catalogue;
mod certificate_expiry;
mod runtime;
mod scraped_gauges;
mod series;
mod table;

use prometheus::core::Collector;
#[cfg(target_os = "linux")]
use prometheus::process_collector::ProcessCollector;
use prometheus::{PullingGauge, Registry, TextEncoder};

pub use self::catalogue::{Catalogue, Description};
pub use self::certificate_expiry::{CertificateInUse, register_certificate_expiry};
pub use self::runtime::register_runtime_metrics;
pub use self::scraped_gauges::ScrapedGauges;
pub use self::series::remove_series;

/// The HTTP content type of the text that [`render`] returns.
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Histogram buckets, in seconds, for the time until the peer has applied a change: milliseconds on an open stream,
/// minutes if the agent was disconnected.
pub const LAG_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0, 600.0];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot make a metric: {0}")]
    Make(#[from] prometheus::Error),
    #[error("cannot register metric {name}: {source}")]
    Register { name: String, source: prometheus::Error },
    #[error("cannot render metrics: {0}")]
    Render(#[source] prometheus::Error),
}

/// A destination for metrics: a registry serves their values, a [`Catalogue`] only collects their descriptions.
pub trait Register {
    fn add_collector(&self, collector: Box<dyn Collector>) -> Result<(), Error>;
}

impl Register for Registry {
    fn add_collector(&self, collector: Box<dyn Collector>) -> Result<(), Error> {
        let name = collector.desc().first().map(|desc| desc.fq_name.clone()).unwrap_or_default();
        self.register(collector).map_err(|source| Error::Register { name, source })
    }
}

/// Creates a registry that already has the metrics of the operating system process, such as `process_resident_memory_bytes`.
pub fn registry() -> Result<Registry, Error> {
    let registry = Registry::new();
    #[cfg(target_os = "linux")]
    registry.add_collector(Box::new(ProcessCollector::for_self()))?;
    Ok(registry)
}

/// Describes the metrics that every process has, for the reference in the documentation.
pub fn process_metrics() -> Result<Vec<Description>, Error> {
    let catalogue = Catalogue::default();
    register_runtime_metrics(&catalogue, None)?;
    #[cfg(target_os = "linux")]
    catalogue.add_collector(Box::new(ProcessCollector::for_self()))?;
    Ok(catalogue.into_descriptions())
}

pub fn register<C: Collector + Clone + 'static>(registry: &impl Register, collector: C) -> Result<C, Error> {
    registry.add_collector(Box::new(collector.clone()))?;
    Ok(collector)
}

/// Registers a gauge without labels whose value is read on each scrape.
pub fn register_gauge(
    registry: &impl Register,
    name: &str,
    help: &str,
    value: impl Fn() -> f64 + Send + Sync + 'static,
) -> Result<(), Error> {
    registry.add_collector(Box::new(PullingGauge::new(name, help, Box::new(value))?))
}

pub fn render(registry: &Registry) -> Result<String, Error> {
    TextEncoder::new().encode_to_string(&registry.gather()).map_err(Error::Render)
}

#[cfg(test)]
mod tests {
    use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts};

    use super::*;

    #[test]
    fn metric_names_are_not_changed() {
        let registry = registry().unwrap();
        let events = IntCounter::new("principal_events_received", "events").unwrap();
        register(&registry, events).unwrap().inc_by(3);
        let errors = IntCounterVec::new(Opts::new("principal_errors", "errors"), &["kind"]).unwrap();
        register(&registry, errors).unwrap().with_label_values(&["x"]).inc();
        let text = render(&registry).unwrap();
        assert!(text.contains("\nprincipal_events_received 3\n"), "{text}");
        assert!(text.contains("principal_errors{kind=\"x\"} 1\n"), "{text}");
        assert_eq!(text.contains("process_resident_memory_bytes"), cfg!(target_os = "linux"), "{text}");
    }

    #[test]
    fn duplicate_metric_is_refused_by_name() {
        let registry = Registry::new();
        let gauge = || IntGauge::new("twice", "x").unwrap();
        register(&registry, gauge()).unwrap();
        let error = register(&registry, gauge()).unwrap_err().to_string();
        assert!(error.contains("twice"), "{error}");
    }
}
