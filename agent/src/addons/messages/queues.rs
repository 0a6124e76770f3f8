//! The messages that wait for delivery, in one queue for each receiver. The queues are bounded in bytes and in time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tiphys_model::AgentName;
use tiphys_model::messages::MAX_MESSAGE;
use tiphys_proto::messages::Envelope;
use tokio::time::Instant;

/// The size limit of one queue, in bytes. It leaves room for the others while a receiver is disconnected or slow.
const MAX_QUEUE: usize = 4 << 20;
/// The size limit of all queues together, in bytes. A message for several receivers counts once.
const MAX_TOTAL: usize = 32 << 20;
/// While all queues together are larger than this, the rest is kept for receivers that take their messages.
const CROWDED_TOTAL: usize = 24 << 20;
/// The size limit of one queue during that time, in bytes. An empty queue still takes a message of any size.
const MAX_CROWDED_QUEUE: usize = 64 << 10;
/// A message that has waited this long is dropped.
const MAX_AGE: Duration = Duration::from_mins(10);
/// The memory that a message takes besides its encoding, in bytes.
const MESSAGE_OVERHEAD: usize = 128;
/// The memory that a message takes in each of its queues, in bytes.
const ENTRY_OVERHEAD: usize = 16;

#[derive(Default)]
pub(super) struct Queues {
    /// A queue exists from its first message until `batch` finds it empty. In that time, exactly one task sends from it.
    by_receiver: BTreeMap<AgentName, Queue>,
    /// The receivers whose queues have no such task yet.
    opened: Vec<AgentName>,
    /// The sequence number of the newest message.
    sequence: u64,
    bytes: usize,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Arc<Queued>>,
    bytes: usize,
}

struct Queued {
    encoded: Bytes,
    since: Instant,
}

impl Queued {
    fn size(&self) -> usize {
        self.encoded.len() + MESSAGE_OVERHEAD
    }
}

impl Queues {
    /// Adds a message to the queue of each receiver, and returns the receivers that have no room for it.
    pub(super) fn push(
        &mut self,
        receivers: &[AgentName],
        envelope: Envelope,
        now: Instant,
    ) -> Vec<AgentName> {
        self.sequence += 1;
        let encoded = Envelope { sequence: self.sequence, ..envelope }.encode_to_vec();
        let message = Arc::new(Queued { encoded: encoded.into(), since: now });
        let size = message.size();
        if self.bytes + size + ENTRY_OVERHEAD * receivers.len() > MAX_TOTAL {
            return receivers.to_vec();
        }

        let limit = if self.bytes > CROWDED_TOTAL { MAX_CROWDED_QUEUE } else { MAX_QUEUE };
        let mut full = Vec::new();
        for receiver in receivers {
            if !self.by_receiver.contains_key(receiver) {
                self.opened.push(receiver.clone());
            }
            let queue = self.by_receiver.entry(receiver.clone()).or_default();
            if !queue.messages.is_empty() && queue.bytes + size > limit {
                full.push(receiver.clone());
                continue;
            }
            queue.messages.push_back(Arc::clone(&message));
            queue.bytes += size;
            self.bytes += ENTRY_OVERHEAD;
        }
        if full.len() < receivers.len() {
            self.bytes += size;
        }
        full
    }

    /// Returns the receivers whose queues have been created since the last call.
    pub(super) fn take_opened(&mut self) -> Vec<AgentName> {
        std::mem::take(&mut self.opened)
    }

    /// Returns the oldest messages of a queue, as many as fit into a batch but at most `most`, and leaves them queued. An empty
    /// queue is closed instead, and gives `None`.
    pub(super) fn batch(&mut self, receiver: &AgentName, most: usize) -> Option<Vec<Bytes>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for message in self.by_receiver.get(receiver)?.messages.iter().take(most) {
            bytes += message.size();
            if bytes > MAX_MESSAGE && !batch.is_empty() {
                break;
            }
            batch.push(message.encoded.clone());
        }
        if batch.is_empty() {
            self.by_receiver.remove(receiver);
            return None;
        }
        Some(batch)
    }

    /// Removes the oldest `count` messages of a queue.
    pub(super) fn remove(&mut self, receiver: &AgentName, count: usize) {
        let Some(queue) = self.by_receiver.get_mut(receiver) else { return };
        let count = count.min(queue.messages.len());
        for message in queue.messages.drain(..count) {
            queue.bytes -= message.size();
            self.bytes -= ENTRY_OVERHEAD;
            // The memory is freed when the last queue lets go of the message.
            if Arc::strong_count(&message) == 1 {
                self.bytes -= message.size();
            }
        }
    }

    /// Removes the messages of a queue that have waited too long, and returns their number.
    pub(super) fn expire(&mut self, receiver: &AgentName, now: Instant) -> usize {
        let Some(queue) = self.by_receiver.get(receiver) else { return 0 };
        let expired = queue.messages.partition_point(|message| message.since + MAX_AGE <= now);
        self.remove(receiver, expired);
        expired
    }

    /// Returns the number of waiting messages. One for several receivers counts for each.
    pub(super) fn waiting(&self) -> usize {
        self.by_receiver.values().map(|queue| queue.messages.len()).sum()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names<const N: usize>(names: [&str; N]) -> [AgentName; N] {
        names.map(|name| name.parse().unwrap())
    }

    fn of_size(bytes: usize) -> Envelope {
        Envelope { body: vec![0; bytes].into(), ..Envelope::default() }
    }

    fn sequences(queues: &mut Queues, receiver: &AgentName) -> Vec<u64> {
        let batch = queues.batch(receiver, usize::MAX).unwrap_or_default();
        batch.into_iter().map(|encoded| Envelope::decode(encoded).unwrap().sequence).collect()
    }

    #[test]
    fn messages_stay_in_order_until_removed() {
        let mut queues = Queues::default();
        let both = names(["a", "b"]);
        for _ in 0..3 {
            assert!(queues.push(&both, of_size(100 << 10), Instant::now()).is_empty());
        }
        assert_eq!(queues.take_opened(), both);
        assert!(queues.bytes() < 301 << 10, "a message for two receivers counts once");
        for receiver in &both {
            assert_eq!(sequences(&mut queues, receiver), [1, 2]);
            queues.remove(receiver, 1);
            assert_eq!(sequences(&mut queues, receiver), [2, 3]);
            queues.remove(receiver, 2);
            assert!(sequences(&mut queues, receiver).is_empty());
        }
        assert_eq!(queues.bytes(), 0);
        queues.push(&both, of_size(1), Instant::now());
        assert_eq!(queues.take_opened(), both);
    }

    #[test]
    fn full_queue_leaves_room_for_other_receivers() {
        let mut queues = Queues::default();
        let both = names(["slow", "fast"]);
        while queues.push(&both[..1], of_size(MAX_MESSAGE), Instant::now()).is_empty() {}
        assert!(queues.bytes() <= MAX_QUEUE);
        assert_eq!(queues.push(&both, of_size(MAX_MESSAGE), Instant::now()), names(["slow"]));
        assert_eq!(sequences(&mut queues, &both[1]).len(), 1);
    }

    #[test]
    fn many_full_queues_leave_room_for_a_connected_receiver() {
        let mut queues = Queues::default();
        for number in 0..50 {
            let offline = names([format!("shop-{number}").as_str()]);
            while queues.push(&offline, of_size(1000), Instant::now()).is_empty() {}
        }
        assert!(queues.push(&names(["warehouse"]), of_size(MAX_MESSAGE), Instant::now()).is_empty());
    }

    #[test]
    fn all_queues_together_are_bounded() {
        let mut queues = Queues::default();
        for number in 0..200 {
            queues.push(&names([format!("shop-{number}").as_str()]), of_size(MAX_MESSAGE), Instant::now());
        }
        assert!((MAX_TOTAL - 2 * MAX_MESSAGE..=MAX_TOTAL).contains(&queues.bytes()));
    }

    #[test]
    fn only_old_messages_expire() {
        let mut queues = Queues::default();
        let receivers = names(["a"]);
        let start = Instant::now();
        queues.push(&receivers, of_size(1), start);
        queues.push(&receivers, of_size(1), start + Duration::from_secs(1));
        assert_eq!(queues.expire(&receivers[0], start + MAX_AGE), 1);
        assert_eq!(sequences(&mut queues, &receivers[0]), [2]);
    }

    #[test]
    fn waiting_message_counts_for_each_receiver() {
        let mut queues = Queues::default();
        let receivers = ["a", "b"].map(|name| AgentName::new(name).unwrap());
        queues.push(&receivers, Envelope::default(), Instant::now());
        assert_eq!(queues.waiting(), 2);
        queues.remove(&receivers[0], 1);
        assert_eq!(queues.waiting(), 1);
    }
}
