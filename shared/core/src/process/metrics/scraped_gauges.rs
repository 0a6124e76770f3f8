//! Gauges that are reset and set again on each scrape, so that series of removed things disappear.

use parking_lot::Mutex;
use prometheus::GaugeVec;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::{Error, Register};

/// A function that sets the gauges to their current values, after they were reset.
type SetGauges = dyn Fn(&[GaugeVec]) + Send + Sync;

pub struct ScrapedGauges {
    gauges: Vec<GaugeVec>,
    set: Box<SetGauges>,
    /// Serialises scrapes: a second one must not read gauges that the first one has just reset.
    scrape_lock: Mutex<()>,
}

impl ScrapedGauges {
    /// Registers `gauges`. On each scrape they are reset and passed to `set`, in the same order, to get their values.
    pub fn register(
        registry: &impl Register,
        gauges: impl Into<Vec<GaugeVec>>,
        set: impl Fn(&[GaugeVec]) + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let fresh = Self { gauges: gauges.into(), set: Box::new(set), scrape_lock: Mutex::default() };
        registry.add_collector(Box::new(fresh))
    }
}

impl Collector for ScrapedGauges {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges.iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let _scraping = self.scrape_lock.lock();
        for gauge in &self.gauges {
            gauge.reset();
        }
        (self.set)(&self.gauges);
        self.gauges.iter().flat_map(Collector::collect).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use prometheus::{Opts, Registry};

    use super::super::render;
    use super::*;

    #[test]
    fn absent_series_are_removed() {
        let registry = Registry::new();
        let gauge = GaugeVec::new(Opts::new("there", "x"), &["who"]).unwrap();
        let reads = AtomicU32::new(0);
        ScrapedGauges::register(&registry, [gauge], move |gauges| {
            let who = reads.fetch_add(1, Ordering::Relaxed).to_string();
            gauges[0].with_label_values(&[&who]).set(1.0);
        })
        .unwrap();
        assert!(render(&registry).unwrap().contains("there{who=\"0\"} 1"));
        let second = render(&registry).unwrap();
        assert!(second.contains("there{who=\"1\"} 1") && !second.contains("who=\"0\""), "{second}");
    }
}
