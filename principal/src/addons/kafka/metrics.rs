//! The metrics about Kafka.

use prometheus::IntGaugeVec;
use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};

metrics_table! {
    pub(crate) struct KafkaMetrics {
        /// Number of records by topic and outcome: published to Kafka or dropped; read from it and taken, repeated or ignored
        pub(super) kafka_records: IntCounterVec = "tiphys_principal_kafka_records_total" ["topic", "outcome"],
        /// Number of records that Kafka has not acknowledged yet; above 10,000 the oldest are dropped
        pub(super) kafka_waiting: IntGauge = "tiphys_principal_kafka_waiting_records",
        ..
        /// The gauge `tiphys_principal_broker_up`, which the principal registers because NATS has a series in it, too.
        broker_up: IntGaugeVec,
    }
}

impl KafkaMetrics {
    pub(crate) fn new(registry: &impl Register, broker_up: IntGaugeVec) -> Result<Self, Error> {
        Self::register(registry, broker_up)
    }

    pub(super) fn set_broker_up(&self, broker: &str, is_up: bool) {
        self.broker_up.with_label_values(&[broker]).set(is_up.into());
    }
}
