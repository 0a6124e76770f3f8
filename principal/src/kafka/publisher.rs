//! Writes the feed of one topic to Kafka: in order, and again after a failure until it is acknowledged.

use std::convert::Infallible;
use std::time::Duration;

use krafka::producer::{Acks, Producer};
use tiphys_core::process::backoff::Backoff;

use super::Kafka;
use super::access::{Error, REQUEST_TIMEOUT};
use super::health::{BACKOFF, Health};
use crate::feed::record::Topic;

/// Records that the client library has at once.
const BATCH: usize = 5000;
/// Of one request for one partition, in bytes. Well below the default limit of brokers.
const REQUEST_BATCH: usize = 256 << 10;
/// The library's own retries, which repeat no record, last this long. Then the failure is logged.
const DELIVERY_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_add(Duration::from_secs(2));

impl Kafka {
    pub(super) async fn keep_publishing(&self, topic: Topic, health: &Health<'_>) -> Infallible {
        // One topic connects at once, so that a wrong option shows at the start.
        if topic != Topic::Topology {
            self.feed.until_filled(topic).await;
        }
        let (name, mut backoff) = (self.config.name_of(topic), Backoff::random(BACKOFF));
        loop {
            let Err(error) = Box::pin(self.publish(topic, &name, health)).await;
            let remedy = error.remedy();
            if health.failed(topic, remedy) {
                let waiting = self.feed.len();
                tracing::warn!(topic = name, %error, remedy, waiting, "Failed to publish to Kafka; retrying");
            }
            tokio::time::sleep(backoff.next_delay(Duration::ZERO)).await;
        }
    }

    async fn publish(&self, topic: Topic, name: &str, health: &Health<'_>) -> Result<Infallible, Error> {
        let builder = self
            .config
            .access
            .connect()
            .await?
            .producer()
            .acks(Acks::All)
            .batch_size(REQUEST_BATCH)
            .metrics_push(false);
        let producer = builder.max_block(REQUEST_TIMEOUT).delivery_timeout(DELIVERY_TIMEOUT).build().await?;
        producer.partitions_for(name).await?;
        // With waiting records, only a write shows that Kafka takes them.
        if !self.feed.has(topic) {
            health.succeeded(topic);
        }
        loop {
            self.write_batch(&producer, topic, name).await?;
            if health.succeeded(topic) {
                tracing::info!(topic = name, "publishing to Kafka again");
            }
        }
    }

    async fn write_batch(&self, producer: &Producer, topic: Topic, name: &str) -> Result<(), Error> {
        self.feed.until_filled(topic).await;
        let (records, mut done) = (self.feed.take(topic, BATCH), 0);
        let mut deliveries = Vec::with_capacity(records.len());
        let mut refusal = None;
        for record in records.iter().cloned() {
            match producer.enqueue(record.into_kafka(name)).await {
                Ok(delivery) => deliveries.push(delivery),
                Err(error) => {
                    refusal = Some(error.into());
                    break;
                }
            }
        }
        let mut failure = None;
        // All are awaited, so that none is still under way when it is sent again.
        for delivery in deliveries {
            let outcome = match delivery.await.map_err(Error::from) {
                _ if failure.is_some() => continue,
                Ok(_) => "published",
                Err(error) if error.is_about_record() => {
                    tracing::error!(topic = name, %error, "Failed to publish: Kafka refuses a record, which is dropped");
                    "dropped"
                }
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            self.metrics.kafka_records.with_label_values(&[topic.as_str(), outcome]).inc();
            done += 1;
        }
        self.feed.finish(topic, records, done);
        failure.or(refusal).map_or(Ok(()), Err)
    }
}
