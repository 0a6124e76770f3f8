//! Shows in the log and in a metric whether the topics can be used.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::process::backoff::Schedule;
use tokio::time::Instant;

use crate::addons::kafka::encoding::Topic;
use crate::addons::kafka::metrics::KafkaMetrics;

/// The delays before a publisher or a reader connects again after a failure.
pub(super) const BACKOFF: Schedule = Schedule::between(Duration::from_millis(250), Duration::from_secs(4));
/// A failure that lasts is logged again after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// Tracks which topics are failing, either for publishing or for reading. The metric is 1 while none of them is.
pub(super) struct Health<'a> {
    metrics: &'a KafkaMetrics,
    broker: &'static str,
    /// The remedy that was last logged for each failing topic, and when.
    failing: Mutex<BTreeMap<Topic, (&'static str, Instant)>>,
}

impl<'a> Health<'a> {
    /// `broker` is the value of the metric's label. The series appears only after the first success or failure.
    pub(super) fn new(metrics: &'a KafkaMetrics, broker: &'static str) -> Self {
        Self { metrics, broker, failing: Mutex::default() }
    }

    /// Records that the topic works. Returns true if it was failing until now.
    pub(super) fn succeeded(&self, topic: Topic) -> bool {
        let mut failing = self.failing.lock();
        let has_failed = failing.remove(&topic).is_some();
        self.metrics.set_broker_up(self.broker, failing.is_empty());
        has_failed
    }

    /// Records that the topic fails. Returns true if the caller should log that: the failure is new, has another remedy
    /// than the last one, or was last logged more than [`REPEAT_AFTER`] ago.
    pub(super) fn failed(&self, topic: Topic, remedy: &'static str) -> bool {
        let mut failing = self.failing.lock();
        self.metrics.set_broker_up(self.broker, false);
        let is_known =
            failing.get(&topic).is_some_and(|(known, at)| *known == remedy && at.elapsed() < REPEAT_AFTER);
        if !is_known {
            failing.insert(topic, (remedy, Instant::now()));
        }
        !is_known
    }
}
