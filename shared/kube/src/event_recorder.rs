//! Writes Kubernetes Events about the objects that users look at.
//!
//! Callers do not wait: one background task writes. Repeated Events about an object are merged, and all writes share a
//! rate limit. This protects the API server, which keeps Events for an hour, from agents that reconnect often or all at
//! once.

mod queue;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kube::Client;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, Opts, Registry};
use tiphys_core::process::metrics::{self, Register, register};
use tiphys_core::process::{clock, tasks};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Watched;
use tiphys_model::{AgentName, Object};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::queue::{Key, Queue, Step};
use self::writer::{Outcome, Writer};
use super::kinds::api_resource;

/// The longest note of an Event that an API server accepts, in bytes.
const MAX_NOTE_BYTES: usize = 1024;
/// How long the write of one Event may take before it counts as failed.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The object that an Event is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Regarding {
    Object(ObjectRef),
    /// Argo CD's cluster Secret for an agent, which is looked up when the Event is written. The Event is dropped if that
    /// Secret does not exist.
    ClusterSecret(AgentName),
}

/// Identifies the object that an Event is about. The Event is written to the namespace of that object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectRef {
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
    /// The UID of the object, or an empty string if it is unknown.
    uid: String,
}

impl ObjectRef {
    fn secret(namespace: &str, name: &str, uid: String) -> Self {
        Self {
            api_version: "v1".to_owned(),
            kind: "Secret".to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid,
        }
    }
}

impl Regarding {
    pub fn object(kind: impl Watched, object: &Object) -> Self {
        let resource = api_resource(kind);
        Self::Object(ObjectRef {
            api_version: resource.api_version,
            kind: resource.kind,
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            uid: object.uid().to_owned(),
        })
    }

    pub fn resource<K: kube::Resource<DynamicType = ()>>(object: &K) -> Self {
        let metadata = object.meta();
        Self::Object(ObjectRef {
            api_version: K::api_version(&()).into_owned(),
            kind: K::kind(&()).into_owned(),
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
        })
    }

    pub fn secret(namespace: &str, name: &str) -> Self {
        Self::Object(ObjectRef::secret(namespace, name, String::new()))
    }
}

/// Decides which Events are dropped first when many wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Importance {
    Routine,
    Normal,
    Warning,
}

/// The content of a Kubernetes Event, without the object that it is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    importance: Importance,
    reason: &'static str,
    action: &'static str,
    note: String,
    is_step: bool,
    /// When it has happened. It can be written much later, and users sort Events by this time.
    time: Timestamp,
}

impl Event {
    /// Makes an Event of type `Normal`. `reason` and `action` are in camel case. `note` is the message for users. It may
    /// contain text from a peer, because control characters are removed and it is cut to length.
    pub fn normal(reason: &'static str, action: &'static str, note: &str) -> Self {
        let note = clean(note);
        Self { importance: Importance::Normal, reason, action, note, is_step: false, time: clock::now() }
    }

    /// Makes an Event of type `Warning`, for something on which a user may have to act.
    pub fn warning(reason: &'static str, action: &'static str, note: &str) -> Self {
        Self { importance: Importance::Warning, ..Self::normal(reason, action, note) }
    }

    /// Makes a [step](Self::into_step) of type `Normal` that one commit can cause on every Application of a fleet. Few of these
    /// may wait, so that they hardly delay the others.
    pub fn routine(reason: &'static str, action: &'static str, note: &str) -> Self {
        Self { importance: Importance::Routine, ..Self::normal(reason, action, note).into_step() }
    }

    /// Marks this Event as one step of a sequence, so that a later step with the same reason does not replace it in the
    /// queue. It is merged only with Events that have the same note.
    pub fn into_step(self) -> Self {
        Self { is_step: true, ..self }
    }
}

/// Turns a note into a single line that is no longer than an API server accepts.
fn clean(note: &str) -> String {
    let line: String = note.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    line[..line.floor_char_boundary(MAX_NOTE_BYTES)].to_owned()
}

/// Limits on how often Events are written, and on how many may wait.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The minimum time between two writes of Events with the same reason about the same object. A repetition waits in the
    /// queue until then. The steps of a sequence (`Event::into_step`) count separately.
    pub pause: Duration,
    /// How many Events may be written in a row without any delay.
    pub burst: u32,
    /// The delay between two writes once the burst is used up.
    pub interval: Duration,
    /// How many Events may wait in the queue. Those of type `Normal` are dropped once it is half full, and routine ones at a tenth.
    pub waiting: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { pause: Duration::from_secs(60), burst: 50, interval: Duration::from_millis(200), waiting: 500 }
    }
}

/// Queues Kubernetes Events for a background task that writes them, so callers neither wait nor learn of a failure. Clones
/// share the queue. The recorder from `Default` has no such task, and drops all Events.
#[derive(Clone, Debug, Default)]
pub struct EventRecorder {
    shared: Option<Arc<Shared>>,
}

#[derive(Debug)]
struct Shared {
    queue: Mutex<Queue>,
    woken: Notify,
    outcomes: IntCounterVec,
}

fn outcomes(registry: &impl Register) -> Result<IntCounterVec, metrics::Error> {
    let outcomes = Opts::new(
        "tiphys_kubernetes_events_total",
        "Number of Kubernetes Events that were written, had no object to be written on (homeless), did not fit into \
         the queue (dropped), or were refused by the API server (failed)",
    );
    register(registry, IntCounterVec::new(outcomes, &["outcome"])?)
}

/// Registers the metrics of an [`EventRecorder`] without creating a recorder, so that the documentation can list them.
pub fn describe(registry: &impl Register) -> Result<(), metrics::Error> {
    outcomes(registry).map(drop)
}

impl EventRecorder {
    /// Starts to write Events in the name of `reporter`, until `cancel`. Without `limits`, all Events are dropped.
    /// Cluster Secrets are looked up in `namespace`.
    pub fn start(
        client: Client,
        namespace: &str,
        reporter: &'static str,
        limits: Option<Limits>,
        registry: &Registry,
        cancel: &CancellationToken,
    ) -> Result<Self, metrics::Error> {
        let Some(limits) = limits else { return Ok(Self::default()) };
        let shared = Arc::new(Shared {
            queue: Mutex::new(Queue::new(limits)),
            woken: Notify::new(),
            outcomes: outcomes(registry)?,
        });
        let writer = Writer::new(client, namespace, reporter);
        tasks::spawn(
            cancel.clone().run_until_cancelled_owned(Box::pin(write_queued(Arc::clone(&shared), writer))),
        );
        Ok(Self { shared: Some(shared) })
    }

    /// Queues an Event, in the place of a waiting one with the same object and reason (but see `Event::into_step`). Otherwise
    /// it is dropped if the queue is full, or for type `Normal` half full.
    pub fn record(&self, regarding: Regarding, event: Event) {
        let Some(shared) = &self.shared else { return };
        let step = event.is_step.then(|| event.note.as_str().into());
        let key = Key { regarding, reason: event.reason, step };
        if shared.queue.lock().put(key, event) {
            shared.woken.notify_one();
        } else {
            shared.count("dropped");
        }
    }
}

impl Shared {
    fn count(&self, outcome: &str) {
        self.outcomes.with_label_values(&[outcome]).inc();
    }
}

/// Writes the queued Events one by one as they become due, and counts the outcomes. It never returns.
async fn write_queued(shared: Arc<Shared>, mut writer: Writer) {
    loop {
        let step = shared.queue.lock().next(Instant::now());
        let (key, event) = match step {
            Step::Write(key, event) => (key, event),
            Step::Idle => {
                shared.woken.notified().await;
                continue;
            }
            Step::Wait(until) => {
                tokio::select! {
                    () = shared.woken.notified() => {}
                    () = tokio::time::sleep_until(until) => {}
                }
                continue;
            }
        };
        let outcome = tokio::time::timeout(TIMEOUT, writer.write(&key, &event)).await;
        shared.count(match outcome {
            Ok(Outcome::Written) => "written",
            Ok(Outcome::MissingObject) => "homeless",
            Ok(Outcome::Failed) | Err(_) => "failed",
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_is_one_line_within_limit() {
        let event = Event::warning("Refused", "Refuse", &format!("a\nb{}", "ä".repeat(MAX_NOTE_BYTES)));
        assert!(event.note.starts_with("a bä"), "{}", event.note);
        assert_eq!(event.note.len(), MAX_NOTE_BYTES - 1, "cut within a letter");
    }
}
