//! The bounded queue of the records that are to be published to Kafka. Other features see it only as a [`Feed`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use strum::IntoEnumIterator as _;
use tiphys_core::process::clock;
use tokio::sync::watch;

use super::encoding::{Encoded, Topic};
use super::metrics::KafkaMetrics;
use crate::feed::{Feed, Record};

/// The number of records that may be queued in all topics together, not counting those that are being written. Beyond
/// that, the oldest are dropped.
const CAPACITY: usize = 10_000;

pub(crate) struct FeedQueue {
    queues: watch::Sender<Queues>,
    metrics: Arc<KafkaMetrics>,
}

#[derive(Default)]
struct Queues {
    by_topic: BTreeMap<Topic, VecDeque<Encoded>>,
    /// The number of records that publishers have taken and not finished yet.
    taken: usize,
    /// The number of records that were dropped since the feed was last less than half full.
    dropped: u64,
}

impl Queues {
    fn queued(&self) -> usize {
        self.by_topic.values().map(VecDeque::len).sum()
    }

    fn has(&self, topic: Topic) -> bool {
        self.by_topic.get(&topic).is_some_and(|queue| !queue.is_empty())
    }

    /// Drops one record if the feed is over its capacity, and returns that record's topic. It is the oldest of the
    /// longest queue, so that a topic which Kafka refuses pushes out no records of the other topics.
    fn drop_excess(&mut self) -> Option<Topic> {
        if self.queued() <= CAPACITY {
            return None;
        }
        let (topic, queue) = self.by_topic.iter_mut().max_by_key(|(_, queue)| queue.len())?;
        queue.pop_front();
        self.dropped += 1;
        Some(*topic)
    }
}

impl Feed for FeedQueue {
    fn push(&self, record: &Record<'_>) {
        let (topic, record) = record.encode(clock::now());
        self.modify(|queues| queues.by_topic.entry(topic).or_default().push_back(record));
    }
}

impl FeedQueue {
    pub(crate) fn new(metrics: Arc<KafkaMetrics>) -> Self {
        // The counters of drops start at zero. An alert on their increase would otherwise miss the drops that happen
        // before the first scrape.
        for topic in Topic::iter() {
            metrics.kafka_records.with_label_values(&[topic.as_str(), "dropped"]);
        }
        Self { queues: watch::Sender::default(), metrics }
    }

    /// Waits until a record of this topic is queued.
    pub(super) async fn until_filled(&self, topic: Topic) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.queues.subscribe().wait_for(|queues| queues.has(topic)).await;
    }

    /// Takes up to `most` of a topic's oldest records for publishing. The caller must pass them to [`Self::finish`]
    /// afterwards.
    pub(super) fn take(&self, topic: Topic, most: usize) -> Vec<Encoded> {
        let mut taken = Vec::new();
        self.modify(|queues| {
            let queue = queues.by_topic.entry(topic).or_default();
            taken.extend(queue.drain(..most.min(queue.len())));
            queues.taken += taken.len();
        });
        taken
    }

    /// Ends an attempt to publish records from [`Self::take`]. The first `done` of them need no further try; the others
    /// return to the front of the queue, in their order.
    pub(super) fn finish(&self, topic: Topic, taken: Vec<Encoded>, done: usize) {
        self.modify(|queues| {
            queues.taken -= taken.len();
            let queue = queues.by_topic.entry(topic).or_default();
            for record in taken.into_iter().skip(done).rev() {
                queue.push_front(record);
            }
            if queues.dropped > 0 && queues.queued() < CAPACITY / 2 {
                tracing::warn!(dropped = std::mem::take(&mut queues.dropped), "Kafka has caught up");
            }
        });
    }

    /// Returns the number of records that Kafka has not acknowledged, both queued and being written.
    pub(super) fn len(&self) -> usize {
        let queues = self.queues.borrow();
        queues.queued() + queues.taken
    }

    pub(super) fn has(&self, topic: Topic) -> bool {
        self.queues.borrow().has(topic)
    }

    pub(super) async fn until_empty(&self) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.queues.subscribe().wait_for(|queues| queues.queued() + queues.taken == 0).await;
    }

    /// Changes the queues, drops records until they fit the capacity again, and updates the metrics.
    fn modify(&self, change: impl FnOnce(&mut Queues)) {
        self.queues.send_modify(|queues| {
            change(queues);
            while let Some(topic) = queues.drop_excess().map(Topic::as_str) {
                self.metrics.kafka_records.with_label_values(&[topic, "dropped"]).inc();
                if queues.dropped == 1 {
                    tracing::error!(
                        topic,
                        "Failed to publish: {CAPACITY} records wait for Kafka, and the oldest are dropped"
                    );
                }
            }
            self.metrics.kafka_waiting.set(i64::try_from(queues.queued() + queues.taken).unwrap_or(i64::MAX));
        });
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::profile::Profile;

    use super::*;
    use crate::feed::Presence;
    use crate::metrics::Metrics;

    #[test]
    fn full_feed_drops_oldest_of_longest_topic() {
        let registry = prometheus::Registry::new();
        let broker_up = Metrics::new(&registry).unwrap().broker_up;
        let feed = FeedQueue::new(Arc::new(KafkaMetrics::new(&registry, broker_up).unwrap()));
        let agent = &"a".parse().unwrap();
        let push = |count| feed.push(&Record::Uses { from: agent, to: agent, count });
        feed.push(&Record::agent(agent, Presence::AgentJoined, &Profile::default()));
        (0..5).for_each(push);
        let taken = feed.take(Topic::Messages, 4);
        (5..CAPACITY as u64 + 1).for_each(push);
        // Of the three that return, two have room.
        feed.finish(Topic::Messages, taken, 1);
        assert_eq!((feed.len(), feed.has(Topic::Topology)), (CAPACITY, true));
        let count = |record: Encoded| {
            serde_json::from_slice::<serde_json::Value>(&record.value).unwrap()["Count"].take()
        };
        assert_eq!(Vec::from_iter(feed.take(Topic::Messages, 3).into_iter().map(count)), [2, 3, 4]);
        assert_eq!(feed.metrics.kafka_records.with_label_values(&["messages", "dropped"]).get(), 1);
    }
}
