//! Puts changes at the control plane into the outboxes of the agents that they affect.
//!
//! The resources that an agent must have are always computed from the stores. Changes, new connections and comparisons
//! use the same functions for that.

mod opening;
mod operation_requests;
pub(crate) mod projects;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use serde_json::json;
use tiphys_shared::kube::informer::{Change, Stores};
use tiphys_shared::kube::reconciler::Reconciler;
use tiphys_shared::model::argocd::{annotation, label, project_of};
use tiphys_shared::model::event::{Payload, newest_change};
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{AgentName, Event, EventId, EventKind, Kind, Mode, Object};
use tiphys_shared::protocol::key_removal;
use tiphys_shared::protocol::operations::{self, Requested};
use tiphys_shared::protocol::outbox::{Acked, Item, Key};
use tiphys_shared::protocol::resync::cache::DigestCache;
use tiphys_shared::protocol::tracking::Tracking;
use tiphys_shared::session::features::Feature;
use tiphys_shared::session::pump::{Outgoing, resource_ids};
use tiphys_shared::session::topic::Renderer;

use self::projects::ProjectDeletions;
use super::projection;
use crate::agents::{Agent, Agents};
use crate::metrics::{Metrics, Verb};
use crate::pause::agent_pauses::Pauses;
use crate::routing::global_projects::GlobalProjects;
use crate::routing::mapping::{Mapping, is_copy_of_agents};
use crate::routing::used_urls;
use crate::sync::deletions::Removals;
use crate::sync::destinations::{Strays, named};
use crate::sync::foreign_writes::ForeignWrites;
use crate::sync::operation_ids::OperationIds;
use crate::sync::{SyncState, SyncTopic};

#[derive(Debug)]
pub(crate) struct Outbound {
    pub(crate) mapping: Mapping,
    pub(crate) global_projects: GlobalProjects,
    /// How Argo CD here finds the resources of its Applications.
    pub(crate) tracking: RwLock<Tracking>,
    pub(crate) stores: Stores,
    pub(crate) agents: Arc<Agents>,
    pub(crate) metrics: Arc<Metrics>,
    /// Identifies this control plane in events about Applications.
    pub(crate) principal_uid: String,
    /// Writes the copies of autonomous agents' resources.
    pub(crate) reconciler: Arc<Reconciler>,
    pub(crate) digests: DigestCache,
    pub(crate) operation_ids: OperationIds,
    pub(crate) removals: Removals,
    pub(crate) projects: ProjectDeletions,
    pub(crate) foreign_writes: ForeignWrites,
    pub(crate) strays: Strays,
}

impl Outbound {
    /// True if `agent`, a managed agent, must have a copy of `object`, an original as [`Self::as_restricted`] returns it.
    pub(crate) fn concerns(&self, kind: Kind, object: &Object, agent: &AgentName) -> bool {
        self.mapping.concerns(kind, object, agent, |name| self.project(name))
    }

    /// All originals of Argo CD that `agent`, a managed agent, must have copies of.
    pub(crate) fn originals_for(&self, agent: &AgentName) -> Vec<(Kind, Arc<Object>)> {
        let of_kind =
            |kind| self.originals_of_kind(kind, agent).into_iter().map(move |object| (kind, object));
        Kind::of_argocd().flat_map(of_kind).collect()
    }

    /// The originals of one kind that `agent`, a managed agent, must have copies of.
    pub(crate) fn originals_of_kind(&self, kind: Kind, agent: &AgentName) -> Vec<Arc<Object>> {
        let store = self.stores.of(kind);
        let mut originals = if kind == Kind::Application && !self.mapping.by_destination {
            store.in_namespace(agent.as_str())
        } else {
            store.all()
        };
        originals.iter_mut().for_each(|object| *object = self.as_restricted(kind, object));
        originals.retain(|object| self.concerns(kind, object, agent));
        originals
    }

    /// Called by the informers for every change at the control plane.
    pub(crate) fn on_change(&self, kind: Kind, change: &Change) {
        if let Change::Deleted(last) = change {
            self.digests.remove(&last.key(kind));
        }
        if kind.merged_entries().is_some() {
            return self.send_merged(kind, change);
        }
        if kind == Kind::Application && self.may_have_moved(change) {
            self.agents.notify_routing_change();
        }
        if kind == Kind::Application {
            self.send_credentials_for(change);
            self.remember_in_cluster(change);
            self.projects.application_changed(
                self.stores.of(Kind::AppProject),
                &self.mapping.namespace,
                change,
            );
        }
        if let Change::Applied { old, new } = change {
            self.release_recreated(kind, old.as_deref(), new);
            self.remove_late_copy(kind, new);
        }
        if self.is_mirror(kind, change.object()) {
            return self.mirror_changed(kind, change);
        }
        self.removals.original_changed(kind, change, self.stores.of(kind).is_listing());
        self.count_for_absent(kind, change);
        if kind == Kind::GpgKey {
            let keys =
                |object: &Object| object.field("data").and_then(|data| data.as_object().map(|it| it.len()));
            self.metrics.set_gpg_keys(match change {
                Change::Applied { new, .. } => keys(new).unwrap_or_default(),
                Change::Deleted(_) => 0,
            });
        }
        match (kind, change) {
            (Kind::Application, Change::Applied { old, new }) => self.application_applied(old.as_ref(), new),
            (Kind::AppProject, change) => self.project_changed(change),
            (kind, Change::Applied { old, new }) => {
                if kind == Kind::Repository && self.mapping.lacks_project(new) {
                    self.agents.event_recorder.repository_without_project(new);
                }
                for agent in self.receivers(kind) {
                    let before = old.as_ref().filter(|old| self.concerns(kind, old, &agent.name));
                    self.send_change(
                        &agent,
                        kind,
                        before,
                        self.concerns(kind, new, &agent.name).then_some(new),
                    );
                }
                self.metrics.count(kind, if old.is_some() { Verb::Updated } else { Verb::Created });
            }
            (kind, Change::Deleted(last)) => {
                // Agents may still have copies of an original that was labelled `ignore-sync`. They are found only
                // without the label.
                let mut last = Object::clone(last);
                if let Some(labels) = &mut last.metadata.labels {
                    labels.remove(label::IGNORE_SYNC);
                }
                let last = &Arc::new(last);
                for agent in self.affected_agents(kind, last) {
                    self.send_change(&agent, kind, Some(last), None);
                }
                self.metrics.count(kind, Verb::Deleted);
            }
        }
    }

    /// The agent on whose cluster an Application runs, in either mode.
    pub(crate) fn agent_running(&self, application: &Object) -> Option<AgentName> {
        self.mapping.agent_running(application, self.is_mirror(Kind::Application, application))
    }

    /// Clusters keep the entries of an original that is deleted or excluded.
    fn send_merged(&self, kind: Kind, change: &Change) {
        let Change::Applied { old, new } = change else { return };
        if old.as_ref().is_none_or(|old| projection::differs(kind, old, new)) {
            self.affected_agents(kind, new).iter().for_each(|agent| self.send(agent, kind, new, false));
        }
    }

    /// Sends the repositories without a project that an Application is the first of its cluster to use, before the Application.
    /// A comparison finds those that are no longer used.
    fn send_credentials_for(&self, change: &Change) {
        let urls = self.mapping.record_urls(change);
        if urls.is_empty() {
            return;
        }
        let Some(agent) = self.mapping.owner_of_original(change.object()).and_then(|it| self.managed(&it))
        else {
            return;
        };
        for repository in self.stores.of(Kind::Repository).all() {
            if used_urls::is_for_any(&repository, urls.iter())
                && self.concerns(Kind::Repository, &repository, &agent.name)
            {
                self.send(&agent, Kind::Repository, &repository, true);
            }
        }
    }

    /// The resource as this agent must have it now.
    pub(crate) fn seen_by(&self, agent: &Agent, kind: Kind, object: &Object) -> Object {
        let is_called_in_cluster =
            kind == Kind::AppProject && self.is_called_in_cluster(agent, object.name());
        let mut seen = projection::visible_to(kind, object, &agent.name, &self.mapping, is_called_in_cluster);
        if kind == Kind::AppProject {
            agent.state::<Pauses>().close_windows(&mut seen, agent.has(Feature::PauseWitness));
        }
        seen
    }

    fn may_have_moved(&self, change: &Change) -> bool {
        match change {
            Change::Applied { old: Some(old), new } => {
                self.mapping.agent_of_application(old) != self.mapping.agent_of_application(new)
            }
            Change::Applied { old: None, .. } | Change::Deleted(_) => true,
        }
    }

    /// The managed agent of this name, if it has connected since this process started.
    pub(crate) fn managed(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.agents.get(name).filter(|agent| agent.mode == Mode::Managed)
    }

    /// Has the deletion of an Application decided whose agent has not connected since this process started, so that the
    /// deletion limit counts it.
    fn count_for_absent(&self, kind: Kind, change: &Change) {
        let object = change.object();
        let is_deleted = matches!(change, Change::Deleted(_)) || object.is_deleting();
        if kind == Kind::Application
            && is_deleted
            && let Some(owner) = self.mapping.owner_of_original(object)
            && self.agents.get(&owner).is_none()
            && self.agents.cluster_ids.get(&owner).is_some()
        {
            self.removals.ask_about_seen(&owner, object, kind);
        }
    }

    fn affected_agents(&self, kind: Kind, object: &Object) -> Vec<Arc<Agent>> {
        if kind == Kind::Application {
            let owner = self.mapping.owner_of_original(object).and_then(|name| self.managed(&name));
            return owner.map_or_else(|| self.former_agents(object), |owner| vec![owner]);
        }
        self.receivers(kind).filter(|agent| self.concerns(kind, object, &agent.name)).collect()
    }

    /// The agents whose clusters have copies of this kind.
    fn receivers(&self, kind: Kind) -> impl Iterator<Item = Arc<Agent>> {
        self.agents.all().into_iter().filter(move |agent| agent.gets(kind))
    }

    fn application_applied(&self, old: Option<&Arc<Object>>, new: &Arc<Object>) {
        let before = old.and_then(|old| self.mapping.owner_of_original(old));
        let after = self.mapping.owner_of_original(new);
        if before != after && old.is_some_and(|old| named(old) != named(new)) {
            self.removals.application_moved(&new.key(Kind::Application), before.as_ref(), after.as_ref());
        }
        if let (Some(old), Some(before)) = (old, &before)
            && Some(before) != after.as_ref()
            && let Some(agent) = self.managed(before)
        {
            self.send_change(&agent, Kind::Application, Some(old), None);
        }
        if !is_copy_of_agents(new) {
            self.check_destination(old, new, before.as_ref(), after.as_ref());
        }
        let Some(agent) = after.as_ref().and_then(|name| self.agents.get(name)) else {
            return old.into_iter().for_each(|old| self.end_operation_of_stray(old, new));
        };
        // Its destination led nowhere, and the agent may have kept the copy.
        let is_back = old.is_some() && before.is_none();
        let old = old.filter(|_| before == after);
        if agent.mode == Mode::Autonomous {
            if old.is_none() {
                self.agents.event_recorder.not_sent_to_autonomous(&agent.name, new);
            }
            return;
        }
        self.send_project_called_in_cluster(&agent, old, new);
        self.send_change(&agent, Kind::Application, old, Some(new));
        if old.is_none_or(|old| project_of(old) != project_of(new)) {
            self.ask_about_excluding_project(&agent, project_of(new));
        }
        self.send_operation(&agent, old, new);
        if let Some(old) = old {
            self.check_status(&agent, old, new);
        } else if is_back && agent.has(Feature::Resync) {
            self.check_foreign_write(Arc::clone(&agent), Kind::Application, new);
        }
        self.metrics.count(Kind::Application, if old.is_some() { Verb::Updated } else { Verb::Created });
    }

    fn send_change(
        &self,
        agent: &Agent,
        kind: Kind,
        before: Option<&Arc<Object>>,
        after: Option<&Arc<Object>>,
    ) {
        match (before, after) {
            (None, Some(new)) => self.send(agent, kind, new, true),
            (Some(old), Some(new)) if projection::differs(kind, old, new) => {
                self.send(agent, kind, new, false)
            }
            (Some(old), None) => {
                agent.outbox.fill(|outbox| outbox.retract(&old.key(kind)));
                self.removals.ask_about_seen(&agent.name, old, kind);
            }
            _ => {}
        }
    }

    /// Sends an original to a managed agent, or the requests on a copy to an autonomous one. An original Application that is
    /// being deleted is sent only after its deletion was released.
    pub(crate) fn send(&self, agent: &Agent, kind: Kind, original: &Arc<Object>, created: bool) {
        if agent.mode == Mode::Managed
            && kind == Kind::Application
            && original.is_deleting()
            && !self.removals.is_allowed(&original.origin_uid())
        {
            return self.removals.ask_about_seen(&agent.name, original, kind);
        }
        agent.put(kind, original, created);
    }

    /// Tells an agent that may change to another principal which changes are behind an event.
    fn newest_change(&self, agent: &Agent, kind: Kind) -> BTreeMap<String, String> {
        let store = self.stores.of(kind);
        let is_needed =
            agent.has(Feature::Pings) && !kind.is_optional() && store.is_current() && !store.is_listing();
        let newest = || (newest_change(kind).to_owned(), store.newest_change().to_string());
        is_needed.then(newest).into_iter().collect()
    }

    fn report_refusal(&self, agent: &AgentName, kind: Kind, object: &Object, reason: &str) {
        let (namespace, name) = (object.namespace(), object.name());
        tracing::warn!(%agent, namespace, name, reason, "agent refused a resource");
        self.agents.recent_errors.record(Some(agent), &format!("refused {namespace}/{name}: {reason}"));
        if let Some(present) = self.stores.of(kind).get(&object.key(kind)) {
            self.agents.event_recorder.resource_refused(agent, kind, &present, reason);
        }
    }
}

impl Renderer for SyncTopic {
    fn render(&self, key: &Key, item: &Item<Outgoing>) -> Option<Event> {
        let (Key::Resource(key), Outgoing::Object(object)) = (key, item.value()) else { return None };
        let (kind, mode) = (key.kind, key.kind.mode_at(self.agent.mode));
        // It has connected again with other options, or is another release now.
        if !self.agent.knows(kind) {
            return None;
        }
        let mut seen = self.outbound.seen_by(&self.agent, kind, object);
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
            seen.set_field("operation", object.field("operation").cloned());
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
        let mut extensions = self.outbound.newest_change(&self.agent, kind);
        if let Some(keys) = self.agent.removable_keys(key, item) {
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
            principal_uid: (kind == Kind::Application).then(|| self.outbound.principal_uid.clone()),
            extensions,
            payload: Payload::Object(Box::new(seen)),
            kind: event_kind,
            acks_before: 0,
        })
    }

    fn on_acked(&self, acked: &Acked<Outgoing>, lag: Duration, refused: Option<&str>) {
        let (item, metrics) = (&acked.item, &self.outbound.metrics);
        if let Outgoing::Message(event) = item.value()
            && event.kind == EventKind::RequestResourceResync
        {
            self.agent.state::<SyncState>().set_resync_acknowledged(true);
        }
        if let Key::Resource(key) = &acked.key
            && self.outbound.take_answer_about_keys(&self.agent, key, item, refused)
        {
            return;
        }
        self.requests.on_acked(&self.agent, acked);
        if let (Item::Delete(_), Outgoing::Object(last)) = (item, item.value()) {
            self.outbound.removals.acknowledged(&last.origin_uid());
        }
        if let Key::Resource(key) = &acked.key {
            if matches!(item, Item::Delete(_)) {
                self.agent.state::<SyncState>().gone_in_cluster.lock().remove(key);
            }
            // Ignores a state from before the original was deleted or withdrawn from the agent: newer events are waiting.
            if matches!(item, Item::State { .. })
                && refused.is_none()
                && self.outbound.must_have_copy(&self.agent, key)
            {
                self.outbound.removals.release_copy(&self.agent.name, key);
            }
            metrics.record_lag(&self.agent.name, lag);
            self.agent.set_lag(lag);
            if let (Some(reason), Outgoing::Object(object)) = (refused, item.value()) {
                metrics.count_refused(&self.agent.name, item.label(), key.kind);
                self.outbound.report_refusal(&self.agent.name, key.kind, object, reason);
            }
        }
        self.outbound.removals.reconsider();
    }

    fn on_unsendable(&self, event: &Event, reason: &str) {
        if let (Some(kind), Payload::Object(sent)) = (Kind::from_target(&event.target), &event.payload)
            && let Some(original) = self.outbound.stores.of(kind).get(&sent.key(kind))
        {
            self.outbound.agents.event_recorder.cannot_be_sent(&self.agent.name, kind, &original, reason);
        }
    }
}

impl Agent {
    pub(crate) fn put(&self, kind: Kind, object: &Arc<Object>, created: bool) {
        let (key, uid) = (object.key(kind), object.origin_uid());
        self.outbox.fill(|outbox| {
            outbox.cancel_deletion(
                &key,
                |last| matches!(last, Outgoing::Object(last) if last.origin_uid() == uid),
            );
            outbox.put(key, Outgoing::Object(Arc::clone(object)), created);
        });
    }
}
