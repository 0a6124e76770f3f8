//! Sends each queue to its receiver, and reports the numbers of delivered messages for the topology.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message as _;
use serde_json::json;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_model::event::random_uuid;
use tiphys_model::messages::MAX_CALLS;
use tiphys_model::text::with_cause;
use tiphys_model::uses::{self, Use, Uses};
use tiphys_model::{AgentName, EventKind, Target};
use tiphys_proto::messages::{Batch, Delivery, Receipt};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::SharedOutbox;
use tiphys_sync::session::topic::Topic;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep};

use super::outbound::{Loss, Outbound};
use super::principal::PrincipalClient;
use super::queues::Queues;
use crate::fleet::sessions::Link;
use crate::fleet::sessions::report::{Report, ReportTopic};

/// The delays between attempts to reach one receiver.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(100), Duration::from_secs(5));
/// The shortest time between two reports of the counts.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Sender<L> {
    client: Arc<PrincipalClient<L>>,
    outbound: Arc<Outbound>,
    /// The ID by which receivers tell this agent's sequence numbers from those before its restart.
    instance: String,
    /// Has a permit for each batch that may be on its way.
    calls: Semaphore,
    /// The number of messages that each receiver has got since this agent started.
    counts: Mutex<Uses>,
    counted: Notify,
    report: Arc<ReportTopic<Uses>>,
}

/// The result of one attempt to send from a queue.
enum Attempt {
    /// The queue was empty, and is closed.
    Closed,
    Progress,
    Failed(String),
}

impl<L: Link> Sender<L> {
    pub(super) fn new(
        client: Arc<PrincipalClient<L>>,
        outbound: Arc<Outbound>,
        outbox: Arc<SharedOutbox>,
    ) -> Self {
        let report = Report::<Uses> {
            target: &[Target::Messages],
            kind: EventKind::UsesSet,
            name: "messages",
            feature: Feature::Messages,
            is_due: |counts, occasion| occasion.is_supported && !counts.is_empty(),
            document: |counts| Some(json!(counts)),
        };
        Self {
            client,
            outbound,
            instance: random_uuid(),
            calls: Semaphore::new(MAX_CALLS),
            counts: Mutex::default(),
            counted: Notify::new(),
            report: Arc::new(ReportTopic::new(report, outbox)),
        }
    }

    /// Returns the topic that carries the counts to the principal.
    pub(super) fn topic(&self) -> Arc<dyn Topic> {
        self.report.clone()
    }

    /// Sends messages and reports their counts. Never returns.
    pub(super) async fn run(&self) {
        tokio::join!(self.drain_all(), self.report_counts());
    }

    /// Logs the number of messages that are lost because the agent stops. A metric would not be read any more.
    pub(super) fn log_unsent(&self) {
        let count = self.outbound.with_queues(|queues| queues.waiting());
        if count > 0 {
            tracing::warn!(
                count,
                reason = "the agent stops before their delivery is confirmed",
                "messages dropped"
            );
        }
    }

    async fn drain_all(&self) {
        let mut draining = FuturesUnordered::new();
        loop {
            for receiver in self.outbound.with_queues(Queues::take_opened) {
                draining.push(self.drain(receiver));
            }
            tokio::select! {
                () = self.outbound.pushed.notified() => {}
                Some(()) = draining.next() => {}
            }
        }
    }

    /// Sends a queue's messages until it is empty.
    async fn drain(&self, receiver: AgentName) {
        let mut backoff = Backoff::random(BACKOFF);
        let mut failure = None;
        loop {
            match self.attempt(&receiver, failure.as_deref()).await {
                Attempt::Closed => return,
                Attempt::Progress => {
                    failure = None;
                    backoff.reset();
                }
                Attempt::Failed(reason) => {
                    if failure.is_none() && self.outbound.may_warn("waiting") {
                        tracing::warn!(%receiver, reason, "messages cannot be delivered; retrying");
                    }
                    failure = Some(reason);
                    sleep(backoff.next_delay(Duration::ZERO)).await;
                }
            }
        }
    }

    /// Drops the expired messages of a queue, and sends the next batch. If the last attempt has ended with a `failure`, only the
    /// oldest message is sent, which spares the link.
    async fn attempt(&self, receiver: &AgentName, failure: Option<&str>) -> Attempt {
        let _permit = self.calls.acquire().await;
        let expired = self.outbound.with_queues(|queues| queues.expire(receiver, Instant::now()));
        let reason = with_cause("they have waited too long", failure.unwrap_or_default());
        self.outbound.record_loss(Loss::Expired, receiver, expired, &reason);
        let most = if failure.is_some() { 1 } else { usize::MAX };
        let Some(messages) = self.outbound.with_queues(|queues| queues.batch(receiver, most)) else {
            return Attempt::Closed;
        };

        let count = messages.len();
        let batch = Batch { instance: self.instance.clone(), messages }.encode_to_vec();
        match self.client.deliver(Delivery { receiver: receiver.to_string(), batch: batch.into() }).await {
            Ok(receipt) => self.settle(receiver, count, receipt),
            Err(reason) => Attempt::Failed(reason.to_string()),
        }
    }

    /// Removes and counts those of the `count` messages of a batch that its receipt covers.
    fn settle(&self, receiver: &AgentName, count: usize, receipt: Receipt) -> Attempt {
        if !receipt.refusal.is_empty() {
            self.outbound.with_queues(|queues| queues.remove(receiver, count));
            self.outbound.record_loss(Loss::Forbidden, receiver, count, &receipt.refusal);
            return Attempt::Progress;
        }
        // The numbers come from another cluster.
        let handled = count.min(receipt.handled as usize);
        let rejected = handled.min(receipt.rejected as usize);
        self.outbound.with_queues(|queues| queues.remove(receiver, handled));
        self.outbound.record_loss(Loss::Rejected, receiver, rejected, &receipt.rejection);
        if handled > rejected {
            self.record_delivery(receiver, (handled - rejected) as u64);
        }
        if handled > 0 && receipt.failure.is_empty() {
            Attempt::Progress
        } else {
            Attempt::Failed(receipt.failure)
        }
    }

    fn record_delivery(&self, receiver: &AgentName, delivered: u64) {
        self.outbound.metrics.sent.with_label_values(&["delivered"]).inc_by(delivered);
        let mut counts = self.counts.lock();
        let earlier = counts.get(receiver).map_or(0, |used| used.count);
        counts.insert(receiver.clone(), Use { count: earlier + delivered, last: clock::now() });
        self.counted.notify_one();
    }

    async fn report_counts(&self) {
        loop {
            self.counted.notified().await;
            let counts = self.recent_counts();
            self.report.update(|reported| *reported = counts);
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Forgets the counts that the topology has no room for, and returns the others.
    fn recent_counts(&self) -> Uses {
        let mut counts = self.counts.lock();
        uses::trim(&mut counts, |used| used.last, clock::now());
        counts.clone()
    }
}
