//! Messages that a caller waits for: requests and their answers. They take turns with the messages of the outbox. Each
//! is sent at most once, and dropped when its stream ends or its deadline passes.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::Mutex;
use tiphys_model::Event;
use tokio::sync::oneshot;

/// Maximum number of urgent messages that wait to be sent. Further ones fail at once.
const CAPACITY: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// No stream is open, or it ended before the message was sent.
    #[error("not connected")]
    NoStream,
    #[error("too many messages wait to be sent")]
    Full,
    #[error("larger than --grpc-max-message-size allows")]
    TooLarge,
    #[error("not sent in time")]
    Expired,
    /// JSON cannot express the content.
    #[error("message cannot be encoded")]
    NotEncodable,
}

#[derive(Debug)]
pub(super) struct QueuedMessage {
    pub(super) event: Box<Event>,
    until: Instant,
    sent: oneshot::Sender<Result<(), SendError>>,
}

impl QueuedMessage {
    pub(super) fn finish(self, outcome: Result<(), SendError>) {
        // This fails only if the sender does not wait for the outcome.
        let _ = self.sent.send(outcome);
    }
}

/// The messages that callers wait for, such as requests and their answers. Unlike those of the outbox, each is sent at most once.
/// The queue exists only while a stream is open: without one, adding a message fails at once.
#[derive(Debug, Default)]
pub(super) struct UrgentQueue {
    queue: Mutex<Option<VecDeque<QueuedMessage>>>,
}

/// Held while a stream is open. Dropping it discards the queued messages.
pub(super) struct StreamGuard<'a>(&'a UrgentQueue);

impl Drop for StreamGuard<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().take();
    }
}

impl UrgentQueue {
    pub(super) fn open(&self) -> StreamGuard<'_> {
        self.queue.lock().replace(VecDeque::new());
        StreamGuard(self)
    }

    /// Queues a message, to be sent before `until`. The receiver gets the outcome, and may be dropped.
    pub(super) fn add(&self, event: Event, until: Instant) -> oneshot::Receiver<Result<(), SendError>> {
        let (sent, outcome) = oneshot::channel();
        let waiting = QueuedMessage { event: Box::new(event), until, sent };
        match &mut *self.queue.lock() {
            None => waiting.finish(Err(SendError::NoStream)),
            Some(queue) if queue.len() >= CAPACITY => waiting.finish(Err(SendError::Full)),
            Some(queue) => queue.push_back(waiting),
        }
        outcome
    }

    /// Takes the next message whose deadline has not passed. Expired ones before it are dropped, and their senders get `Expired`.
    pub(super) fn next(&self, now: Instant) -> Option<QueuedMessage> {
        loop {
            let next = self.queue.lock().as_mut()?.pop_front()?;
            if next.until > now {
                return Some(next);
            }
            next.finish(Err(SendError::Expired));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tiphys_model::{EventKind, Payload, Target};

    use super::*;

    fn event() -> Event {
        Event::request(Target::Redis, EventKind::RedisRequest, Payload::Empty)
    }

    #[test]
    fn event_waits_only_for_its_stream_and_time() {
        let express = UrgentQueue::default();
        let now = Instant::now();
        let soon = now + Duration::from_secs(1);
        assert_eq!(express.add(event(), soon).try_recv(), Ok(Err(SendError::NoStream)));
        let stream = express.open();
        let mut late = express.add(event(), now);
        let first = event();
        let mut sent = express.add(first.clone(), soon);
        let mut left = express.add(event(), soon);
        let next = express.next(now).unwrap();
        assert_eq!(late.try_recv(), Ok(Err(SendError::Expired)));
        assert_eq!(*next.event, first);
        next.finish(Ok(()));
        assert_eq!(sent.try_recv(), Ok(Ok(())));
        for _ in 1..CAPACITY {
            assert!(express.add(event(), soon).try_recv().is_err());
        }
        assert_eq!(express.add(event(), soon).try_recv(), Ok(Err(SendError::Full)));
        drop(stream);
        assert_eq!(left.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert!(express.next(now).is_none());
    }
}
