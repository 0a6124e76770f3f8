//! A metric whose series are written for one scrape. A `GaugeVec` would hash each of them, and keep a second copy.

use std::collections::HashMap;

use prometheus::core::Desc;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

/// Longer values of labels are cut, because users and autonomous clusters choose them. The name of any object fits.
const MAX_LABEL_BYTES: usize = 512;

/// Returns a text as it appears in a label.
pub(super) fn label_value(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_LABEL_BYTES)]
}

#[derive(Clone)]
pub(super) struct Family {
    pub(super) description: Desc,
    kind: MetricType,
    series: Vec<Metric>,
}

impl Family {
    pub(super) fn gauge(name: &str, help: &str, labels: &[&str]) -> prometheus::Result<Self> {
        let labels = labels.iter().copied().map(str::to_owned).collect();
        let description = Desc::new(name.to_owned(), help.to_owned(), labels, HashMap::new())?;
        Ok(Self { description, kind: MetricType::GAUGE, series: Vec::new() })
    }

    pub(super) fn counter(name: &str, help: &str, labels: &[&str]) -> prometheus::Result<Self> {
        Ok(Self { kind: MetricType::COUNTER, ..Self::gauge(name, help, labels)? })
    }

    /// Adds a series. `labels` has a value for each label of the description, and differs from those of all other series.
    pub(super) fn add(&mut self, labels: &[&str], value: f64) {
        debug_assert_eq!(labels.len(), self.description.variable_labels.len());
        let pair = |(name, value): (&String, &&str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.clone());
            pair.set_value(label_value(value).to_owned());
            pair
        };
        let mut pairs: Vec<LabelPair> =
            self.description.variable_labels.iter().zip(labels).map(pair).collect();
        pairs.sort();
        let mut series = Metric::from_label(pairs);
        if self.kind == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            series.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            series.set_gauge(gauge);
        }
        self.series.push(series);
    }

    pub(super) fn finish(self) -> MetricFamily {
        let mut family = MetricFamily::default();
        family.set_name(self.description.fq_name);
        family.set_help(self.description.help);
        family.set_field_type(self.kind);
        family.set_metric(self.series);
        family
    }
}
