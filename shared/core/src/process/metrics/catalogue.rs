//! Descriptions of metrics, for the reference in the documentation.

use parking_lot::Mutex;
use prometheus::core::Collector;

use super::{Error, Register};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub name: String,
    /// The type of the metric: `counter`, `gauge` or `histogram`.
    pub metric_type: String,
    pub labels: Vec<String>,
    pub help: String,
}

/// A stand-in for a registry that only collects the descriptions of the metrics that are registered with it.
#[derive(Debug, Default)]
pub struct Catalogue {
    descriptions: Mutex<Vec<Description>>,
}

impl Catalogue {
    /// Returns the descriptions of all registered metrics, sorted by name.
    pub fn into_descriptions(self) -> Vec<Description> {
        let mut descriptions = self.descriptions.into_inner();
        descriptions.sort_by(|a, b| a.name.cmp(&b.name));
        descriptions
    }
}

impl Register for Catalogue {
    fn add_collector(&self, collector: Box<dyn Collector>) -> Result<(), Error> {
        // A collector returns its descriptions and its metric families in the same order.
        let metrics = collector.desc().into_iter().zip(collector.collect());
        let described = metrics.map(|(desc, family)| Description {
            name: desc.fq_name.clone(),
            metric_type: format!("{:?}", family.get_field_type()).to_lowercase(),
            labels: desc.variable_labels.clone(),
            help: desc.help.clone(),
        });
        self.descriptions.lock().extend(described);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{IntCounter, IntGaugeVec, Opts};

    use super::super::register;
    use super::*;

    #[test]
    fn registered_metrics_are_described_in_order() {
        let catalogue = Catalogue::default();
        register(&catalogue, IntGaugeVec::new(Opts::new("b", "how many"), &["of"]).unwrap()).unwrap();
        register(&catalogue, IntCounter::new("a", "so far").unwrap()).unwrap();
        let described = catalogue.into_descriptions();
        let names: Vec<_> = described.iter().map(|it| (it.name.as_str(), it.metric_type.as_str())).collect();
        assert_eq!(names, [("a", "counter"), ("b", "gauge")]);
        assert_eq!(
            (described[1].labels.as_slice(), described[1].help.as_str()),
            (&["of".to_owned()][..], "how many")
        );
    }
}
