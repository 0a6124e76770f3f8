//! The metrics of the synchronisation.

use std::time::Duration;

use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, LAG_BUCKETS, Register};
use tiphys_model::Kind;

use crate::metrics::KIND;

metrics_table! {
    pub(crate) struct Metrics {
        /// Number of changes and deletions that others made here and that were undone
        pub(super) reverted: IntCounterVec = "tiphys_agent_reverted_total" [KIND],
        /// Number of events dropped because the principal refused them; unacknowledged events are never dropped
        discarded: IntCounterVec = "argocd_agent_event_writer_events_discarded_total" ["event_type", KIND],
        /// Seconds from a change in this cluster to the principal's acknowledgement that it is applied
        lag: Histogram = "tiphys_agent_lag_seconds" in LAG_BUCKETS,
        /// Seconds that the first list of the resources of a kind took
        list_duration: GaugeVec = "argocd_agent_informer_list_duration" [KIND],
        /// Number of resources that are watched, by kind
        listed: IntGaugeVec = "argocd_agent_informer_list_num_resources" [KIND],
        /// Number of comparisons of resources that were started with the principal
        pub(super) resync_rounds: IntCounter = "tiphys_agent_resync_rounds_total",
        /// Number of resources that differed at the principal in a comparison and were sent again
        pub(super) resync_repaired: IntCounter = "tiphys_agent_resync_repaired_total",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }

    /// Records that the principal has acknowledged a change, `lag` after it happened. If the principal has refused it, `refused` has
    /// the event's type and the resource's kind.
    pub(super) fn record_acknowledged(&self, lag: Duration, refused: Option<(&str, Kind)>) {
        self.lag.observe(lag.as_secs_f64());
        if let Some((event, kind)) = refused {
            self.discarded.with_label_values(&[event, kind.target().label()]).inc();
        }
    }

    pub(super) fn record_list_duration(&self, kind: Kind, took: Duration) {
        self.list_duration.with_label_values(&[kind.target().label()]).set(took.as_secs_f64());
    }

    pub(super) fn set_listed(&self, kind: Kind, number: usize) {
        self.listed
            .with_label_values(&[kind.target().as_str()])
            .set(i64::try_from(number).unwrap_or(i64::MAX));
    }
}
