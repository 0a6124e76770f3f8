//! Runs one live stream: outbox → wire, wire → inbox → handlers, and acknowledgements in both directions.
//!
//! Principal and agent use the same pump. It ends with its stream, or is cancelled when a newer stream of the same peer
//! replaces it. Running handlers are then dropped without an acknowledgement, and the peer sends their events again.

mod outgoing;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use prost::Message as _;
use tiphys_core::model::event::{Event, EventId, Payload, REFUSED, Target};
use tiphys_proto::event_stream::Event as WireEvent;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

pub(super) use self::outgoing::age;
pub use self::outgoing::{Outgoing, SharedOutbox};
use super::codec::{self, Malformed};
use super::topic::{Lane, Outcome, Topics};
use super::urgent::SendError;
use crate::protocol::inbox::{Inbox, Limits};
use crate::protocol::outbox::{Acked, Item, Key, Outbox};
use crate::session::features::{Feature, Features};

/// A webhook that hangs keeps up to 160 requests waiting. By default, a kube-apiserver handles about 245 of all service accounts
/// at once, and others need some.
const LIMITS: Limits = Limits { waiting: 1024, quick: 16, running: 160 };
/// Time for the peer to name its features; after that it counts as a peer without any. A principal of argocd-agent
/// sends its response metadata only with its first event, which may take long.
const FEATURES_TIMEOUT: Duration = Duration::from_secs(2);
/// A Tiphys peer counts as gone if it sends nothing for this long while an acknowledgement is due. Regular comparisons
/// of resources ensure that messages are exchanged.
const PEER_TIMEOUT: Duration = Duration::from_secs(100);
/// Reading pauses while this many acknowledgements wait to be sent. Otherwise a peer that does not read them could use
/// up the memory.
const MAX_ACKS: usize = 1024;
/// Reading pauses while the received events have this many bytes. One event can be larger.
const MAX_HELD_BYTES: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub enum End {
    #[error("cancelled")]
    Cancelled,
    #[error("closed by the peer")]
    Closed,
    /// The peer sent nothing for long although an acknowledgement was due: the connection is probably half open.
    #[error("the peer has fallen silent")]
    Silent,
    #[error("broken: {}", why(.0))]
    Broken(Box<tonic::Status>),
}

/// The innermost error: the status and the layers in between only repeat it in longer words.
fn why(status: &tonic::Status) -> String {
    let message = status.message();
    // The peer sent a message that is longer than this side accepts.
    if status.code() == tonic::Code::OutOfRange {
        return format!("{message}; --grpc-max-message-size can allow more");
    }
    let status: &dyn std::error::Error = status;
    let below = std::iter::successors(status.source(), |cause| cause.source()).last();
    let text = below.map_or_else(|| message.to_owned(), ToString::to_string);
    // rustls appends a link to its documentation.
    text.split_once(": https://").map_or(text.as_str(), |(said, _)| said).to_owned()
}

/// Runs one stream until it ends.
///
/// The peer's `features` may become known while the pump runs. All unacknowledged messages of the outbox are sent again
/// first. Cancel safe: a dropped pump has acknowledged only events whose handlers had finished.
pub async fn run(
    topics: Arc<Topics>,
    outbox: Arc<SharedOutbox>,
    mut features: watch::Receiver<Option<Features>>,
    max_message_size: usize,
    mut incoming: BoxStream<'static, Result<WireEvent, tonic::Status>>,
    outgoing: mpsc::Sender<WireEvent>,
    cancel: CancellationToken,
) -> End {
    let _only_one = outbox.pump_lock.lock().await;
    let _open = outbox.urgent.open();
    outbox.fill(Outbox::reconnected);
    *outbox.silent_since.lock() = None;
    topics.all().iter().for_each(|topic| topic.on_open());
    let mut inbox: Inbox<Lane, (Event, usize)> = Inbox::new(LIMITS, topics.slow_lanes.clone());
    // Size of the events that wait or are being handled, as they were sent.
    let mut held_bytes = 0;
    let mut running = FuturesUnordered::new();
    let mut acks: VecDeque<Event> = VecDeque::new();
    let mut next: Option<WireEvent> = None;
    let mut urgent_first = true;
    let mut unknown = features.borrow_and_update().is_none();
    let first = Instant::now() + if unknown { FEATURES_TIMEOUT } else { Duration::ZERO };
    let mut comparisons: Vec<_> = topics.all().iter().map(|topic| (Arc::clone(topic), Some(first))).collect();
    let mut last_received = Instant::now();
    loop {
        let compares = features.borrow().as_ref().is_some_and(|peer| peer.has(Feature::Resync));
        let reading = !inbox.is_full() && acks.len() < MAX_ACKS && held_bytes < MAX_HELD_BYTES;
        if compares
            && reading
            && last_received.elapsed() > PEER_TIMEOUT
            && outbox.read(Outbox::next_due).is_some()
        {
            return End::Silent;
        }
        while let Some((lane, (event, bytes))) = inbox.take(Instant::now().into_std()) {
            let (topics, outbox) = (Arc::clone(&topics), Arc::clone(&outbox));
            // Boxed, because the set always has room for one.
            running.push(Box::pin(async move {
                let ack = event.ack();
                let handling = outbox.spans.handling(&event);
                let outcome = handle(&topics, event).await;
                outbox.spans.handled(handling, &outcome);
                (lane, ack, outcome, bytes)
            }));
        }
        if next.is_none() {
            next = next_ack(&mut acks);
        }
        // Urgent messages and the outbox take turns. Neither blocks the other.
        for _ in 0..2 {
            if next.is_none() {
                next = match urgent_first {
                    true => next_urgent(&topics, &outbox, max_message_size),
                    false => next_message(&topics, &outbox, max_message_size),
                };
                urgent_first = !urgent_first;
            }
        }
        let due = if next.is_none() { outbox.read(Outbox::next_due) } else { None };
        let due = due.into_iter().chain(inbox.next_turn()).map(Instant::from_std);
        let timer = comparisons.iter().filter_map(|(_, due)| *due).chain(due).min();
        tokio::select! {
            biased;
            () = cancel.cancelled() => return End::Cancelled,
            Some((lane, ack, outcome, bytes)) = running.next(), if !running.is_empty() => {
                inbox.done(&lane);
                held_bytes -= bytes;
                match outcome {
                    Outcome::Done => acks.push_back(ack),
                    Outcome::Refused(reason) => {
                        topics.monitor.refused(Some(&ack), &reason);
                        acks.push_back(refusal(&features, ack, &reason));
                    }
                    Outcome::Retry(reason) => {
                        tracing::warn!(event_id = %ack.id, reason, "event not handled; waiting for its repetition");
                    }
                }
            }
            message = incoming.next(), if !inbox.is_full() && acks.len() < MAX_ACKS && held_bytes < MAX_HELD_BYTES => match message.inspect(|_| {
                last_received = Instant::now();
                *outbox.silent_since.lock() = None;
            }) {
                None => return End::Closed,
                Some(Err(status)) => return End::Broken(Box::new(status)),
                Some(Ok(message)) => match (message.encoded_len(), codec::decode(message)) {
                    (_, Ok(event)) if event.is_ack() => {
                        let refused = event.extensions.get(REFUSED).map(String::as_str);
                        outbox.spans.acknowledged(&event.id, refused);
                        if let Some(acked) = outbox.acknowledge(&event.id) {
                            on_acked(&topics, &acked, refused);
                        }
                    }
                    (bytes, Ok(mut event)) => {
                        event.acks_before = outbox.acks();
                        topics.monitor.received(&event);
                        let (lane, is_urgent) = topics.lane(&event);
                        held_bytes += bytes;
                        inbox.push(lane, (event, bytes), is_urgent);
                    }
                    (_, Err(Malformed { reason, ack })) => {
                        let reason = reason.to_string();
                        topics.monitor.refused(ack.as_deref(), &reason);
                        acks.extend(ack.map(|ack| refusal(&features, *ack, &reason)));
                    }
                },
            },
            permit = outgoing.reserve(), if next.is_some() => match (permit, next.take()) {
                (Ok(permit), Some(message)) => permit.send(message),
                _ => return End::Closed,
            },
            () = outbox.changed.notified(), if next.is_none() => {}
            Ok(()) = features.changed(), if unknown => {
                unknown = false;
                comparisons.iter_mut().for_each(|(_, due)| *due = Some(Instant::now()));
            }
            () = sleep_until(timer.unwrap_or(first)), if timer.is_some() => {
                let (now, peer) = (Instant::now(), features.borrow().clone().unwrap_or_default());
                for (topic, due) in comparisons.iter_mut().filter(|(_, due)| due.is_some_and(|due| due <= now)) {
                    *due = topic.compare(&peer).map(|pause| Instant::now() + pause);
                }
            }
        }
    }
}

/// Acknowledgements are sent first: they are small, and the peer limits how many messages may wait for one.
fn next_ack(acks: &mut VecDeque<Event>) -> Option<WireEvent> {
    while let Some(ack) = acks.pop_front() {
        match codec::encode(&ack) {
            Ok(message) => return Some(message),
            Err(error) => tracing::error!(event_id = %ack.id, %error, "cannot encode an acknowledgement"),
        }
    }
    // Idle sessions should use little memory.
    *acks = VecDeque::new();
    None
}

/// The next urgent message that can be sent. The senders of the others get an error.
fn next_urgent(topics: &Topics, outbox: &SharedOutbox, max_message_size: usize) -> Option<WireEvent> {
    loop {
        let mut waiting = outbox.urgent.next(Instant::now().into_std())?;
        outbox.stamp(&mut waiting.event);
        match codec::encode(&waiting.event) {
            Ok(message) if message.encoded_len() <= max_message_size => {
                topics.monitor.sent();
                waiting.finish(Ok(()));
                return Some(message);
            }
            Ok(_) => waiting.finish(Err(SendError::TooLarge)),
            Err(error) => {
                on_unsendable(topics, &waiting.event, &error.to_string());
                waiting.finish(Err(SendError::NotEncodable));
            }
        }
    }
}

/// The next message of the outbox that can be sent.
fn next_message(topics: &Topics, outbox: &SharedOutbox, max_message_size: usize) -> Option<WireEvent> {
    loop {
        let mut queue = outbox.outbox.lock();
        let now = Instant::now().into_std();
        let (key, item) = queue.next(now)?;
        let Some(mut event) = render(topics, &key, &item) else {
            queue.skip(key);
            continue;
        };
        // Heartbeats are not acknowledged.
        let since = if event.target == Target::Heartbeat {
            queue.skip(key);
            None
        } else {
            outbox.silent_since.lock().get_or_insert_with(Instant::now);
            queue.sent(key, item, event.id.clone(), now)
        };
        drop(queue);
        outbox.stamp(&mut event);
        // Only changes to resources are traced, not requests of the protocol.
        if matches!(event.payload, Payload::Object(_)) {
            outbox.spans.sending(&mut event, since);
        }
        match codec::encode(&event) {
            // The outbox counts the message as sent: it is retried later, and blocks no other.
            Ok(message) if message.encoded_len() > max_message_size => {
                on_unsendable(topics, &event, "it is larger than --grpc-max-message-size");
            }
            Ok(message) => {
                topics.monitor.sent();
                return Some(message);
            }
            Err(error) => on_unsendable(topics, &event, &error.to_string()),
        }
    }
}

fn render(topics: &Topics, key: &Key, item: &Item<Outgoing>) -> Option<Event> {
    match item.value() {
        Outgoing::Message(event) => Some((**event).clone()),
        Outgoing::Object(_) | Outgoing::State => topics.of(&key.target()?)?.renderer()?.render(key, item),
    }
}

fn on_acked(topics: &Topics, acked: &Acked<Outgoing>, refused: Option<&str>) {
    let target = match acked.item.value() {
        Outgoing::Message(event) => Some(event.target.clone()),
        Outgoing::Object(_) | Outgoing::State => acked.key.target(),
    };
    if let Some(renderer) = target.and_then(|target| topics.of(&target)?.renderer()) {
        renderer.on_acked(acked, acked.since.map(age).unwrap_or_default(), refused);
    }
}

fn on_unsendable(topics: &Topics, event: &Event, reason: &str) {
    topics.monitor.unsendable(event, reason);
    if let Some(renderer) = topics.of(&event.target).and_then(|topic| topic.renderer()) {
        renderer.on_unsendable(event, reason);
    }
}

async fn handle(topics: &Topics, event: Event) -> Outcome {
    let (target, kind) = (event.target.clone(), event.kind.clone());
    let began = Instant::now();
    let outcome = match topics.of(&target) {
        Some(topic) => topic.handle(event).await,
        None => Outcome::unsupported(&kind, &target),
    };
    topics.monitor.handled(&target, &kind, &outcome, began.elapsed());
    outcome
}

fn refusal(features: &watch::Receiver<Option<Features>>, ack: Event, reason: &str) -> Event {
    if features.borrow().as_ref().is_some_and(|features| features.has(Feature::Refusals)) {
        codec::refusal(ack, reason)
    } else {
        ack
    }
}

/// Ids as in argocd-agent: `NAME_UID_RESOURCEVERSION` for an event about a resource, and `NAME_UID` for the resource.
pub fn resource_ids(name: &str, uid: &str, resource_version: &str) -> (EventId, String) {
    (EventId(format!("{name}_{uid}_{resource_version}")), format!("{name}_{uid}"))
}

#[cfg(test)]
mod tests;
