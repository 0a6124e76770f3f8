//! Builds the events for an agent when they are sent, and takes their acknowledgements.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::event::{Payload, newest_change};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, EventId, EventKind, Kind, Mode, Object, ResourceKey};
use tiphys_sync::protocol::key_removal;
use tiphys_sync::protocol::operations::{self, Requested};
use tiphys_sync::protocol::outbox::{Acked, Item, Key};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::{Outgoing, resource_ids};
use tiphys_sync::session::topic::Renderer;

use super::{SyncState, SyncTopic, keys};
use crate::routing::holds::Hold;

impl Renderer for SyncTopic {
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event> {
        let (Key::Resource(key), Outgoing::Object(object)) = (key, item.value()) else { return None };
        let (kind, mode) = (key.kind, key.kind.mode_at(self.agent.mode));
        // It has connected again with other options, or is another release now.
        if !self.agent.knows(kind) {
            return None;
        }
        let hold = self.hold(key, item, object)?;
        let mut seen = self.sync.inventory.seen_with(&hold, &self.agent, kind, object);
        let event_kind = match item {
            Item::Delete(_) => EventKind::Delete,
            // An autonomous agent uses only the requests and approvals in an update.
            Item::State { .. } if mode == Mode::Autonomous => EventKind::SpecUpdate,
            // argocd-agent deletes its copy when an update has a deletion time, but not when a create has one.
            Item::State { created: true, .. } if !object.is_deleting() => EventKind::Create,
            Item::State { .. } | Item::Request(_) => EventKind::SpecUpdate,
            // Without an operation, this withdraws the one that is named. Earlier releases ignore it.
            Item::Operation(_) | Item::Withdraw(_) => EventKind::SetOperation,
            Item::Terminate(_) => EventKind::TerminateOperation,
        };
        // Argo CD offers rollbacks to the entries. They come with an Application that moves to another cluster.
        if event_kind == EventKind::Create
            && self.agent.is_tiphys()
            && let Some(history) = object.parse_status(&["history"])
        {
            seen.set_field("status", Some(json!({ "history": history })));
        }
        if matches!(item, Item::Operation(_)) {
            let mut operation = object.field("operation").cloned();
            operation.iter_mut().for_each(|operation| hold.confine(operation));
            seen.set_field("operation", operation);
        }
        let operation = match (item, operations::requested(object)) {
            (Item::Operation(_), Requested::WithId(request)) => Some(request),
            (Item::Withdraw(_), _) => operations::name(object),
            (Item::Terminate(_), _) => operations::terminated_name(object),
            _ => None,
        };
        if let Some(operation) = operation {
            seen.annotate(annotation::OPERATION_REQUESTED, operation);
        }
        // An argocd-agent would replace its copy if the original has another UID, as after a change of the site. It accepts
        // another UID only for Applications.
        if kind != Kind::Application
            && !self.agent.is_tiphys()
            && seen.annotation(annotation::MISMATCH_POLICY).is_none()
        {
            seen.annotate(annotation::MISMATCH_POLICY, "upsert");
        }
        let (mut id, resource_id) = resource_ids(object.name(), object.uid(), object.resource_version());
        if let Hold::By(entry) = &hold {
            id = EventId(format!("{id}_{}", entry.version));
        }
        let mut extensions = self.newest_change(kind);
        if let Some(keys) = keys::removable_keys(&self.agent, key, item) {
            extensions.insert(key_removal::PERMISSION.to_owned(), keys.to_string());
            // A repeated refusal of the event without the permission must not acknowledge this one.
            id = EventId(format!("{id}_{keys}"));
        }
        Some(Event {
            source: String::new(),
            target: kind.target(),
            // Other IDs than for states: a repeated acknowledgement of a state must not acknowledge the operation after
            // it.
            id: match item {
                Item::State { .. } | Item::Request(_) => id,
                Item::Delete(_) | Item::Operation(_) | Item::Terminate(_) | Item::Withdraw(_) => {
                    EventId(format!("{id}_{}", item.label()))
                }
            },
            resource_id,
            subject: Some(format!("{}/{}", object.namespace(), object.name())),
            sent_at: None,
            principal_uid: (kind == Kind::Application).then(|| self.sync.principal_uid.clone()),
            extensions,
            payload: Payload::Object(Box::new(seen)),
            kind: event_kind,
            acks_before: 0,
        })
    }

    fn on_acked(&self, acked: &Acked<Outgoing>, lag: Duration, refused: Option<&str>) {
        let (item, metrics) = (&acked.item, &self.sync.outbound.metrics);
        if let Outgoing::Message(event) = item.value()
            && event.kind == EventKind::RequestResourceResync
        {
            self.agent.state::<SyncState>().set_resync_acknowledged(true);
        }
        if let Key::Resource(key) = &acked.key
            && keys::take_answer(&self.sync.inventory, &self.sync.removals, &self.agent, key, item, refused)
        {
            return;
        }
        self.sync.requests.on_acked(&self.agent, acked);
        if let (Item::Delete(_), Outgoing::Object(last)) = (item, item.value()) {
            self.sync.removals.acknowledged(&self.agent.name, &last.origin_uid());
        }
        if let Key::Resource(key) = &acked.key {
            if matches!(item, Item::Delete(_)) {
                self.agent.state::<SyncState>().gone_in_cluster.lock().remove(key);
            }
            // Ignores a state from before the original was deleted or withdrawn from the agent: newer events are waiting.
            if matches!(item, Item::State { .. })
                && refused.is_none()
                && self.sync.inventory.must_have_copy(&self.agent, key)
            {
                self.sync.removals.release_copy(&self.agent.name, key);
            }
            metrics.record_lag(&self.agent.name, lag);
            self.agent.set_lag(lag);
            if let (Some(reason), Outgoing::Object(object)) = (refused, item.value()) {
                metrics.count_refused(&self.agent.name, item.label(), key.kind);
                self.report_refusal(key.kind, object, reason);
            }
        }
        self.sync.removals.reconsider();
    }

    fn on_unsendable(&self, event: &Event, reason: &str) {
        if let (Some(kind), Payload::Object(sent)) = (Kind::from_target(&event.target), &event.payload)
            && let Some(original) = self.sync.inventory.stores.of(kind).get(&sent.key(kind))
        {
            self.sync.inventory.agents.event_recorder.cannot_be_sent(
                &self.agent.name,
                kind,
                &original,
                reason,
            );
        }
    }
}

impl SyncTopic {
    /// `None` if the message has to wait for the Application's entry in a rollout. It is queued again then.
    fn hold(&self, key: &ResourceKey, item: &Item<Outgoing>, object: &Object) -> Option<Hold> {
        let inventory = &self.sync.inventory;
        let look = || inventory.hold(&self.agent, key.kind, object);
        let hold = look();
        if !matches!(
            (&hold, item),
            (Hold::Awaited, Item::State { .. } | Item::Request(_) | Item::Operation(_))
        ) {
            return Some(hold);
        }
        inventory.holds.withheld.lock().insert((self.agent.name.clone(), key.clone()));
        // The entry may have come before this note, and then nobody would read it.
        Some(look()).filter(|hold| !matches!(hold, Hold::Awaited))
    }

    /// Tells an agent that may change to another principal which changes are behind an event.
    fn newest_change(&self, kind: Kind) -> BTreeMap<String, String> {
        let store = self.sync.inventory.stores.of(kind);
        let is_needed = self.agent.has(Feature::Pings)
            && !kind.is_optional()
            && store.is_current()
            && !store.is_listing();
        let newest = || (newest_change(kind).to_owned(), store.newest_change().to_string());
        is_needed.then(newest).into_iter().collect()
    }

    fn report_refusal(&self, kind: Kind, object: &Object, reason: &str) {
        let (agent, namespace, name) = (&self.agent.name, object.namespace(), object.name());
        tracing::warn!(%agent, namespace, name, reason, "agent refused a resource");
        self.sync
            .inventory
            .agents
            .recent_errors
            .record(Some(agent), &format!("refused {namespace}/{name}: {reason}"));
        if let Some(present) = self.sync.inventory.stores.of(kind).get(&object.key(kind)) {
            self.sync.inventory.agents.event_recorder.resource_refused(agent, kind, &present, reason);
        }
    }
}
