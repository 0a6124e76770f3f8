//! Reads one topic for votes or retries.
//!
//! Without a consumer group or a stored offset, each principal reads everything that can still count, and the rollout's record
//! refuses repetitions.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use jiff::Timestamp;
use krafka::consumer::{AutoOffsetReset, Consumer, ConsumerRecord, IsolationLevel};
use krafka::error::KrafkaError;
use tiphys_core::process::backoff::Backoff;
use tiphys_core::process::clock;
use tiphys_core::process::rate_limiter::RateLimiter;
use tiphys_core::process::retry::retry;
use tokio::time::{Instant, sleep};

use super::Kafka;
use super::access::Error;
use super::health::{BACKOFF, Health};
use super::requests::{Ignored, Request, relevant_since};
use crate::feed::record::{SOURCE, Topic};

const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often new partitions are looked for. That also shows a lost broker and a missing ACL, which polls keep quiet about.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A topic that is created on demand is unknown at first.
const CREATION_TIMEOUT: Duration = Duration::from_secs(3);
/// A batch that is larger after decompression is skipped, in bytes.
const MAX_BATCH: usize = 8 << 20;
/// A record can be faster than this principal's watch of the proposal or rejection that it answers.
const WATCH_LAG: Duration = Duration::from_secs(3);
/// After a failed write, or while the rollout has a mistake.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Requests that wait for either. Those that match no rollout are given up first.
const MAX_PENDING: usize = 1024;
/// Stands for the end of a partition in a search by time.
const LATEST: i64 = -1;
/// Who has voted, in the rollout's record.
const USER: &str = "Kafka";

/// Offsets by partition.
type Offsets = BTreeMap<i32, i64>;

struct Reader<'a> {
    kafka: &'a Kafka,
    topic: Topic,
    name: String,
    /// The ends of the partitions when the connection began. Records before them may have been read already.
    replayed: Offsets,
    pending: VecDeque<Pending>,
    warnings: RateLimiter<()>,
}

struct Pending {
    request: Request,
    place: Place,
    is_replayed: bool,
    /// It is given up if it matches no rollout by then.
    until: Instant,
    /// When to write it. `None` while it matches no rollout.
    due: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Place {
    partition: i32,
    offset: i64,
}

impl Kafka {
    pub(super) async fn keep_reading(&self, topic: Topic, health: &Health<'_>) -> Infallible {
        let name = self.config.name_of(topic);
        let (replayed, pending, warnings) = Default::default();
        let mut reader = Reader { kafka: self, topic, name, replayed, pending, warnings };
        let mut backoff = Backoff::random(BACKOFF);
        loop {
            let Err(error) = Box::pin(reader.read(health)).await;
            let remedy = error.remedy();
            if health.failed(topic, remedy) {
                tracing::warn!(topic = reader.name, %error, remedy, "cannot read from Kafka; retrying");
            }
            sleep(backoff.next_delay(Duration::ZERO)).await;
        }
    }
}

impl Reader<'_> {
    async fn read(&mut self, health: &Health<'_>) -> Result<Infallible, Error> {
        let builder = self.kafka.config.access.connect().await?.consumer_without_group();
        let consumer = builder
            .enable_auto_commit(false)
            .auto_offset_reset(AutoOffsetReset::Earliest)
            .isolation_level(IsolationLevel::ReadCommitted)
            .max_decompressed_size(MAX_BATCH)
            .metrics_push(false)
            .build()
            .await?;
        let mut ends = self.seek_start(&consumer).await?;
        self.replayed = ends.clone();
        loop {
            let (before, check) = (self.positions(&consumer, &ends).await, Instant::now() + CHECK_INTERVAL);
            while Instant::now() < check {
                match consumer.poll(POLL_TIMEOUT).await {
                    Ok(records) => self.take(records).await,
                    Err(error) => self.skip_unreadable(&consumer, &ends, error).await?,
                }
                self.retry_pending().await;
            }
            let (next, after) =
                (self.offsets(&consumer, LATEST).await?, self.positions(&consumer, &ends).await);
            if before
                .iter()
                .any(|(partition, at)| after.get(partition) == Some(at) && ends.get(partition) > Some(at))
            {
                return Err(Error::Stalled);
            }
            if health.succeeded(self.topic) {
                tracing::info!(topic = self.name, "reading from Kafka again");
            }
            if !next.keys().eq(ends.keys()) {
                consumer.assign(&self.name, next.keys().copied().collect()).await?;
            }
            ends = next;
        }
    }

    /// Returns the ends of the partitions.
    async fn seek_start(&self, consumer: &Consumer) -> Result<Offsets, Error> {
        // The ends first: a search by time finds nothing in a partition without a newer record, and one may come in between.
        let is_unknown = |error: &KrafkaError| matches!(error, KrafkaError::UnknownTopic { .. });
        let ends = retry(CREATION_TIMEOUT, is_unknown, || self.offsets(consumer, LATEST)).await?;
        let since = relevant_since(self.topic, &self.kafka.rollouts.states().await, clock::now());
        let starts = self.offsets(consumer, since.as_millisecond().max(0)).await?;
        consumer.assign(&self.name, ends.keys().copied().collect()).await?;
        for (partition, end) in &ends {
            let start = starts.get(partition).filter(|start| **start >= 0).unwrap_or(end);
            consumer.seek(&self.name, *partition, *start).await?;
        }
        Ok(ends)
    }

    async fn offsets(&self, consumer: &Consumer, time: i64) -> Result<Offsets, KrafkaError> {
        let found = consumer.offsets_for_times_for_topic(&self.name, time).await?;
        found.into_iter().map(|(partition, offset)| Ok((partition, offset?))).collect()
    }

    async fn positions(&self, consumer: &Consumer, partitions: &Offsets) -> Offsets {
        let mut positions = Offsets::new();
        for partition in partitions.keys().copied() {
            positions
                .extend(consumer.position(&self.name, partition).await.map(|offset| (partition, offset)));
        }
        positions
    }

    /// Moves past a record whose batch cannot be decoded. Other errors are returned.
    async fn skip_unreadable(
        &self,
        consumer: &Consumer,
        partitions: &Offsets,
        error: KrafkaError,
    ) -> Result<(), Error> {
        // The library names the partition only in its text.
        let text = error.to_string();
        let is_named = |(partition, _): &(i32, i64)| {
            text.contains(&format!("batch at {}-{partition} offset", self.name))
        };
        let (partition, offset) =
            self.positions(consumer, partitions).await.into_iter().find(is_named).ok_or(error)?;
        let why = format!("its batch is damaged, or larger than {MAX_BATCH} bytes");
        self.ignore(Place { partition, offset }, why, false);
        Ok(consumer.seek(&self.name, partition, offset + 1).await?)
    }

    async fn take(&mut self, records: Vec<ConsumerRecord>) {
        for record in records {
            let is_source = |(key, value): &(String, Option<bytes::Bytes>)| {
                key == SOURCE.0 && value.as_deref() == Some(SOURCE.1.as_bytes())
            };
            if record.headers.iter().any(is_source) {
                continue;
            }
            let place = Place { partition: record.partition, offset: record.offset };
            let is_replayed = self.replayed.get(&place.partition).is_some_and(|end| place.offset < *end);
            let value = record.value.unwrap_or_default();
            let request = match self.topic {
                Topic::Votes => Request::vote(&value, &self.kafka.config.voters),
                _ => {
                    let sent = Timestamp::from_millisecond(record.timestamp).unwrap_or(Timestamp::UNIX_EPOCH);
                    Request::retry(&value, is_replayed.then_some(sent))
                }
            };
            match request {
                Ok(request) => {
                    let until = Instant::now() + WATCH_LAG;
                    self.settle(Pending { request, place, is_replayed, until, due: None }).await;
                }
                Err(why) => self.ignore(place, why, false),
            }
        }
    }

    async fn retry_pending(&mut self) {
        for pending in std::mem::take(&mut self.pending) {
            self.settle(pending).await;
        }
    }

    /// Carries a request out, gives it up, or keeps it for later.
    async fn settle(&mut self, mut pending: Pending) {
        let (Kafka { rollouts, agents, .. }, now) = (self.kafka, Instant::now());
        let states = rollouts.states().await;
        match pending.request.command(&states) {
            Ok(None) => return self.count("repeated"),
            Err(why) if why == Ignored::Outdated || now >= pending.until => {
                return self.ignore(pending.place, why, pending.is_replayed);
            }
            Err(_) => pending.due = None,
            Ok(Some((rollout, command))) => {
                // The other principals write only if the first has not.
                let first_try = if agents.has_lowest_address() { now } else { now + WATCH_LAG };
                if *pending.due.get_or_insert(first_try) <= now {
                    match rollouts.steer(rollout, &command, USER).await {
                        Ok(true) => return self.count("taken"),
                        Ok(false) => return self.count("ignored"),
                        Err(error) => {
                            tracing::warn!(rollout, error, "cannot write a request from Kafka; retrying")
                        }
                    }
                    pending.due = Some(Instant::now() + RETRY_DELAY);
                }
            }
        }
        if self.pending.len() >= MAX_PENDING {
            let unmatched = self.pending.iter().position(|it| it.due.is_none()).unwrap_or_default();
            if let Some(Pending { place, is_replayed, .. }) = self.pending.remove(unmatched) {
                self.ignore(place, "too many requests wait", is_replayed);
            }
        }
        self.pending.push_back(pending);
    }

    /// `is_expected`: the record may have counted when it was first read.
    fn ignore(&self, Place { partition, offset }: Place, why: impl Display, is_expected: bool) {
        self.count("ignored");
        if is_expected || self.warnings.is_limited(&(), Instant::now()) {
            tracing::debug!(topic = self.name, partition, offset, %why, "ignored a record of Kafka");
        } else {
            self.warnings.record((), Instant::now());
            tracing::warn!(topic = self.name, partition, offset, %why, "ignored a record of Kafka");
        }
    }

    fn count(&self, outcome: &str) {
        self.kafka.metrics.kafka_records.with_label_values(&[self.topic.as_str(), outcome]).inc();
    }
}
