//! The outbox of one peer, shared by the code that fills it and the pump that sends its messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_model::Object;
use tiphys_model::event::{Event, EventId};
use tiphys_rules::sync::outbox::{Acked, Key, Outbox};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::session::spans::EventSpans;
use crate::session::urgent::{SendError, UrgentQueue};

/// The content of an outbox entry: a resource or a topic's state, whose event is built only when it is sent, or a complete event.
#[derive(Clone, Debug)]
pub enum Outgoing {
    /// A resource as the sender has it. It is converted for the peer only when it is sent.
    Object(Arc<Object>),
    /// A complete event, such as a request.
    Message(Box<Event>),
    /// The entry has no content, and only says that a message is due. Its topic builds that from its state at the time of
    /// sending.
    State,
}

/// The messages to one peer, for all tasks that add or send them. It outlives the streams to that peer.
#[derive(Debug, Default)]
pub struct SharedOutbox {
    pub(super) outbox: Mutex<Outbox<Outgoing>>,
    pub(super) urgent: UrgentQueue,
    pub(super) changed: Notify,
    acks: AtomicU64,
    /// When the first message of the outbox was sent after the peer's last message. It is `None` if none was sent since.
    pub(super) silent_since: Mutex<Option<Instant>>,
    pub(super) spans: EventSpans,
    /// True while another process serves the peer. The outbox then stays empty.
    is_unused: AtomicBool,
    /// Name of this side in its events.
    source: &'static str,
    /// Held by the running pump: the pump of a new stream waits until the previous one has ended.
    pub(super) pump_lock: tokio::sync::Mutex<()>,
}

impl SharedOutbox {
    /// Returns an empty outbox. `source` names this side in its events, and serves only for debugging.
    pub fn new(spans: EventSpans, source: &'static str) -> Self {
        Self { spans, source, ..Self::default() }
    }

    /// Adds sender and time to an event that is about to be sent.
    pub(super) fn stamp(&self, event: &mut Event) {
        self.source.clone_into(&mut event.source);
        event.sent_at = Some(clock::now());
    }

    /// Runs `change` on the locked outbox, and wakes the task that sends its messages. While another process serves the peer,
    /// everything in the outbox is discarded afterwards.
    pub fn fill<R>(&self, change: impl FnOnce(&mut Outbox<Outgoing>) -> R) -> R {
        let mut outbox = self.outbox.lock();
        outbox.set_now(Instant::now().into_std());
        let result = change(&mut outbox);
        if self.is_unused.load(Ordering::Relaxed) {
            *outbox = Outbox::default();
        }
        drop(outbox);
        self.changed.notify_one();
        result
    }

    /// Says whether another process serves the peer. While it does, all messages for the peer are dropped here, so its next
    /// stream to this process must begin like a first one.
    pub fn set_unused(&self, is_unused: bool) {
        self.is_unused.store(is_unused, Ordering::Relaxed);
        self.fill(|_| ());
    }

    /// Sends a message that a caller waits for, from a queue that takes turns with the outbox. It is sent at most once, never
    /// after `until`, and only on the stream that is open now. The message is queued when this returns; the future reports
    /// whether it was sent, without waiting for an acknowledgement, and may be dropped.
    ///
    /// # Errors
    /// [`SendError`] if the message was not sent. A message that was sent may still be lost.
    pub fn send_now(
        &self,
        event: Event,
        until: Instant,
    ) -> impl Future<Output = Result<(), SendError>> + use<> {
        let outcome = self.urgent.add(event, until.into_std());
        self.changed.notify_one();
        async move { outcome.await.unwrap_or(Err(SendError::NoStream)) }
    }

    /// Returns the number of acknowledgements that the peer has sent, on all streams together.
    pub fn acks(&self) -> u64 {
        self.acks.load(Ordering::Relaxed)
    }

    /// Returns for how long the peer has sent nothing although an acknowledgement is due, counted from the first message that was
    /// sent to it in that time. Returns zero if the peer has sent anything since.
    pub fn silence(&self) -> Duration {
        self.silent_since.lock().map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Returns the age of the oldest change that the peer has not acknowledged yet, or zero if none waits.
    pub fn oldest_unacked(&self) -> Duration {
        self.read(Outbox::oldest).map(age).unwrap_or_default()
    }

    /// Returns up to `limit` unacknowledged entries with their ages, oldest first.
    pub fn oldest_entries(&self, limit: usize) -> Vec<(Key, Duration)> {
        let outbox = self.outbox.lock();
        let mut entries: Vec<_> = outbox.pending().filter_map(|(key, since)| Some((since?, key))).collect();
        entries.sort_unstable();
        entries.into_iter().take(limit).map(|(since, key)| (key.clone(), age(since))).collect()
    }

    pub(super) fn acknowledge(&self, id: &EventId) -> Option<Acked<Outgoing>> {
        self.acks.fetch_add(1, Ordering::Relaxed);
        self.outbox.lock().acked(id)
    }

    pub fn read<R>(&self, look: impl FnOnce(&Outbox<Outgoing>) -> R) -> R {
        look(&self.outbox.lock())
    }
}

pub(in crate::session) fn age(since: std::time::Instant) -> Duration {
    Instant::from_std(since).elapsed()
}
