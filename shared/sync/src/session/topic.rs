//! A session carries topics: each feature handles the events about its own targets.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_core::model::Kind;
use tiphys_core::model::event::{Event, EventKind, Target};

use super::features::Features;
use super::pump::Outgoing;
use crate::protocol::inbox::SlowLanes;
use crate::protocol::outbox::{Acked, Item, Key};

/// Targets of the events that synchronise Argo CD resources, on both sides.
pub static SYNC_TARGETS: LazyLock<Vec<Target>> = LazyLock::new(|| {
    let others = [Target::ApplicationSet, Target::ResourceResync];
    Kind::ALL.map(Kind::target).into_iter().chain(others).collect()
});

/// One feature's part in the stream between principal and agent.
///
/// The session sends, retries and acknowledges events; a topic decides what they say. A topic is created for each
/// connection. State that outlives the connection is kept beside the peer's outbox.
pub trait Topic: Send + Sync + 'static {
    /// Events about these targets are passed to this topic. The first one names the topic in the outbox.
    fn targets(&self) -> &'static [Target];

    /// The stream is open, and unacknowledged messages are queued again. Requests for this stream are added here.
    fn on_open(&self) {}

    /// The peer's features are known; none if it is argocd-agent. Compares the state of both sides, and returns the
    /// pause until the next comparison; `None` if this stream needs no other.
    fn compare(&self, _peer: &Features) -> Option<Duration> {
        None
    }

    /// `None` if the topic queues only complete messages and need not learn what becomes of them.
    fn renderer(&self) -> Option<&dyn Renderer> {
        None
    }

    /// Events of one lane are handled in order, those of different lanes concurrently.
    fn lane(&self, _event: &Event) -> String {
        String::new()
    }

    /// Events are handled before those that wait already, whatever their number.
    fn is_urgent(&self) -> bool {
        false
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome>;
}

/// Builds the messages for a topic's entries in the outbox.
pub trait Renderer: Send + Sync {
    /// The message for a resource or a state, as it is now; `None` if it is no longer needed.
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event>;

    /// The peer acknowledged a message, `lag` after the change. `refused` is its reason if it refused the message.
    fn on_acked(&self, _acked: &Acked<Outgoing>, _lag: Duration, _refused: Option<&str>) {}

    /// An event cannot be sent. It is retried later, because the resource may change.
    fn on_unsendable(&self, _event: &Event, _reason: &str) {}
}

/// Result of handling an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Handled, or nothing to do.
    Done,
    /// The event is invalid or not allowed, and sending it again would not help: it is acknowledged as refused.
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
    /// A received event is malformed, or its topic refused it. `event` is its acknowledgement; `None` if its id is
    /// unreadable.
    fn refused(&self, event: Option<&Event>, reason: &str);
}

/// The topics of one connection.
pub struct Topics {
    topics: Vec<Arc<dyn Topic>>,
    pub(super) monitor: Arc<dyn Monitor>,
    /// Shared by the connections of a principal.
    pub slow_lanes: SlowLanes,
}

/// The topic of an event, and its lane there.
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

    /// The lane of an event, and true if it is urgent. Events without a topic share a lane, in which they are refused.
    pub(super) fn lane(&self, event: &Event) -> (Lane, bool) {
        let Some(index) = self.find(&event.target) else { return ((usize::MAX, String::new()), false) };
        let topic = &self.topics[index];
        ((index, topic.lane(event)), topic.is_urgent())
    }
}

/// Heartbeats keep proxies and load balancers from closing an idle connection. They need no answer.
pub struct Heartbeat;

impl Topic for Heartbeat {
    fn targets(&self) -> &'static [Target] {
        &[Target::Heartbeat]
    }

    fn handle(&self, _event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::Done))
    }
}
