//! Puts changes at the control plane into the outboxes of the agents that they affect.

mod opening;
mod operation_requests;
pub(crate) mod projects;
mod repositories;

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Map, Value};
use tiphys_kube::informer::Change;
use tiphys_model::argocd::{label, project_of};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::spec::projection;
use crate::component::{Component, ResourceChange};
use crate::fleet::sessions::{Agent, SessionHandle};
use crate::metrics::{Metrics, Verb};
use crate::routing::mapping::scoped_repository;
use crate::routing::status_queue::Urgency;
use crate::routing::used_urls;
use crate::sync::deletion::delays::DeletionDelays;
use crate::sync::deletion::ledger::DeletionLedger;
use crate::sync::operations::ids::OperationIds;
use crate::sync::spec::inventory::Inventory;
use crate::sync::status::destinations::Destinations;

/// Whether the state of an object is queued as a creation, for an agent that may lack a copy, or as an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendAs {
    /// The agent may not have a copy yet.
    Create,
    /// The agent is expected to have a copy.
    Update,
}

/// The component that turns changes at the control plane into messages for agents.
#[derive(Debug)]
pub(crate) struct Outbound {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) ledger: Arc<DeletionLedger>,
    pub(crate) destinations: Arc<Destinations>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) operation_ids: OperationIds,
    pub(crate) deletion_delays: DeletionDelays,
    /// Notified at each deletion of an AppProject, which makes deleted global projects stay in force for longer.
    project_deleted: Notify,
    /// The agents whose manifests the control plane rendered when their cluster Secrets were last seen.
    rendered: Mutex<BTreeSet<AgentName>>,
}

#[tonic::async_trait]
impl Component for Outbound {
    async fn run(&self, cancel: CancellationToken) {
        self.date_requests_from_downtime();
        let global_projects = cancel.run_until_cancelled(self.end_deleted_global_projects());
        let deletions = cancel.run_until_cancelled(self.send_delayed_deletions());
        let operation_ids = self.operation_ids.run(self.inventory.reconciler(), cancel.clone());
        tokio::join!(operation_ids, global_projects, deletions);
    }

    /// Sends the change of a resource to the agents that it affects. The copies of autonomous agents have their own component.
    fn on_resource(&self, &ResourceChange { kind, change, is_autonomous_copy }: &ResourceChange<'_>) {
        if kind.merged_entries().is_some() {
            self.send_merged(kind, change);
            return;
        }
        if kind == Kind::Application {
            if self.may_have_moved(change) {
                self.inventory.agents().notify_routing_change();
            }
            self.send_credentials_for(change);
            self.remember_in_cluster(change);
            self.date_request_for_absent_agent(change);
        }
        if !is_autonomous_copy {
            self.original_changed(kind, change);
        }
    }

    /// Sends the settings ahead of the resync, which would deliver them among the Applications. A new cluster's first syncs need
    /// them, because they can exclude resources and turn on impersonation.
    fn on_connect(&self, session: &SessionHandle, _: &ClusterClaims) {
        if session.agent.has(Feature::AsksForSettings) {
            self.send_settings(&session.agent.name);
        }
    }

    fn on_cluster(&self, name: &AgentName) {
        self.send_settings(name);
        self.send_projects(name);
        self.follow_rendering(name);
        // With destination-based mapping, the changed cluster Secret may lead further Applications to the agent.
        let is_routed = self.inventory.mapping().by_destination && self.destinations.registry.is_known(name);
        if is_routed && let Some(agent) = self.inventory.managed(name) {
            for application in self.inventory.originals_of_kind(Kind::Application, name) {
                self.send(&agent, Kind::Application, &application, SendAs::Create);
            }
        }
    }

    fn on_hold(&self, name: &AgentName, key: &ResourceKey, was_withheld: bool) {
        let Some(agent) = self.inventory.managed(name) else { return };
        let Some(original) = self.inventory.original_for(&agent, key) else { return };
        let send_as = if was_withheld { SendAs::Create } else { SendAs::Update };
        self.send(&agent, key.kind, &original, send_as);
        if was_withheld {
            self.resend_requests(&agent, &original);
        }
    }
}

impl Outbound {
    pub(crate) fn new(
        inventory: Arc<Inventory>,
        ledger: Arc<DeletionLedger>,
        destinations: Arc<Destinations>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            deletion_delays: DeletionDelays::new(inventory.clone(), ledger.clone()),
            inventory,
            ledger,
            destinations,
            metrics,
            operation_ids: OperationIds::default(),
            project_deleted: Notify::new(),
            rendered: Mutex::default(),
        }
    }

    /// Sends each delayed deletion when its delay has ended or changed. Never returns.
    async fn send_delayed_deletions(&self) {
        loop {
            for (agent, key) in self.deletion_delays.next_changed().await {
                self.on_hold(&agent, &key, false);
                self.inventory.status_queue().push(key, Urgency::Paced);
            }
        }
    }

    /// Sends the change of an original to the agents that it affects.
    fn original_changed(&self, kind: Kind, change: &Change) {
        if kind == Kind::GpgKey {
            self.metrics.set_gpg_keys(count_gpg_keys(change));
        }
        if kind == Kind::Repository {
            self.send_projects_of_repository(change);
            self.review_all_credential_notices();
        }
        match (kind, change) {
            (Kind::Application, Change::Applied { old, new }) => self.application_applied(old.as_ref(), new),
            (Kind::AppProject, change) => self.project_changed(change),
            (kind, Change::Applied { old, new }) => self.secret_or_map_applied(kind, old.as_ref(), new),
            (kind, Change::Deleted(last)) => self.original_deleted(kind, last),
        }
    }

    /// Sends a new or changed Secret or ConfigMap to its agents. For agents that it no longer belongs to, it queues the
    /// question whether their copies are to be deleted.
    fn secret_or_map_applied(&self, kind: Kind, old: Option<&Arc<Object>>, new: &Arc<Object>) {
        if kind == Kind::Repository && self.inventory.mapping().lacks_project(new) {
            self.inventory.agents().event_recorder.repository_without_project(new);
        }
        for agent in self.receivers(kind) {
            let before = old.filter(|old| self.inventory.belongs_to(kind, old, &agent.name));
            let after = self.inventory.belongs_to(kind, new, &agent.name).then_some(new);
            self.send_change(&agent, kind, before, after);
        }
        self.metrics.count(kind, if old.is_some() { Verb::Updated } else { Verb::Created });
    }

    /// Queues the question whether to delete its copy, for each agent that may have one of a deleted original.
    fn original_deleted(&self, kind: Kind, last: &Object) {
        // Agents may still have copies of an original that was labelled `ignore-sync`. They are found only without the
        // label.
        let mut last = last.clone();
        if let Some(labels) = &mut last.metadata.labels {
            labels.remove(label::IGNORE_SYNC);
        }
        let last = Arc::new(last);
        for agent in self.affected_agents(kind, &last) {
            self.send_change(&agent, kind, Some(&last), None);
        }
        self.metrics.count(kind, Verb::Deleted);
    }

    /// Sends the AppProject of a changed project-scoped repository to the clusters without Git access, because their
    /// copies of the project list the repository's URL.
    fn send_projects_of_repository(&self, change: &Change) {
        let (before, after) = match change {
            Change::Applied { old, new } => {
                (old.as_deref().and_then(scoped_repository), scoped_repository(new))
            }
            Change::Deleted(last) => (scoped_repository(last), None),
        };
        if before == after {
            return;
        }
        for project in before.into_iter().chain(after).filter_map(|(name, _)| self.inventory.project(&name)) {
            for agent in self.affected_agents(Kind::AppProject, &project) {
                if self.inventory.lacks_repositories(&agent) {
                    self.send(&agent, Kind::AppProject, &project, SendAs::Update);
                }
            }
        }
    }

    /// Sends a ConfigMap whose entries are merged into those of the clusters. Its deletion is not sent, so clusters keep
    /// the entries.
    fn send_merged(&self, kind: Kind, change: &Change) {
        let Change::Applied { old, new } = change else { return };
        if old.as_ref().is_none_or(|old| projection::differs(kind, old, new)) {
            for agent in self.affected_agents(kind, new) {
                self.send(&agent, kind, new, SendAs::Update);
            }
        }
    }

    /// Sends an agent Argo CD's settings again, because their exclusions and inclusions depend on the URL of its cluster.
    fn send_settings(&self, name: &AgentName) {
        let Some(agent) = self.inventory.managed(name).filter(|agent| agent.gets(Kind::Settings)) else {
            return;
        };
        for settings in self.inventory.originals_of_kind(Kind::Settings, name) {
            self.send(&agent, Kind::Settings, &settings, SendAs::Update);
        }
    }

    /// Sends the repositories without a project that a changed Application is the first on its cluster to use.
    ///
    /// They are sent ahead of the Application. A resync finds those that are no longer used.
    fn send_credentials_for(&self, change: &Change) {
        let urls = self.inventory.mapping().record_urls(change);
        if urls.is_empty() {
            return;
        }
        let owner = self.inventory.mapping().owner_after_handovers(change.object());
        let Some(agent) = owner.and_then(|name| self.inventory.managed(&name)) else { return };
        for repository in self.inventory.store(Kind::Repository).all() {
            if used_urls::is_for_any(&repository, urls.iter())
                && self.inventory.belongs_to(Kind::Repository, &repository, &agent.name)
            {
                self.send(&agent, Kind::Repository, &repository, SendAs::Create);
            }
        }
    }

    /// Returns the managed agent that an Application belongs to, if that has connected since this process started.
    fn managed_owner(&self, application: &Object) -> Option<Arc<Agent>> {
        let name = self.inventory.mapping().owner_of_original(application)?;
        self.inventory.managed(&name)
    }

    /// Returns true if this change creates or deletes an Application, or gives it another agent.
    fn may_have_moved(&self, change: &Change) -> bool {
        match change {
            Change::Applied { old: Some(old), new } => {
                self.inventory.mapping().agent_of_application(old)
                    != self.inventory.mapping().agent_of_application(new)
            }
            Change::Applied { old: None, .. } | Change::Deleted(_) => true,
        }
    }

    /// Returns the agents that have, or may still have, a copy of this original.
    fn affected_agents(&self, kind: Kind, object: &Object) -> Vec<Arc<Agent>> {
        if kind == Kind::Application {
            return match self.managed_owner(object) {
                Some(owner) => vec![owner],
                None => self.destinations.former_agents(object),
            };
        }
        self.receivers(kind).filter(|agent| self.inventory.belongs_to(kind, object, &agent.name)).collect()
    }

    /// Returns the agents whose clusters get copies of this kind.
    fn receivers(&self, kind: Kind) -> impl Iterator<Item = Arc<Agent>> {
        self.inventory.agents().all().into_iter().filter(move |agent| agent.gets(kind))
    }

    /// Sends a new or changed Application to its managed agent, with its requested operation. If it had another agent before,
    /// queues the question whether the copy there is to be deleted. An autonomous agent is sent nothing: an Application
    /// that is new for it gets a warning Event.
    fn application_applied(&self, old: Option<&Arc<Object>>, new: &Arc<Object>) {
        let former_owner = old.and_then(|old| self.inventory.mapping().owner_of_original(old));
        let owner = self.inventory.mapping().owner_of_original(new);
        let has_new_owner = former_owner != owner;
        if has_new_owner
            && let Some(former_agent) = former_owner.and_then(|name| self.inventory.managed(&name))
        {
            self.send_change(&former_agent, Kind::Application, old, None);
        }

        let Some(agent) = owner.and_then(|name| self.inventory.agents().get(&name)) else {
            if let Some(old) = old {
                self.end_operation_of_unrouted(old, new);
            }
            return;
        };
        // For its new agent, a moved Application is a new one.
        let old = if has_new_owner { None } else { old };
        if agent.mode == Mode::Autonomous {
            if old.is_none() {
                self.inventory.agents().event_recorder.not_sent_to_autonomous(&agent.name, new);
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

    /// Sends one agent the change of an original, unless no part that agents see has changed. `before` or `after` is `None` if
    /// the original did not or does not belong to the agent. A copy is never deleted here: it is queued for `DeletionController`, which
    /// decides about that.
    fn send_change(
        &self,
        agent: &Agent,
        kind: Kind,
        before: Option<&Arc<Object>>,
        after: Option<&Arc<Object>>,
    ) {
        match (before, after) {
            (None, Some(new)) => self.send(agent, kind, new, SendAs::Create),
            (Some(old), Some(new)) if projection::differs(kind, old, new) => {
                self.send(agent, kind, new, SendAs::Update);
            }
            (Some(old), None) => {
                agent.outbox.fill(|outbox| outbox.retract(&old.key(kind)));
                self.ledger.ask_about_seen(&agent.name, old, kind);
            }
            _ => {}
        }
    }

    /// Queues an object for an agent: an original for a managed one, or a copy with a user's request for an autonomous one.
    ///
    /// An original Application with a deletion timestamp makes the agent delete its copy. So it is sent only if its deletion has
    /// passed the limit or was confirmed, and otherwise the copy is queued for `DeletionController`, which decides about that.
    pub(crate) fn send(&self, agent: &Agent, kind: Kind, original: &Arc<Object>, send_as: SendAs) {
        if agent.mode == Mode::Managed
            && kind == Kind::Application
            && original.is_deleting()
            && !self.ledger.is_allowed(&agent.name, &original.origin_uid())
        {
            self.ledger.ask_about_seen(&agent.name, original, kind);
            return;
        }
        put(agent, kind, original, send_as);
        // After a restart, only the resync finds the edits that a pause holds.
        if kind == Kind::Application && agent.outbox.read(|outbox| outbox.holds(&kind.target())) {
            self.inventory.status_queue().push(original.key(kind), Urgency::Paced);
        }
    }
}

/// Returns how many keys the ConfigMap of GPG keys has after this change.
fn count_gpg_keys(change: &Change) -> usize {
    match change {
        Change::Applied { new, .. } => new.field("data").and_then(Value::as_object).map_or(0, Map::len),
        Change::Deleted(_) => 0,
    }
}

/// Queues the state of an object for an agent, without checking whether its deletion is released. A queued deletion of
/// the same object is cancelled.
pub(crate) fn put(agent: &Agent, kind: Kind, object: &Arc<Object>, send_as: SendAs) {
    let key = object.key(kind);
    let uid = object.origin_uid();
    agent.outbox.fill(|outbox| {
        outbox
            .cancel_deletion(&key, |last| matches!(last, Outgoing::Object(last) if last.origin_uid() == uid));
        outbox.put(key, Outgoing::Object(Arc::clone(object)), send_as == SendAs::Create);
    });
}
