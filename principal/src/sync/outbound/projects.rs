//! Sends AppProjects and their repositories, also a project that excludes the cluster if an Application there names it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tiphys_core::model::argocd::{DEFAULT_PROJECT, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object};
use tiphys_kube::informer::Change;
use tiphys_sync::session::features::Feature;

use super::Outbound;
use crate::agents::Agent;
use crate::metrics::Verb;
use crate::pause::agent_pauses::Pauses;
use crate::routing::global_projects::Setting;
use crate::routing::mapping::{Rule, project_of_repository};
use crate::sync::SyncState;
use crate::sync::inventory::projects::names_in_cluster;

/// A deleted global project stays in force until no AppProject was deleted for this long. If all are deleted by mistake, the
/// copies that clusters keep then have its restrictions.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

impl Outbound {
    /// Called for each change of an Application. Its agent may keep the copy when it is gone, which then needs the same windows.
    pub(crate) fn remember_in_cluster(&self, change: &Change) {
        let application = change.object();
        if !self.inventory.mapping.by_destination
            && let Some(agent) = self
                .inventory
                .mapping
                .owner_of_original(application)
                .and_then(|name| self.inventory.managed(&name))
        {
            let (state, key) = (agent.state::<SyncState>(), application.key(Kind::Application));
            match matches!(change, Change::Deleted(_)) && names_in_cluster(application) {
                true => state.gone_in_cluster.lock().insert(key, project_of(application).to_owned()),
                false => state.gone_in_cluster.lock().remove(&key),
            };
        }
    }

    /// Sends the AppProject before an Application that may be its first one with the destination `in-cluster`: the windows
    /// have to be there before Argo CD syncs it. A comparison finds other changes.
    pub(crate) fn send_project_called_in_cluster(
        &self,
        agent: &Agent,
        old: Option<&Arc<Object>>,
        new: &Arc<Object>,
    ) {
        let is_same = |old: &Arc<Object>| names_in_cluster(old) && project_of(old) == project_of(new);
        if !self.inventory.mapping.by_destination
            && names_in_cluster(new)
            && !old.is_some_and(is_same)
            && let Some(project) = self.inventory.project(project_of(new))
            && self.inventory.concerns(Kind::AppProject, &project, &agent.name)
        {
            self.send(agent, Kind::AppProject, &project, false);
        }
    }

    pub(crate) fn project_changed(&self, change: &Change) {
        let (old, new) = match change {
            Change::Applied { old, new } => (old.as_ref(), Some(new)),
            Change::Deleted(last) => (Some(last), None),
        };
        let (setting, changed) = (self.inventory.global_projects.setting(), change.object().name());
        let is_global = setting.names().any(|name| name == changed);
        let deleted = match change {
            Change::Applied { .. } => self.inventory.global_projects.deleted.lock().remove(changed),
            Change::Deleted(last) => {
                self.inventory
                    .global_projects
                    .deleted
                    .lock()
                    .extend(is_global.then(|| (changed.to_owned(), Arc::clone(last))));
                self.project_deleted.notify_one();
                Some(Arc::clone(last))
            }
        };
        let find = |name: &str, state: Option<&Arc<Object>>| match name == changed {
            true => state.or(deleted.as_ref()).cloned(),
            false => self.inventory.global_project(name),
        };
        let before = |project: &Arc<Object>| self.inventory.merge(&setting, project, |name| find(name, old));
        let after = |project: &Arc<Object>| self.inventory.merge(&setting, project, |name| find(name, new));
        self.send_project(old.map(before).as_ref(), new.map(after).as_ref());
        if is_global {
            self.send_restrictions(before, after);
        }
        self.metrics.count(
            Kind::AppProject,
            match (old, new) {
                (None, Some(_)) => Verb::Created,
                (_, Some(_)) => Verb::Updated,
                (_, None) => Verb::Deleted,
            },
        );
    }

    /// Called when Argo CD's setting of global projects was read.
    pub(crate) fn global_projects_changed(&self, former: &Setting, present: &Setting) {
        self.send_restrictions(
            |project| self.inventory.merge(former, project, |name| self.inventory.global_project(name)),
            |project| self.inventory.merge(present, project, |name| self.inventory.global_project(name)),
        );
    }

    /// Sends the AppProjects whose restrictions have changed with their global projects.
    fn send_restrictions(
        &self,
        before: impl Fn(&Arc<Object>) -> Arc<Object>,
        after: impl Fn(&Arc<Object>) -> Arc<Object>,
    ) {
        for project in self.inventory.stores.of(Kind::AppProject).all() {
            let (before, after) = (before(&project), after(&project));
            if before.data != after.data {
                self.send_project(Some(&before), Some(&after));
            }
        }
    }

    /// Sends managed agents a change of an AppProject, and of what depends on it.
    fn send_project(&self, old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) {
        let Some(name) = new.or(old).map(|project| project.name()) else { return };
        let repositories: Vec<Arc<Object>> = self
            .inventory
            .stores
            .of(Kind::Repository)
            .all()
            .into_iter()
            .filter(|repository| project_of_repository(repository).as_deref() == Some(name))
            .collect();
        let named = || self.inventory.stores.applications().all().iter().any(|it| project_of(it) == name);
        let is_new_and_used = old.is_none() && named();
        for agent in self.inventory.agents.of_mode(Mode::Managed) {
            let before = old.filter(|old| self.inventory.mapping.project_matches(old, &agent.name));
            let after = new.filter(|new| self.inventory.mapping.project_matches(new, &agent.name));
            self.send_change(&agent, Kind::AppProject, before, after);
            if is_new_and_used && after.is_none() {
                self.ask_about_excluding_project(&agent, name);
            }
            // An agent needs a repository only if it has the repository's project.
            for repository in repositories.iter().filter(|_| !agent.has(Feature::Manifests)) {
                let had =
                    self.inventory.mapping.repository_matches(repository, &agent.name, |_| before.cloned());
                let has =
                    self.inventory.mapping.repository_matches(repository, &agent.name, |_| after.cloned());
                if had != has {
                    self.send_change(
                        &agent,
                        Kind::Repository,
                        had.then_some(repository),
                        has.then_some(repository),
                    );
                }
            }
        }
    }

    /// Sends a managed agent its AppProjects again, because Argo CD's name for its cluster or the pauses of the fleet have
    /// changed. The next comparison corrects copies from autonomous agents, and projects that the agent no longer needs.
    pub(crate) fn send_projects(&self, name: &AgentName) {
        let Some(agent) = self.inventory.managed(name) else { return };
        let projects = self.inventory.originals_of_kind(Kind::AppProject, name);
        projects.iter().for_each(|project| self.send(&agent, Kind::AppProject, project, false));
        let pauses = agent.state::<Pauses>();
        if pauses.may_have_unsent() {
            let applications = self.inventory.originals_of_kind(Kind::Application, name);
            let used: BTreeSet<&str> = applications.iter().map(|it| project_of(it)).collect();
            pauses.set_unsent(used.into_iter().filter(|used| projects.iter().all(|it| it.name() != *used)));
        }
    }

    /// An Application of this agent may name an AppProject that excludes its cluster. Argo CD there then needs the project,
    /// to report the reason that it would report at the control plane. Clusters have a `default` of their own.
    pub(crate) fn ask_about_excluding_project(&self, agent: &Agent, name: &str) {
        let is_excluding = |project: &Arc<Object>| {
            let rule = self.inventory.missing_rule(Kind::AppProject, project, &agent.name);
            matches!(rule, Some(Rule::Destination | Rule::NotDenied | Rule::SourceNamespace))
                && !self.inventory.is_mirror(Kind::AppProject, project)
                && self.inventory.is_needed(name, &agent.name)
        };
        if name != DEFAULT_PROJECT
            && agent.has(Feature::ExcludingProjects)
            && let Some(project) = self.inventory.project(name).filter(is_excluding)
        {
            self.removals.ask_about_seen(&agent.name, &project, Kind::AppProject);
        }
    }

    /// See [`QUIET_PERIOD`]. Never returns.
    pub(super) async fn end_deleted_global_projects(&self) {
        loop {
            self.project_deleted.notified().await;
            while tokio::time::timeout(QUIET_PERIOD, self.project_deleted.notified()).await.is_ok() {}
            let (setting, ended) = (
                self.inventory.global_projects.setting(),
                std::mem::take(&mut *self.inventory.global_projects.deleted.lock()),
            );
            let find = |name: &str| self.inventory.stored_project(name).or_else(|| ended.get(name).cloned());
            self.send_restrictions(
                |project| self.inventory.merge(&setting, project, find),
                |project| self.inventory.as_restricted(Kind::AppProject, project),
            );
        }
    }
}
