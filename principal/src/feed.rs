//! The events of the fleet that Kafka has not acknowledged yet. Any feature may add some.

pub(crate) mod record;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use strum::IntoEnumIterator as _;
use tiphys_core::process::clock;
use tokio::sync::watch;

use self::record::{Encoded, Record, Topic};
use crate::metrics::Metrics;

/// Records of all topics together, besides those that are being written.
const CAPACITY: usize = 10_000;

pub(crate) struct Feed {
    queues: watch::Sender<Queues>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Queues {
    by_topic: BTreeMap<Topic, VecDeque<Encoded>>,
    /// Taken, and not given back yet.
    taken: usize,
    /// Dropped since the feed was last half empty.
    dropped: u64,
}

impl Queues {
    fn queued(&self) -> usize {
        self.by_topic.values().map(VecDeque::len).sum()
    }

    fn has(&self, topic: Topic) -> bool {
        self.by_topic.get(&topic).is_some_and(|queue| !queue.is_empty())
    }

    /// From the longest queue, so that a topic which Kafka refuses pushes out no records of the others.
    fn drop_excess(&mut self) -> Option<Topic> {
        let is_over = self.queued() > CAPACITY;
        let (topic, queue) =
            self.by_topic.iter_mut().filter(|_| is_over).max_by_key(|(_, queue)| queue.len())?;
        queue.pop_front();
        self.dropped += 1;
        Some(*topic)
    }
}

impl Feed {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Self {
        // An alert on the increase would miss drops that happen before the first scrape of a counter.
        Topic::iter()
            .for_each(|topic| _ = metrics.kafka_records.with_label_values(&[topic.as_str(), "dropped"]));
        Self { queues: watch::Sender::default(), metrics }
    }

    /// Never waits.
    pub(crate) fn push(&self, record: &Record<'_>) {
        let (topic, record) = record.encode(clock::now());
        self.modify(|queues| queues.by_topic.entry(topic).or_default().push_back(record));
    }

    pub(crate) async fn until_filled(&self, topic: Topic) {
        // The sender is a field of `self`, so this cannot fail.
        _ = self.queues.subscribe().wait_for(|queues| queues.has(topic)).await;
    }

    /// Removes the oldest records. [`Self::finish`] must follow.
    pub(crate) fn take(&self, topic: Topic, most: usize) -> Vec<Encoded> {
        let mut taken = Vec::new();
        self.modify(|queues| {
            let queue = queues.by_topic.entry(topic).or_default();
            taken.extend(queue.drain(..most.min(queue.len())));
            queues.taken += taken.len();
        });
        taken
    }

    /// The first `done` of the taken records need no further try. The others return to the front.
    pub(crate) fn finish(&self, topic: Topic, taken: Vec<Encoded>, done: usize) {
        self.modify(|queues| {
            queues.taken -= taken.len();
            let queue = queues.by_topic.entry(topic).or_default();
            taken.into_iter().skip(done).rev().for_each(|record| queue.push_front(record));
            if queues.dropped > 0 && queues.queued() < CAPACITY / 2 {
                tracing::warn!(dropped = std::mem::take(&mut queues.dropped), "Kafka has caught up");
            }
        });
    }

    /// Records that Kafka has not acknowledged.
    pub(crate) fn len(&self) -> usize {
        let queues = self.queues.borrow();
        queues.queued() + queues.taken
    }

    pub(crate) fn has(&self, topic: Topic) -> bool {
        self.queues.borrow().has(topic)
    }

    pub(crate) async fn until_empty(&self) {
        _ = self.queues.subscribe().wait_for(|queues| queues.queued() + queues.taken == 0).await;
    }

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
    use tiphys_core::model::profile::Profile;

    use super::record::Presence;
    use super::*;

    #[test]
    fn full_feed_drops_oldest_of_longest_topic() {
        let feed = Feed::new(Arc::new(Metrics::new(&prometheus::Registry::new()).unwrap()));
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
            let value = record.into_kafka("topic").value.unwrap();
            serde_json::from_slice::<serde_json::Value>(&value).unwrap()["Count"].take()
        };
        assert_eq!(Vec::from_iter(feed.take(Topic::Messages, 3).into_iter().map(count)), [2, 3, 4]);
        assert_eq!(feed.metrics.kafka_records.with_label_values(&["messages", "dropped"]).get(), 1);
    }
}
