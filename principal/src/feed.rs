//! The events of the fleet that Kafka has not acknowledged yet. Any feature may add some.

pub(crate) mod record;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use strum::IntoEnumIterator as _;
use tiphys_core::process::clock;
use tokio::sync::watch;

use self::record::{Encoded, Record, Topic};
use crate::metrics::Metrics;

/// Records of all topics together.
const CAPACITY: usize = 10_000;

pub(crate) struct Feed {
    queues: watch::Sender<Queues>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Queues {
    by_topic: BTreeMap<Topic, Queue>,
    /// Dropped since the feed was last half empty.
    dropped: u64,
}

#[derive(Default)]
struct Queue {
    records: VecDeque<Encoded>,
    /// Number of records that have left it. The position of the first one, which tells drops during a write.
    start: u64,
}

impl Queues {
    fn len(&self) -> usize {
        self.by_topic.values().map(|queue| queue.records.len()).sum()
    }

    /// From the longest queue, so that a topic which Kafka refuses pushes out no records of the others.
    fn drop_oldest(&mut self) -> Option<Topic> {
        let (topic, queue) = self.by_topic.iter_mut().max_by_key(|(_, queue)| queue.records.len())?;
        queue.records.pop_front()?;
        queue.start += 1;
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
        self.modify(|queues| {
            if queues.len() >= CAPACITY
                && let Some(topic) = queues.drop_oldest()
            {
                self.metrics.kafka_records.with_label_values(&[topic.as_str(), "dropped"]).inc();
                if queues.dropped == 1 {
                    tracing::error!(
                        topic = topic.as_str(),
                        "Failed to publish: {CAPACITY} records wait for Kafka, and the oldest are dropped"
                    );
                }
            }
            queues.by_topic.entry(topic).or_default().records.push_back(record);
        });
    }

    /// Waits for records, and returns the oldest ones with the position of the first. They stay until [`Self::remove`].
    pub(crate) async fn oldest(&self, topic: Topic, most: usize) -> (u64, Vec<Encoded>) {
        let mut changes = self.queues.subscribe();
        loop {
            if let Some(queue) =
                changes.borrow_and_update().by_topic.get(&topic).filter(|it| !it.records.is_empty())
            {
                return (queue.start, queue.records.iter().take(most).cloned().collect());
            }
            // The sender is a field of `self`.
            _ = changes.changed().await;
        }
    }

    /// Removes the records before the position `end`.
    pub(crate) fn remove(&self, topic: Topic, end: u64) {
        self.modify(|queues| {
            let queue = queues.by_topic.entry(topic).or_default();
            while queue.start < end && queue.records.pop_front().is_some() {
                queue.start += 1;
            }
            if queues.dropped > 0 && queues.len() < CAPACITY / 2 {
                tracing::warn!(dropped = std::mem::take(&mut queues.dropped), "Kafka has caught up");
            }
        });
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.borrow().len()
    }

    pub(crate) fn is_empty(&self, topic: Topic) -> bool {
        self.queues.borrow().by_topic.get(&topic).is_none_or(|queue| queue.records.is_empty())
    }

    pub(crate) async fn emptied(&self) {
        _ = self.queues.subscribe().wait_for(|queues| queues.len() == 0).await;
    }

    fn modify(&self, change: impl FnOnce(&mut Queues)) {
        self.queues.send_modify(|queues| {
            change(queues);
            self.metrics.kafka_waiting.set(i64::try_from(queues.len()).unwrap_or(i64::MAX));
        });
    }
}

#[cfg(test)]
mod tests {
    use tiphys_core::model::profile::Profile;

    use super::record::Presence;
    use super::*;

    #[tokio::test]
    async fn full_feed_drops_oldest_of_longest_topic() {
        let feed = Feed::new(Arc::new(Metrics::new(&prometheus::Registry::new()).unwrap()));
        let agent = &"a".parse().unwrap();
        let uses = |count| Record::Uses { from: agent, to: agent, count };
        feed.push(&Record::agent(agent, Presence::AgentJoined, &Profile::default()));
        feed.push(&uses(0));
        let (start, sent) = feed.oldest(Topic::Messages, 10).await;
        (1..CAPACITY as u64 + 4).for_each(|count| feed.push(&uses(count)));
        // The acknowledged record was dropped meanwhile: no other goes in its place.
        feed.remove(Topic::Messages, start + sent.len() as u64);
        assert_eq!(feed.len(), CAPACITY);
        assert_eq!(feed.oldest(Topic::Messages, 1).await.0, 5);
        assert_eq!(feed.oldest(Topic::Topology, 10).await.1.len(), 1);
        assert_eq!(feed.metrics.kafka_records.with_label_values(&["messages", "dropped"]).get(), 5);
    }
}
