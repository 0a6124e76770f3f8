//! A session carries topics: each feature handles the events about its own targets.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_model::Kind;
use tiphys_model::event::{Event, EventKind, Target};
use tiphys_rules::sync::inbox::SlowLanes;
use tiphys_rules::sync::outbox::{Acked, Item, Key};

use super::features::Features;
use super::pump::Outgoing;

/// Targets of the events that synchronise Argo CD resources, on both sides.
pub static SYNC_TARGETS: LazyLock<Vec<Target>> = LazyLock::new(|| {
    let others = [Target::ApplicationSet, Target::ResourceResync];
    Kind::ALL.map(Kind::target).into_iter().chain(others).collect()
});

/// One feature's part in the stream between principal and agent.
///
/// The session sends, retries and acknowledges events; a topic decides their content. The principal creates its topics anew for
/// each session, so state that outlives one is kept beside the peer's outbox. An agent's topics serve all of its sessions.
pub trait Topic: Send + Sync + 'static {
    /// Returns the targets whose events are passed to this topic. The first one names the topic in the outbox.
    fn targets(&self) -> &'static [Target];

    /// Called when a stream has opened and its unacknowledged messages are queued again. A topic adds its requests for this
    /// stream here.
    fn on_open(&self) {}

    /// Starts a comparison of both sides' state. Returns the delay until the next one, or `None` if this stream needs no other.
    /// By default, a topic compares nothing.
    ///
    /// The first call comes when the peer has named its features, or with none if that takes too long. An argocd-agent names
    /// none.
    fn compare(&self, _peer: &Features) -> Option<Duration> {
        None
    }

    /// Returns the builder of this topic's messages, or `None` if the topic queues only complete messages and need not hear of
    /// their acknowledgements.
    fn renderer(&self) -> Option<&dyn Renderer> {
        None
    }

    /// Returns the name of an event's lane. Events of one lane are handled in order, those of different lanes concurrently. By
    /// default, all events of the topic share one lane.
    fn lane(&self, _event: &Event) -> String {
        String::new()
    }

    /// Returns true if this topic's received events are handled before all others that wait, and regardless of the limits on
    /// concurrent handlers. It does not affect sending.
    fn is_urgent(&self) -> bool {
        false
    }

    /// Handles one received event. The outcome decides whether it is acknowledged. The future is dropped if the stream ends.
    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome>;
}

/// Builds the messages for a topic's entries in the outbox.
pub trait Renderer: Send + Sync {
    /// Builds the message for a resource or a state as it is now. Returns `None` if the message is no longer needed.
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event>;

    /// Called when the peer has acknowledged a message, `lag` after the change. `refused` is the peer's reason if it refused
    /// the message.
    fn on_acked(&self, _acked: &Acked<Outgoing>, _lag: Duration, _refused: Option<&str>) {}

    /// Called when an event is too large or cannot be encoded. An entry of the outbox is tried again later, because the
    /// resource may change.
    fn on_unsendable(&self, _event: &Event, _reason: &str) {}
}

/// The result of handling a received event, which decides whether it is acknowledged, acknowledged as refused, or left
/// unacknowledged so that the peer sends it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The event was handled, or needed no action. It is acknowledged.
    Done,
    /// The event is invalid or not allowed, and sending it again would not help. It is acknowledged, with this reason if the peer
    /// supports refusals. Other peers cannot tell that from success.
    Refused(String),
    /// The event cannot be handled now. It is not acknowledged, and the peer sends it again.
    Retry(String),
}

impl Outcome {
    /// Refuses an event that the receiver does not handle.
    pub fn unsupported(kind: &EventKind, target: &Target) -> Self {
        Self::Refused(format!("{kind} of {target} is not supported here"))
    }

    /// Parses a resync message and passes it to `then`. Refuses the event if it cannot be parsed.
    pub fn of_document<T: DeserializeOwned>(document: &Value, then: impl FnOnce(T)) -> Self {
        match T::deserialize(document) {
            Ok(read) => {
                then(read);
                Self::Done
            }
            Err(error) => Self::Refused(format!("unknown resync message: {error}")),
        }
    }
}

/// Counts and logs the events of a session.
pub trait Monitor: Send + Sync + 'static {
    fn sent(&self);
    fn received(&self, event: &Event);
    fn handled(&self, target: &Target, kind: &EventKind, outcome: &Outcome, duration: Duration);
    fn unsendable(&self, event: &Event, reason: &str);
    /// Called when a received event is malformed, or its topic refused it. `event` is its acknowledgement, or `None` if its ID
    /// is unreadable.
    fn refused(&self, event: Option<&Event>, reason: &str);
}

/// The topics among which a stream's received events are divided by their target, with the monitor that counts the events.
pub struct Topics {
    topics: Vec<Arc<dyn Topic>>,
    pub(super) monitor: Arc<dyn Monitor>,
    /// Counts slow lanes. All connections of a principal share it, because they write to the same API server.
    pub slow_lanes: SlowLanes,
}

/// Identifies a lane of the inbox by the index of its topic and by its name within that topic.
pub(super) type Lane = (usize, String);

impl Topics {
    pub fn new(monitor: Arc<dyn Monitor>, topics: Vec<Arc<dyn Topic>>) -> Self {
        Self { topics, monitor, slow_lanes: SlowLanes::default() }
    }

    fn find(&self, target: &Target) -> Option<usize> {
        self.topics.iter().position(|topic| topic.targets().contains(target))
    }

    pub(super) fn of(&self, target: &Target) -> Option<&Arc<dyn Topic>> {
        self.topics.get(self.find(target)?)
    }

    pub(super) fn all(&self) -> &[Arc<dyn Topic>] {
        &self.topics
    }

    /// Returns the lane of an event, and whether it is urgent. Events without a topic share a lane, in which they are refused.
    pub(super) fn lane(&self, event: &Event) -> (Lane, bool) {
        let Some(index) = self.find(&event.target) else { return ((usize::MAX, String::new()), false) };
        let topic = &self.topics[index];
        ((index, topic.lane(event)), topic.is_urgent())
    }
}

/// Receives heartbeats, which keep proxies and load balancers from closing an idle connection. They are only acknowledged.
pub struct Heartbeat;

impl Topic for Heartbeat {
    fn targets(&self) -> &'static [Target] {
        &[Target::Heartbeat]
    }

    fn handle(&self, _event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::Done))
    }
}
