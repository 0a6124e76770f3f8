//! Puts changes at the control plane into the outboxes of the agents that they affect.

mod opening;
mod operation_requests;
pub(crate) mod projects;

use std::sync::Arc;

use tiphys_core::model::argocd::{label, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_kube::informer::Change;
use tiphys_sync::session::pump::Outgoing;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::projection;
use crate::agents::Agent;
use crate::component::{Component, ResourceChange};
use crate::metrics::{Metrics, Verb};
use crate::routing::mapping::scoped_repository;
use crate::routing::used_urls;
use crate::sync::destinations::Destinations;
use crate::sync::inventory::Inventory;
use crate::sync::operation_ids::OperationIds;
use crate::sync::removals::Removals;

#[derive(Debug)]
pub(crate) struct Outbound {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) removals: Arc<Removals>,
    pub(crate) destinations: Arc<Destinations>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) operation_ids: OperationIds,
    project_deleted: Notify,
}

#[tonic::async_trait]
impl Component for Outbound {
    async fn run(&self, cancel: CancellationToken) {
        let global_projects = cancel.run_until_cancelled(self.end_deleted_global_projects());
        tokio::join!(self.operation_ids.run(&self.inventory.reconciler, cancel.clone()), global_projects);
    }

    fn on_resource(&self, &ResourceChange { kind, change, is_mirror }: &ResourceChange<'_>) {
        if kind.merged_entries().is_some() {
            return self.send_merged(kind, change);
        }
        if kind == Kind::Application {
            if self.may_have_moved(change) {
                self.inventory.agents.notify_routing_change();
            }
            self.send_credentials_for(change);
            self.remember_in_cluster(change);
        }
        if !is_mirror {
            self.original_changed(kind, change);
        }
    }

    fn on_cluster(&self, name: &AgentName) {
        self.send_projects(name);
        let is_routed = self.inventory.mapping.by_destination && self.destinations.registry.is_known(name);
        if let Some(agent) = self.inventory.managed(name).filter(|_| is_routed) {
            for application in self.inventory.originals_of_kind(Kind::Application, name) {
                self.send(&agent, Kind::Application, &application, true);
            }
        }
    }

    fn on_hold(&self, name: &AgentName, key: &ResourceKey, was_withheld: bool) {
        let Some(agent) = self.inventory.managed(name) else { return };
        let Some(original) = self.inventory.original_for(&agent, key) else { return };
        self.send(&agent, key.kind, &original, was_withheld);
        if was_withheld {
            self.resend_requests(&agent, &original);
        }
    }
}

impl Outbound {
    pub(crate) fn new(
        inventory: Arc<Inventory>,
        removals: Arc<Removals>,
        destinations: Arc<Destinations>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            inventory,
            removals,
            destinations,
            metrics,
            operation_ids: OperationIds::default(),
            project_deleted: Notify::new(),
        }
    }

    fn original_changed(&self, kind: Kind, change: &Change) {
        if kind == Kind::GpgKey {
            let keys =
                |object: &Object| object.field("data").and_then(|data| data.as_object().map(|it| it.len()));
            self.metrics.set_gpg_keys(match change {
                Change::Applied { new, .. } => keys(new).unwrap_or_default(),
                Change::Deleted(_) => 0,
            });
        }
        if kind == Kind::Repository {
            self.send_projects_of_repository(change);
        }
        match (kind, change) {
            (Kind::Application, Change::Applied { old, new }) => self.application_applied(old.as_ref(), new),
            (Kind::AppProject, change) => self.project_changed(change),
            (kind, Change::Applied { old, new }) => {
                if kind == Kind::Repository && self.inventory.mapping.lacks_project(new) {
                    self.inventory.agents.event_recorder.repository_without_project(new);
                }
                for agent in self.receivers(kind) {
                    let before = old.as_ref().filter(|old| self.inventory.concerns(kind, old, &agent.name));
                    self.send_change(
                        &agent,
                        kind,
                        before,
                        self.inventory.concerns(kind, new, &agent.name).then_some(new),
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

    /// On a cluster without Git access, an AppProject lists its project-scoped repositories.
    fn send_projects_of_repository(&self, change: &Change) {
        let (before, after) = match change {
            Change::Applied { old, new } => {
                (old.as_deref().and_then(scoped_repository), scoped_repository(new))
            }
            Change::Deleted(last) => (scoped_repository(last), None),
        };
        if before == after || self.inventory.mapping.rendered.is_empty() {
            return;
        }
        for project in before.into_iter().chain(after).filter_map(|(name, _)| self.inventory.project(&name)) {
            for agent in self.affected_agents(Kind::AppProject, &project) {
                if self.inventory.mapping.renders_for(&agent.name) {
                    self.send(&agent, Kind::AppProject, &project, false);
                }
            }
        }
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
        let urls = self.inventory.mapping.record_urls(change);
        if urls.is_empty() {
            return;
        }
        let Some(agent) = self
            .inventory
            .mapping
            .owner_of_original(change.object())
            .and_then(|it| self.inventory.managed(&it))
        else {
            return;
        };
        for repository in self.inventory.stores.of(Kind::Repository).all() {
            if used_urls::is_for_any(&repository, urls.iter())
                && self.inventory.concerns(Kind::Repository, &repository, &agent.name)
            {
                self.send(&agent, Kind::Repository, &repository, true);
            }
        }
    }

    fn may_have_moved(&self, change: &Change) -> bool {
        match change {
            Change::Applied { old: Some(old), new } => {
                self.inventory.mapping.agent_of_application(old)
                    != self.inventory.mapping.agent_of_application(new)
            }
            Change::Applied { old: None, .. } | Change::Deleted(_) => true,
        }
    }

    fn affected_agents(&self, kind: Kind, object: &Object) -> Vec<Arc<Agent>> {
        if kind == Kind::Application {
            let owner = self
                .inventory
                .mapping
                .owner_of_original(object)
                .and_then(|name| self.inventory.managed(&name));
            return owner.map_or_else(|| self.destinations.former_agents(object), |owner| vec![owner]);
        }
        self.receivers(kind).filter(|agent| self.inventory.concerns(kind, object, &agent.name)).collect()
    }

    /// The agents whose clusters have copies of this kind.
    fn receivers(&self, kind: Kind) -> impl Iterator<Item = Arc<Agent>> {
        self.inventory.agents.all().into_iter().filter(move |agent| agent.gets(kind))
    }

    fn application_applied(&self, old: Option<&Arc<Object>>, new: &Arc<Object>) {
        let before = old.and_then(|old| self.inventory.mapping.owner_of_original(old));
        let after = self.inventory.mapping.owner_of_original(new);
        if let (Some(old), Some(before)) = (old, &before)
            && Some(before) != after.as_ref()
            && let Some(agent) = self.inventory.managed(before)
        {
            self.send_change(&agent, Kind::Application, Some(old), None);
        }
        let Some(agent) = after.as_ref().and_then(|name| self.inventory.agents.get(name)) else {
            return old.into_iter().for_each(|old| self.end_operation_of_unrouted(old, new));
        };
        let old = old.filter(|_| before == after);
        if agent.mode == Mode::Autonomous {
            if old.is_none() {
                self.inventory.agents.event_recorder.not_sent_to_autonomous(&agent.name, new);
            }
            return;
        }
        self.send_project_called_in_cluster(&agent, old, new);
        self.send_change(&agent, Kind::Application, old, Some(new));
        if old.is_none_or(|old| project_of(old) != project_of(new)) {
            self.ask_about_excluding_project(&agent, project_of(new));
        }
        self.send_operation(&agent, old, new);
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
            && !self.removals.is_allowed(&agent.name, &original.origin_uid())
        {
            return self.removals.ask_about_seen(&agent.name, original, kind);
        }
        put(agent, kind, original, created);
    }
}

/// Sends the state of an object, without asking whether its deletion is released.
pub(crate) fn put(agent: &Agent, kind: Kind, object: &Arc<Object>, created: bool) {
    let (key, uid) = (object.key(kind), object.origin_uid());
    agent.outbox.fill(|outbox| {
        outbox
            .cancel_deletion(&key, |last| matches!(last, Outgoing::Object(last) if last.origin_uid() == uid));
        outbox.put(key, Outgoing::Object(Arc::clone(object)), created);
    });
}
