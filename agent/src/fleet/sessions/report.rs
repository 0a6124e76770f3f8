//! A topic that keeps the principal informed of one value, such as the cluster's health or the exports of its edge catalog.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tiphys_model::{Event, EventKind, Payload, Target};
use tiphys_rules::sync::outbox::{Item, Key};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

/// Describes one kind of report: the event that carries a value of type `T`, and when that event is queued.
pub(crate) struct Report<T> {
    /// The target of the event. It is an array, because a topic has to list its targets.
    pub(crate) target: &'static [Target; 1],
    pub(crate) kind: EventKind,
    /// The name of the report's entry in the outbox.
    pub(crate) name: &'static str,
    /// The report is sent only to a principal that has this feature.
    pub(crate) feature: Feature,
    /// Decides whether the report is queued, at the start of a session or after a change of the value. `update_and_queue` does
    /// not ask it.
    pub(crate) is_due: fn(&T, Occasion) -> bool,
    /// Returns the event's payload, or `None` if no event should be sent for this value.
    pub(crate) document: fn(&T) -> Option<Value>,
}

/// The reason for which the agent considers sending a report, which is a new session or a changed value, and whether the
/// principal supports that report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Occasion {
    /// A session has just begun. Otherwise the value has changed.
    pub(crate) is_new_session: bool,
    /// The principal of the current session has the report's feature.
    pub(crate) is_supported: bool,
}

/// Keeps the latest value of a [`Report`], and sends it to the principal. It accepts no events.
pub(crate) struct ReportTopic<T> {
    report: Report<T>,
    outbox: Arc<SharedOutbox>,
    /// The outbox calls `render` under its own lock, so this lock must be free whenever the report is queued.
    value: Mutex<T>,
    /// The principal of the current session has the report's feature.
    is_supported: AtomicBool,
}

impl<T: Clone + Default + PartialEq> ReportTopic<T> {
    pub(crate) fn new(report: Report<T>, outbox: Arc<SharedOutbox>) -> Self {
        Self { report, outbox, value: Mutex::default(), is_supported: AtomicBool::default() }
    }

    pub(crate) fn value(&self) -> T {
        self.value.lock().clone()
    }

    /// Edits the value, and queues the report if the value has changed and the report's `is_due` agrees.
    pub(crate) fn update(&self, edit: impl FnOnce(&mut T)) {
        let is_due = {
            let mut value = self.value.lock();
            let before = value.clone();
            edit(&mut value);
            let is_supported = self.is_supported.load(Ordering::Relaxed);
            *value != before && (self.report.is_due)(&value, Occasion { is_new_session: false, is_supported })
        };
        if is_due {
            self.queue();
        }
    }

    /// Edits the value, and queues the report even if nothing has changed.
    pub(crate) fn update_and_queue(&self, edit: impl FnOnce(&mut T)) {
        edit(&mut self.value.lock());
        self.queue();
    }
}

impl<T> ReportTopic<T> {
    fn target(&self) -> Target {
        let [target] = self.report.target;
        target.clone()
    }

    /// Adds the report to the outbox. Its message is built from the latest value when it is sent.
    fn queue(&self) {
        self.outbox.fill(|outbox| outbox.set_state(self.target(), self.report.name, Outgoing::State));
    }
}

impl<T: Send + 'static> Topic for ReportTopic<T> {
    fn targets(&self) -> &'static [Target] {
        self.report.target
    }

    fn on_open(&self) {
        self.is_supported.store(false, Ordering::Relaxed);
    }

    /// Notes whether the new session's principal supports the report, and queues the report if it is due.
    fn compare(&self, peer: &Features) -> Option<Duration> {
        let is_supported = peer.has(self.report.feature);
        self.is_supported.store(is_supported, Ordering::Relaxed);
        let is_due =
            (self.report.is_due)(&self.value.lock(), Occasion { is_new_session: true, is_supported });
        if is_due {
            self.queue();
        }
        None
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::unsupported(&event.kind, &event.target)))
    }
}

impl<T: Send + 'static> Renderer for ReportTopic<T> {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        let document = (self.report.document)(&self.value.lock())?;
        let event = Event::request(self.target(), self.report.kind.clone(), Payload::Document(document));
        self.is_supported.load(Ordering::Relaxed).then_some(event)
    }
}
