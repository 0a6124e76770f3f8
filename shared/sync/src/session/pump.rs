//! Runs one live stream: outbox → wire, wire → inbox → handlers, and acknowledgements in both directions.
//!
//! Principal and agent use the same pump. It ends with its stream, or is cancelled when a newer stream of the same peer
//! replaces it. Running handlers are then dropped without an acknowledgement, and the peer sends their events again.

mod outgoing;
mod watchdog;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use prost::Message as _;
use tiphys_model::event::{Event, EventId, Payload, REFUSED, Target};
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_rules::sync::inbox::{Inbox, Limits};
use tiphys_rules::sync::outbox::{Acked, Item, Key, Outbox};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

pub(super) use self::outgoing::age;
pub use self::outgoing::{Outgoing, SharedOutbox};
use self::watchdog::Watchdog;
use super::codec::{self, Malformed};
use super::topic::{Lane, Outcome, Topic, Topics};
use super::urgent::SendError;
use crate::session::features::{Feature, Features};

/// The limits of each stream's inbox. If an admission webhook hangs, up to 160 requests wait at the API server. By default, a
/// kube-apiserver handles about 245 requests of all service accounts at once, and other clients need some of those.
const LIMITS: Limits = Limits { waiting: 1024, quick: 16, running: 160 };
/// How long the first comparisons of a stream wait for the peer's features. They then run as for a peer without any, and again if
/// the features still arrive. A principal of argocd-agent sends its response metadata only with its first event, which may be
/// late.
const FEATURES_TIMEOUT: Duration = Duration::from_secs(2);
/// Reading pauses while this many acknowledgements wait to be sent. Otherwise a peer that does not read them could use
/// up the memory.
const MAX_ACKS: usize = 1024;
/// Reading pauses while the received events that wait or are being handled have this many bytes. It is no limit for a single
/// event.
const MAX_HELD_BYTES: usize = 16 << 20;

/// Why a stream has ended: this side cancelled it, the peer closed it or fell silent, or the transport failed.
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

/// Describes why a stream broke. Uses the innermost error, because the layers around it only repeat that in longer words.
fn why(status: &tonic::Status) -> String {
    let message = status.message();
    // The peer sent a message that is longer than this side accepts, before or after its decompression.
    if status.code() == tonic::Code::OutOfRange || message.starts_with("Error decompressing: size limit") {
        return format!("{message}; --grpc-max-message-size can allow more");
    }
    let status: &dyn std::error::Error = status;
    let below = std::iter::successors(status.source(), |cause| cause.source()).last();
    let text = below.map_or_else(|| message.to_owned(), ToString::to_string);
    // rustls appends a link to its documentation.
    text.split_once(": https://").map_or(text.as_str(), |(said, _)| said).to_owned()
}

/// The events that were received on one stream, from their arrival until their acknowledgement is sent.
struct Received {
    /// Events that wait or are being handled, each with its size on the wire.
    inbox: Inbox<Lane, (Event, usize)>,
    /// The total size of those events.
    held_bytes: usize,
    /// Acknowledgements that have not been sent yet.
    acks: VecDeque<Event>,
}

/// The result of a topic's handler for one event.
struct Handled {
    lane: Lane,
    ack: Event,
    outcome: Outcome,
    /// The event's size on the wire.
    bytes: usize,
}

impl Received {
    /// Returns false while reading has to pause, which slows the peer down.
    fn has_room(&self) -> bool {
        !self.inbox.is_full() && self.acks.len() < MAX_ACKS && self.held_bytes < MAX_HELD_BYTES
    }

    /// Takes in a message from the stream. An acknowledgement goes to the outbox, any other event to the inbox, and a malformed
    /// one is refused.
    fn on_message(
        &mut self,
        message: WireEvent,
        topics: &Topics,
        outbox: &SharedOutbox,
        features: &PeerFeatures,
    ) {
        let bytes = message.encoded_len();
        match codec::decode(message) {
            Ok(event) if event.is_ack() => {
                let refused = event.extensions.get(REFUSED).map(String::as_str);
                outbox.spans.acknowledged(&event.id, refused);
                if let Some(acked) = outbox.acknowledge(&event.id) {
                    on_acked(topics, &acked, refused);
                }
            }
            Ok(mut event) => {
                event.acks_before = outbox.acks();
                topics.monitor.received(&event);
                let (lane, is_urgent) = topics.lane(&event);
                self.held_bytes += bytes;
                self.inbox.push(lane, (event, bytes), is_urgent);
            }
            Err(Malformed { reason, ack }) => {
                let reason = reason.to_string();
                topics.monitor.refused(ack.as_deref(), &reason);
                if let Some(ack) = ack {
                    self.acks.push_back(refusal(features, *ack, &reason));
                }
            }
        }
    }

    /// Frees the lane of a handled event, and queues its acknowledgement, unless the peer has to send the event again.
    fn on_handled(&mut self, handled: Handled, topics: &Topics, features: &PeerFeatures) {
        let Handled { lane, ack, outcome, bytes } = handled;
        self.inbox.done(&lane);
        self.held_bytes -= bytes;
        match outcome {
            Outcome::Done => self.acks.push_back(ack),
            Outcome::Refused(reason) => {
                topics.monitor.refused(Some(&ack), &reason);
                self.acks.push_back(refusal(features, ack, &reason));
            }
            Outcome::Retry(reason) => {
                tracing::warn!(event_id = %ack.id, reason, "event not handled; waiting for its repetition");
            }
        }
    }
}

/// The features of the peer. The value is `None` until the peer has named them, and counts as no features in that time.
type PeerFeatures = watch::Receiver<Option<Features>>;

/// When a topic next compares its state with the peer's.
struct ComparisonTimer {
    topic: Arc<dyn Topic>,
    /// `None` if the topic needs no further comparison on this stream.
    due: Option<Instant>,
}

/// Runs one stream until it ends: sends the outbox, passes received events to their topics, and starts the topics' comparisons.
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
    for topic in topics.all() {
        topic.on_open();
    }

    let inbox = Inbox::new(LIMITS, topics.slow_lanes.clone());
    let mut received = Received { inbox, held_bytes: 0, acks: VecDeque::new() };
    let mut handlers = FuturesUnordered::new();
    // The message that waits for room in `outgoing`.
    let mut next: Option<WireEvent> = None;
    let mut is_urgent_turn = true;
    // The first comparisons wait for the peer's features, but not for ever.
    let mut awaits_features = features.borrow_and_update().is_none();
    let first = Instant::now() + if awaits_features { FEATURES_TIMEOUT } else { Duration::ZERO };
    let mut comparisons: Vec<ComparisonTimer> = topics
        .all()
        .iter()
        .map(|topic| ComparisonTimer { topic: Arc::clone(topic), due: Some(first) })
        .collect();
    let mut watchdog = Watchdog::default();

    loop {
        // Start a handler for each event whose turn it is.
        while let Some((lane, (event, bytes))) = received.inbox.take(Instant::now().into_std()) {
            let topics = Arc::clone(&topics);
            let outbox = Arc::clone(&outbox);
            // The future is boxed, because even an empty set allocates room for one.
            handlers.push(Box::pin(async move {
                let ack = event.ack();
                let handling = outbox.spans.handling(&event);
                let outcome = handle(&topics, event).await;
                outbox.spans.handled(handling, &outcome);
                Handled { lane, ack, outcome, bytes }
            }));
        }

        if next.is_none() {
            next = next_ack(&mut received.acks)
                .or_else(|| next_in_turn(&topics, &outbox, max_message_size, &mut is_urgent_turn));
        }

        // Only Tiphys peers are known to acknowledge heartbeats, and no answer is noticed while reading pauses.
        let is_watched = has_feature(&features, Feature::Resync) && received.has_room();
        if watchdog.check(&outbox, is_watched) {
            return End::Silent;
        }

        // Wake up for the next comparison, the next message to send again, the next lane that becomes slow, or the watchdog.
        let resend = if next.is_none() { outbox.read(Outbox::next_due) } else { None };
        let due = resend.into_iter().chain(received.inbox.next_turn()).map(Instant::from_std);
        let due = due.chain(watchdog.due());
        let timer = comparisons.iter().filter_map(|comparison| comparison.due).chain(due).min();

        tokio::select! {
            biased;
            () = cancel.cancelled() => return End::Cancelled,
            Some(handled) = handlers.next(), if !handlers.is_empty() => {
                received.on_handled(handled, &topics, &features);
            }
            message = incoming.next(), if received.has_room() => {
                let Some(message) = message else { return End::Closed };
                *outbox.silent_since.lock() = None;
                match message {
                    Ok(message) => received.on_message(message, &topics, &outbox, &features),
                    Err(status) => return End::Broken(Box::new(status)),
                }
            }
            permit = outgoing.reserve(), if next.is_some() => match (permit, next.take()) {
                (Ok(permit), Some(message)) => permit.send(message),
                _ => return End::Closed,
            },
            () = outbox.changed.notified(), if next.is_none() => {}
            Ok(()) = features.changed(), if awaits_features => {
                awaits_features = false;
                for comparison in &mut comparisons {
                    comparison.due = Some(Instant::now());
                }
            }
            () = sleep_until(timer.unwrap_or(first)), if timer.is_some() => {
                start_due_comparisons(&mut comparisons, &features);
            }
        }
    }
}

fn start_due_comparisons(comparisons: &mut [ComparisonTimer], features: &PeerFeatures) {
    let now = Instant::now();
    let peer = features.borrow().clone().unwrap_or_default();
    for comparison in comparisons {
        if comparison.due.is_some_and(|due| due <= now) {
            comparison.due = comparison.topic.compare(&peer).map(|delay| Instant::now() + delay);
        }
    }
}

/// Takes the next message from the urgent queue or from the outbox. The two take turns, so that neither blocks the other, and
/// an empty one passes its turn on.
fn next_in_turn(
    topics: &Topics,
    outbox: &SharedOutbox,
    max_message_size: usize,
    is_urgent_turn: &mut bool,
) -> Option<WireEvent> {
    for _ in 0..2 {
        let next = if *is_urgent_turn {
            next_urgent(topics, outbox, max_message_size)
        } else {
            next_message(topics, outbox, max_message_size)
        };
        *is_urgent_turn = !*is_urgent_turn;
        if next.is_some() {
            return next;
        }
    }
    None
}

/// Takes the next acknowledgement. These are sent before other messages, because they are small, and the peer limits how many
/// messages may wait for one.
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

/// Takes the next urgent message that can be sent. The senders of messages that are too large or cannot be encoded get an error.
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

/// Takes the next message from the outbox, builds it, and records it as sent. Returns `None` if nothing can be sent now.
///
/// A message that is no longer needed is dropped for good. One that is too large or cannot be encoded is reported and not
/// returned, but counts as sent, so the outbox offers it again later.
fn next_message(topics: &Topics, outbox: &SharedOutbox, max_message_size: usize) -> Option<WireEvent> {
    loop {
        let mut queue = outbox.outbox.lock();
        let now = Instant::now().into_std();
        let (key, item) = queue.next(now)?;
        let Some(mut event) = render(topics, &key, &item) else {
            queue.skip(key);
            continue;
        };
        // A heartbeat is sent below like any message, but only once: the outbox does not wait for its acknowledgement.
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

/// Returns the event for an item of the outbox, or `None` if its topic no longer needs to send it, or has no renderer.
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
    let target = event.target.clone();
    let kind = event.kind.clone();
    let began = Instant::now();
    let outcome = match topics.of(&target) {
        Some(topic) => topic.handle(event).await,
        None => Outcome::unsupported(&kind, &target),
    };
    topics.monitor.handled(&target, &kind, &outcome, began.elapsed());
    outcome
}

fn has_feature(features: &PeerFeatures, feature: Feature) -> bool {
    features.borrow().as_ref().is_some_and(|peer| peer.has(feature))
}

/// Returns the acknowledgement of a refused event, with the reason if the peer understands refusals.
fn refusal(features: &PeerFeatures, ack: Event, reason: &str) -> Event {
    if has_feature(features, Feature::Refusals) { codec::refusal(ack, reason) } else { ack }
}

/// Returns the IDs that argocd-agent uses: `NAME_UID_RESOURCEVERSION` for an event about a resource, and `NAME_UID` for the
/// resource.
pub fn resource_ids(name: &str, uid: &str, resource_version: &str) -> (EventId, String) {
    (EventId(format!("{name}_{uid}_{resource_version}")), format!("{name}_{uid}"))
}

#[cfg(test)]
mod tests;
