//! Builds the events for an agent when they are sent, and takes their acknowledgements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tiphys_core::process::clock;
use tiphys_model::argocd::overlay::{Failure, FailureKind, is_superseded_message, split};
use tiphys_model::argocd::{Application, annotation, field};
use tiphys_model::event::{Payload, newest_change};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventId, EventKind, Kind, Mode, Object, ResourceKey};
use tiphys_rules::deletion_order::Delay;
use tiphys_rules::sync::key_removal;
use tiphys_rules::sync::operations::{self, Requested, waiting};
use tiphys_rules::sync::outbox::{Acked, Item, Key};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::{Outgoing, resource_ids};
use tiphys_sync::session::topic::Renderer;

use super::deletion::catalog_keys;
use super::{SyncState, SyncTopic};
use crate::routing::holds::RolloutHold;
use crate::routing::mapping::is_compared_at_control_plane;

impl Renderer for SyncTopic {
    /// Builds the event for an outbox item about a resource. Returns `None` if the agent's session does not support the kind, the
    /// item is about an operation and comes too late, or the Application or its deletion has to wait.
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event> {
        let (Key::Resource(key), Outgoing::Object(object)) = (key, item.value()) else { return None };
        let kind = key.kind;
        // Since the item was queued, the agent may have connected again with other options, or as another release.
        if !self.agent.knows(kind) {
            return None;
        }
        // Likewise, the control plane may have taken over the rendering, and with it the credentials.
        if kind == Kind::Repository
            && !matches!(item, Item::Delete(_))
            && self.sync.inventory.lacks_repositories(&self.agent)
        {
            return None;
        }
        if kind == Kind::Application && self.sync.inventory.mapping().clusters.is_candidate(&self.agent.name)
        {
            return None;
        }
        if self.drop_if_too_late(key, item, object) {
            return None;
        }
        let may_delete_copy = kind == Kind::Application
            && self.agent.mode == Mode::Managed
            && matches!(item, Item::State { .. } | Item::Request(_));
        let delays = &self.sync.outbound.deletion_delays;
        let delay = if may_delete_copy { delays.track(&self.agent.name, object) } else { None };
        let awaits_successor = match delay {
            Some(Delay::Moment | Delay::Dependent(_)) => return None,
            Some(Delay::Successor(_)) => true,
            None => false,
        };
        let hold = self.hold(key, item, object)?;
        let event_kind = event_kind(item, kind.mode_at(self.agent.mode), object);
        let mut payload = self.payload(kind, item, object, &hold);
        if self.agent.is_tiphys()
            && self.agent.mode == Mode::Managed
            && kind == Kind::Application
            && may_create_copy(item, object)
        {
            self.add_first_status(&mut payload, object);
        }

        let mut extensions = self.newest_change(kind);
        let removable_keys = catalog_keys::removable_keys(&self.agent, key, item);
        if let Some(keys) = removable_keys {
            extensions.insert(key_removal::PERMISSION.to_owned(), keys.to_string());
        }
        let (id, resource_id) = resource_ids(object.name(), object.uid(), object.resource_version());
        if awaits_successor {
            payload.metadata.deletion_timestamp = None;
        }
        Some(Event {
            source: String::new(),
            target: kind.target(),
            id: distinct_id(id, item, &hold, removable_keys, awaits_successor),
            resource_id,
            subject: Some(format!("{}/{}", object.namespace(), object.name())),
            sent_at: None,
            principal_uid: (kind == Kind::Application).then(|| self.sync.principal_uid.clone()),
            extensions,
            payload: Payload::Object(Box::new(payload)),
            kind: event_kind,
            acks_before: 0,
        })
    }

    /// Tells the resync, the requests and the deletions of an acknowledgement. `refused` is the agent's reason if it has
    /// not applied the event.
    fn on_acked(&self, acked: &Acked<Outgoing>, lag: Duration, refused: Option<&str>) {
        self.agent.note_round_trip(lag);
        let item = &acked.item;
        if let Outgoing::Message(event) = item.value()
            && event.kind == EventKind::RequestResourceResync
        {
            self.agent.state::<SyncState>().set_resync_acknowledged(true);
        }
        // A refusal that asks for the permission to remove keys is no error, and settles nothing.
        if let Key::Resource(key) = &acked.key
            && catalog_keys::take_answer(
                &self.sync.inventory,
                &self.sync.ledger,
                &self.agent,
                key,
                item,
                refused,
            )
        {
            return;
        }

        self.sync.requests.on_acked(&self.agent, acked);
        if let (Item::Delete(_), Outgoing::Object(last)) = (item, item.value()) {
            self.sync.ledger.acknowledged(&self.agent.name, &last.origin_uid());
        }
        if let Key::Resource(key) = &acked.key {
            self.on_resource_acked(key, item, lag, refused);
        }
        self.sync.ledger.heard_from(&self.agent.name);
    }

    /// Records a Kubernetes Event on an original that cannot be sent to its agent.
    fn on_unsendable(&self, event: &Event, reason: &str) {
        if let (Some(kind), Payload::Object(sent)) = (Kind::from_target(&event.target), &event.payload)
            && let Some(original) = self.sync.inventory.store(kind).get(&sent.key(kind))
        {
            self.sync.inventory.agents().event_recorder.cannot_be_sent(
                &self.agent.name,
                kind,
                &original,
                reason,
            );
        }
    }
}

impl SyncTopic {
    /// Adds the status with which the copy of an Application begins.
    ///
    /// Argo CD offers rollbacks to the entries of the history, so they move with an Application to another cluster. After a
    /// handover, the cluster is the same, and the whole status stays true. Without the last sync in it, the cluster's Argo CD
    /// would repeat a sync that has failed, and revert drift although `selfHeal` is off.
    fn add_first_status(&self, payload: &mut Object, original: &Object) {
        let was_direct = self.sync.inventory.mapping().clusters.was_direct(&self.agent.name);
        if was_direct && self.agent.has(Feature::Candidate) && is_compared_with_own_destination(original) {
            payload.status = split(original).0.0;
            // Without a refresh, the cluster would take the commit that its repo-server has cached, which can be an older one.
            if payload.annotation(annotation::REFRESH).is_none() {
                payload.annotate(annotation::REFRESH, "normal");
            }
        } else if let Some(history) = history_json(original) {
            payload.set_field("status", Some(json!({ field::HISTORY: history })));
        }
    }

    /// Gives up an item that would start or terminate an operation which users do not mean any more, or which a rollout refuses,
    /// and returns true then. `queued` is the Application as it was when the item entered the outbox, which may be days ago.
    fn drop_if_too_late(&self, key: &ResourceKey, item: &Item<Outgoing>, queued: &Object) -> bool {
        match item {
            Item::Operation(_) => {
                let Some(present) = self.still_requesting(key, queued) else { return true };
                if self.agent.mode == Mode::Managed
                    && let Some(why) = self.sync.inventory.holds().sync_refusal(&self.agent.name, &present)
                {
                    self.sync.statuses.fail_sync(&present, why);
                }
                let is_obsolete = !self.sync.statuses.admits_sync(&present);
                if is_obsolete {
                    // Unless the principal answers or withholds the request, the cluster's next status takes it off the Application.
                    self.sync.requests.crossed(&self.agent, key);
                }
                is_obsolete
            }
            // Such an agent would terminate whichever operation runs after the outage, or in the place of a queued one.
            Item::Terminate(_) if !self.agent.has(Feature::OperationNames) => {
                let present = self.sync.inventory.application_store().get(key);
                present.is_some_and(|present| split(&present).1.covers_report())
            }
            Item::Terminate(_)
            | Item::Withdraw(_)
            | Item::Delete(_)
            | Item::State { .. }
            | Item::Request(_) => false,
        }
    }

    /// Returns the Application as it is now, if it still requests the operation that `earlier` has.
    fn still_requesting(&self, key: &ResourceKey, earlier: &Object) -> Option<Arc<Object>> {
        let present = self.sync.inventory.application_store().get(key)?;
        (operations::requested(&present) == operations::requested(earlier)).then_some(present)
    }

    /// Returns the object for an event: the original as the agent may see it, with the operation that the item is about.
    fn payload(&self, kind: Kind, item: &Item<Outgoing>, original: &Object, hold: &RolloutHold) -> Object {
        let mut payload = self.sync.inventory.seen_with(hold, &self.agent, kind, original);
        if matches!(item, Item::Operation(_)) {
            let mut operation = original.field(field::OPERATION).cloned();
            if let Some(operation) = &mut operation {
                hold.confine(operation);
            }
            payload.set_field(field::OPERATION, operation);
            if self.agent.is_tiphys()
                && let Some(requested_at) = waiting::requested_at(original)
            {
                let age = clock::now().duration_since(requested_at).as_secs().max(0);
                payload.annotate(annotation::OPERATION_AGE, age.to_string());
            }
        }

        // An edit can have replaced the message with a refresh during a pause. That has to arrive before the sync windows open.
        if matches!(item, Item::State { .. })
            && let Some(owed) = split(original).1.owed_refresh
            && self.agent.mode == Mode::Managed
            && payload.annotation(annotation::REFRESH).is_none()
        {
            payload.annotate(annotation::REFRESH, owed.kind.as_str());
        }
        let operation_id = match (item, operations::requested(original)) {
            (Item::Operation(_), Requested::WithId(request)) => Some(request),
            (Item::Withdraw(_), _) => operations::withdrawn_name(original),
            (Item::Terminate(_), _) => operations::terminated_name(original),
            _ => None,
        };
        if let Some(operation_id) = operation_id {
            payload.annotate(annotation::OPERATION_REQUESTED, operation_id);
        }
        if matches!(item, Item::Withdraw(_))
            && let Some(is_removed) = original.annotation(annotation::OPERATION_STATE_REMOVED)
        {
            payload.annotate(annotation::OPERATION_STATE_REMOVED, is_removed);
        }

        // argocd-agent would delete and recreate its copy if the original has another UID, as after a failover. It accepts
        // another UID by itself only for Applications.
        if kind != Kind::Application
            && !self.agent.is_tiphys()
            && payload.annotation(annotation::MISMATCH_POLICY).is_none()
        {
            payload.annotate(annotation::MISMATCH_POLICY, "upsert");
        }
        payload
    }

    /// Returns how a rollout holds the object, or `None` if the item has to wait until the rollout has written its entry
    /// for the Application. The item is queued again then.
    fn hold(&self, key: &ResourceKey, item: &Item<Outgoing>, object: &Object) -> Option<RolloutHold> {
        let inventory = &self.sync.inventory;
        let hold = inventory.hold(&self.agent, key.kind, object);
        let deploys_spec = matches!(item, Item::State { .. } | Item::Request(_) | Item::Operation(_));
        if !deploys_spec || !matches!(hold, RolloutHold::Awaited) {
            return Some(hold);
        }

        inventory.holds().withhold(&self.agent.name, key);
        // If the entry has arrived just before that note, nothing would queue the item again. So look once more.
        match inventory.hold(&self.agent, key.kind, object) {
            RolloutHold::Awaited => None,
            hold => Some(hold),
        }
    }

    /// Returns the event extension with the newest change of this kind that the informer has seen.
    ///
    /// If the agent moves to another replica, that one waits until it has seen the same change. The result is empty if
    /// the agent lacks the feature, or the informer is not up to date.
    fn newest_change(&self, kind: Kind) -> BTreeMap<String, String> {
        let store = self.sync.inventory.store(kind);
        let mut extensions = BTreeMap::new();
        if self.agent.has(Feature::Pings) && !kind.is_optional() && store.is_current() && !store.is_listing()
        {
            extensions.insert(newest_change(kind).to_owned(), store.newest_change().to_string());
        }
        extensions
    }

    /// Handles the acknowledgement of an event about a resource, and reports lag and refusal. If the event has the state of an
    /// original that the agent must have, a held deletion of its copy ends.
    ///
    /// The hold ends even if the agent refuses the state, because the agent repeats a refused write by itself and reports no
    /// success. The copy stays safe: no deletion is sent for a key while the agent must have an original with that key.
    fn on_resource_acked(
        &self,
        key: &ResourceKey,
        item: &Item<Outgoing>,
        lag: Duration,
        refused: Option<&str>,
    ) {
        if matches!(item, Item::Delete(_)) {
            self.agent.state::<SyncState>().gone_in_cluster.lock().remove(key);
        }
        // A state from before the original was deleted or withdrawn from the agent ends no hold: newer events are waiting.
        if matches!(item, Item::State { .. }) && self.sync.inventory.must_have_copy(&self.agent, key) {
            self.sync.ledger.release_copy(&self.agent.name, key);
        }

        let metrics = &self.sync.outbound.metrics;
        metrics.record_lag(&self.agent.name, lag);
        self.agent.set_lag(lag);
        let (Some(reason), Outgoing::Object(object)) = (refused, item.value()) else { return };
        if matches!(item, Item::Operation(_)) && is_superseded_message(reason) {
            // This is no fault of the cluster, so it must not raise the alert about refusals.
            self.sync.inventory.agents().event_recorder.sync_not_delivered(object, reason);
        } else {
            metrics.count_refused(&self.agent.name, item.label(), key.kind);
            self.report_refusal(key.kind, object, reason);
            if matches!(item, Item::Operation(_)) {
                self.fail_refused_sync(key, object, reason);
            }
        }
    }

    /// Fails the sync of `sent` if users still wait for it. No event repeats it, so it would otherwise end without a result.
    fn fail_refused_sync(&self, key: &ResourceKey, sent: &Object, reason: &str) {
        if let Some(present) = self.still_requesting(key, sent) {
            let detail = format!("its agent has refused it: {reason}");
            self.sync.statuses.fail_sync(&present, Failure { kind: FailureKind::NotSent, detail });
        }
    }

    fn report_refusal(&self, kind: Kind, object: &Object, reason: &str) {
        let agent = &self.agent.name;
        let namespace = object.namespace();
        let name = object.name();
        tracing::warn!(%agent, namespace, name, reason, "agent refused a resource");
        self.sync
            .inventory
            .agents()
            .recent_errors
            .record(Some(agent), &format!("refused {namespace}/{name}: {reason}"));
        if let Some(present) = self.sync.inventory.store(kind).get(&object.key(kind)) {
            self.sync.inventory.agents().event_recorder.resource_refused(agent, kind, &present, reason);
        }
    }
}

/// Returns the kind of the event for an outbox item. `mode` is the agent's mode for resources of this kind.
fn event_kind(item: &Item<Outgoing>, mode: Mode, object: &Object) -> EventKind {
    match item {
        Item::Delete(_) => EventKind::Delete,
        // An autonomous agent uses only the requests and approvals in an update.
        Item::State { .. } if mode == Mode::Autonomous => EventKind::SpecUpdate,
        // argocd-agent deletes its copy when an update has a deletion time, but not when a create has one.
        Item::State { created: true, .. } if !object.is_deleting() => EventKind::Create,
        Item::State { .. } | Item::Request(_) => EventKind::SpecUpdate,
        // Without an operation, this event withdraws the one that it names. Earlier releases ignore it.
        Item::Operation(_) | Item::Withdraw(_) => EventKind::SetOperation,
        Item::Terminate(_) => EventKind::TerminateOperation,
    }
}

/// Extends the ID of a resource version, so that different events about that version have different IDs.
///
/// Otherwise a repeated acknowledgement of one would acknowledge the next: a newer pinned spec, the same event with the
/// permission to remove keys, the deletion that has waited for a successor, or the operation that follows a state.
fn distinct_id(
    mut id: EventId,
    item: &Item<Outgoing>,
    hold: &RolloutHold,
    removable_keys: Option<u32>,
    awaits_successor: bool,
) -> EventId {
    if awaits_successor {
        id = EventId(format!("{id}_kept"));
    }
    if let RolloutHold::By(entry) = hold {
        id = EventId(format!("{id}_{}", entry.version));
    }
    if let Some(keys) = removable_keys {
        id = EventId(format!("{id}_{keys}"));
    }
    match item {
        Item::State { .. } | Item::Request(_) => id,
        Item::Delete(_) | Item::Operation(_) | Item::Terminate(_) | Item::Withdraw(_) => {
            EventId(format!("{id}_{}", item.label()))
        }
    }
}

/// Returns true if the agent is likely to create its copy of an Application from this item.
///
/// A pending refresh can overtake the first state. And while the status is the control plane's own, the cluster has reported none.
fn may_create_copy(item: &Item<Outgoing>, original: &Object) -> bool {
    match item {
        Item::State { created: true, .. } | Item::Request(_) => true,
        Item::State { created: false, .. } => is_compared_at_control_plane(original),
        Item::Delete(_) | Item::Operation(_) | Item::Withdraw(_) | Item::Terminate(_) => false,
    }
}

/// Returns true if the status is that of the control plane's own controller, for the present destination, and no sync runs.
fn is_compared_with_own_destination(original: &Object) -> bool {
    let application = Application::of(original);
    let status = application.status();
    let compared = status.sync().compared_to().map(|compared| compared.destination().json());
    compared == Some(application.spec().destination().json()) && !operations::is_running(original)
}

/// Returns an Application's history as it is stored, to pass it on as a whole.
fn history_json(application: &Object) -> Option<serde_json::Value> {
    application.parse_status(&[field::HISTORY])
}
