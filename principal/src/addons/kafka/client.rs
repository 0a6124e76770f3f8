//! All code that uses the client library for Kafka. It is compiled only with the Cargo feature `kafka`.

mod batch_size;
mod connection;
mod health;
mod publisher;
mod reader;

use std::time::Duration;

use futures::future::join_all;
use strum::IntoEnumIterator as _;
use tokio_util::sync::CancellationToken;

use self::health::Health;
use super::Kafka;
use super::encoding::Topic;

/// How long a stopping principal goes on publishing the records that are still queued.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

impl Kafka {
    /// Runs a publisher for each topic, and readers for votes and retries if there are voters. After `cancel`, the
    /// publishers get [`FLUSH_TIMEOUT`] for the remaining records.
    pub(super) async fn publish_and_read(&self, cancel: &CancellationToken) {
        let writing = Health::new(&self.metrics, "kafka");
        let reading = Health::new(&self.metrics, "kafka-votes");
        let publishers = join_all(Topic::iter().map(|topic| self.keep_publishing(topic, &writing)));

        let inputs: &[Topic] =
            if self.config.voters.is_empty() { &[] } else { &[Topic::Votes, Topic::Proposals] };
        let readers = join_all(inputs.iter().map(|topic| self.keep_reading(*topic, &reading)));

        let stopping = async {
            tokio::join!(cancel.run_until_cancelled(readers), cancel.cancelled());
            if tokio::time::timeout(FLUSH_TIMEOUT, self.feed.until_empty()).await.is_err() {
                tracing::warn!(records = self.feed.len(), "Failed to publish to Kafka before the shutdown");
            }
        };
        tokio::select! {
            _ = publishers => {}
            () = stopping => {}
        }
    }
}
