//! AppProjects as clusters need them: with the restrictions of their global projects, and also if an Application names
//! one that excludes its cluster.
//!
//! Also completes the deletion of AppProjects that have Argo CD's finalizer. Normally Argo CD's application controller
//! removes the finalizer once no Application uses the project. The control plane has no application controller, so the
//! principal does it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::api::ListParams;
use kube::core::Request;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tiphys_shared::kube::informer::{Change, Store};
use tiphys_shared::kube::kinds;
use tiphys_shared::kube::lists::list_fields;
use tiphys_shared::model::argocd::{DEFAULT_PROJECT, project_of, project_or_default};
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_shared::process::work_queue::WorkQueue;
use tiphys_shared::protocol::finalizers;
use tiphys_shared::protocol::ownership::Decision;
use tiphys_shared::session::features::Feature;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Outbound;
use crate::agents::Agent;
use crate::metrics::Verb;
use crate::pause::agent_pauses::Pauses;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::global_projects::Setting;
use crate::routing::mapping::{Rule, project_of_repository};
use crate::sync::SyncState;
use crate::sync::destinations::named;

/// Pause before a retry, and between checks of a project that is still used: the informer does not report the changes of
/// Applications that this process writes itself.
const PAUSE: Duration = Duration::from_secs(5);
/// A deleted global project stays in force until no AppProject was deleted for this long. If all are deleted by mistake, the
/// copies that clusters keep then have its restrictions.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// AppProjects that are being deleted, and whose finalizer may be removable.
#[derive(Debug, Default)]
pub(crate) struct ProjectDeletions {
    checks: WorkQueue<ResourceKey, ()>,
    /// Deleted global projects that are still in force, by name.
    global: Mutex<BTreeMap<String, Arc<Object>>>,
    deleted: Notify,
}

impl ProjectDeletions {
    pub(crate) fn check(&self, project: ResourceKey) {
        self.checks.enqueue(project, ());
    }

    /// Called when an Application was deleted or changed, because it may have been the last one that used its project.
    pub(crate) fn application_changed(&self, projects: &Store, namespace: &str, change: &Change) {
        let before = match change {
            Change::Applied { old, .. } => old.as_ref(),
            Change::Deleted(last) => Some(last),
        };
        if let Some(project) = before.map(|application| project_of(application)) {
            let key = ResourceKey::new(Kind::AppProject, namespace, project);
            if projects.get(&key).is_some_and(|project| project.is_deleting()) {
                self.check(key);
            }
        }
    }
}

fn names_in_cluster(application: &Object) -> bool {
    named(application).is_some_and(|named| ClusterNames::in_cluster().is_meant_by(named))
}

/// The field of an Application that names its AppProject.
#[derive(Deserialize)]
struct ProjectReference {
    spec: SpecWithProject,
}

#[derive(Deserialize)]
struct SpecWithProject {
    project: Option<String>,
}

impl Outbound {
    /// True if an Application of this project names the agent's cluster `in-cluster`, as users of argocd-agent write. Sync
    /// windows and service accounts for this name then apply to it.
    pub(crate) fn is_called_in_cluster(&self, agent: &Agent, project: &str) -> bool {
        let is_one =
            |application: &Arc<Object>| project_of(application) == project && names_in_cluster(application);
        !self.mapping.by_destination
            && (self.stores.applications().in_namespace(agent.name.as_str()).iter().any(is_one)
                || agent.state::<SyncState>().gone_in_cluster.lock().values().any(|it| it == project))
    }

    /// Called for each change of an Application. Its agent may keep the copy when it is gone, which then needs the same windows.
    pub(crate) fn remember_in_cluster(&self, change: &Change) {
        let application = change.object();
        if !self.mapping.by_destination
            && let Some(agent) =
                self.mapping.owner_of_original(application).and_then(|name| self.managed(&name))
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
        if !self.mapping.by_destination
            && names_in_cluster(new)
            && !old.is_some_and(is_same)
            && let Some(project) = self.project(project_of(new))
            && self.concerns(Kind::AppProject, &project, &agent.name)
        {
            self.send(agent, Kind::AppProject, &project, false);
        }
    }

    fn stored_project(&self, name: &str) -> Option<Arc<Object>> {
        let namespace = self.mapping.namespace.as_str();
        self.stores.of(Kind::AppProject).get(&ResourceKey::new(Kind::AppProject, namespace, name))
    }

    fn global_project(&self, name: &str) -> Option<Arc<Object>> {
        self.stored_project(name).or_else(|| self.projects.global.lock().get(name).cloned())
    }

    /// The AppProject of this name, with the restrictions of its global projects.
    pub(crate) fn project(&self, name: &str) -> Option<Arc<Object>> {
        Some(self.as_restricted(Kind::AppProject, &self.stored_project(name)?))
    }

    /// An original from the stores as agents have to see it: an AppProject has the restrictions of its global projects.
    pub(crate) fn as_restricted(&self, kind: Kind, original: &Arc<Object>) -> Arc<Object> {
        match kind {
            Kind::AppProject => {
                self.merge(&self.global_projects.setting(), original, |name| self.global_project(name))
            }
            Kind::Application
            | Kind::Repository
            | Kind::GpgKey
            | Kind::FleetKeys
            | Kind::KnownHosts
            | Kind::TlsCerts
            | Kind::Settings => Arc::clone(original),
        }
    }

    /// An AppProject as Argo CD applies it: with the clusters that name it, and with the global projects that `find` returns.
    fn merge(
        &self,
        setting: &Setting,
        project: &Arc<Object>,
        find: impl Fn(&str) -> Option<Arc<Object>>,
    ) -> Arc<Object> {
        let mut merged = setting.merge(project, find);
        let own = self.mapping.clusters.destinations_of(project.name());
        if !own.is_empty()
            && let Some(Value::Object(spec)) = Arc::make_mut(&mut merged).data.get_mut("spec")
        {
            let listed = spec.get("destinations").and_then(Value::as_array).cloned().unwrap_or_default();
            spec.insert("destinations".to_owned(), [listed, own].concat().into());
        }
        merged
    }

    pub(crate) fn project_changed(&self, change: &Change) {
        let (old, new) = match change {
            Change::Applied { old, new } => (old.as_ref(), Some(new)),
            Change::Deleted(last) => (Some(last), None),
        };
        if let Some(new) = new.filter(|new| new.is_deleting()) {
            self.projects.check(new.key(Kind::AppProject));
        }
        let (setting, changed) = (self.global_projects.setting(), change.object().name());
        let is_global = setting.names().any(|name| name == changed);
        let deleted = match change {
            Change::Applied { .. } => self.projects.global.lock().remove(changed),
            Change::Deleted(last) => {
                self.projects.global.lock().extend(is_global.then(|| (changed.to_owned(), Arc::clone(last))));
                self.projects.deleted.notify_one();
                Some(Arc::clone(last))
            }
        };
        let find = |name: &str, state: Option<&Arc<Object>>| match name == changed {
            true => state.or(deleted.as_ref()).cloned(),
            false => self.global_project(name),
        };
        let before = |project: &Arc<Object>| self.merge(&setting, project, |name| find(name, old));
        let after = |project: &Arc<Object>| self.merge(&setting, project, |name| find(name, new));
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
            |project| self.merge(former, project, |name| self.global_project(name)),
            |project| self.merge(present, project, |name| self.global_project(name)),
        );
    }

    /// Sends the AppProjects whose restrictions have changed with their global projects.
    fn send_restrictions(
        &self,
        before: impl Fn(&Arc<Object>) -> Arc<Object>,
        after: impl Fn(&Arc<Object>) -> Arc<Object>,
    ) {
        for project in self.stores.of(Kind::AppProject).all() {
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
            .stores
            .of(Kind::Repository)
            .all()
            .into_iter()
            .filter(|repository| project_of_repository(repository).as_deref() == Some(name))
            .collect();
        let named = || self.stores.applications().all().iter().any(|it| project_of(it) == name);
        let is_new_and_used = old.is_none() && named();
        for agent in self.agents.of_mode(Mode::Managed) {
            let before = old.filter(|old| self.mapping.project_matches(old, &agent.name));
            let after = new.filter(|new| self.mapping.project_matches(new, &agent.name));
            self.send_change(&agent, Kind::AppProject, before, after);
            if is_new_and_used && after.is_none() {
                self.ask_about_excluding_project(&agent, name);
            }
            // An agent needs a repository only if it has the repository's project.
            for repository in &repositories {
                let had = self.mapping.repository_matches(repository, &agent.name, |_| before.cloned());
                let has = self.mapping.repository_matches(repository, &agent.name, |_| after.cloned());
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
        let Some(agent) = self.managed(name) else { return };
        let projects = self.originals_of_kind(Kind::AppProject, name);
        projects.iter().for_each(|project| self.send(&agent, Kind::AppProject, project, false));
        let pauses = agent.state::<Pauses>();
        if pauses.may_have_unsent() {
            let applications = self.originals_of_kind(Kind::Application, name);
            let used: BTreeSet<&str> = applications.iter().map(|it| project_of(it)).collect();
            pauses.set_unsent(used.into_iter().filter(|used| projects.iter().all(|it| it.name() != *used)));
        }
    }

    /// An Application of this agent may name an AppProject that excludes its cluster. Argo CD there then needs the project,
    /// to report the reason that it would report at the control plane. Clusters have a `default` of their own.
    pub(crate) fn ask_about_excluding_project(&self, agent: &Agent, name: &str) {
        let is_excluding = |project: &Arc<Object>| {
            let rule = self.missing_rule(Kind::AppProject, project, &agent.name);
            matches!(rule, Some(Rule::Destination | Rule::NotDenied | Rule::SourceNamespace))
                && !self.is_mirror(Kind::AppProject, project)
                && self.is_needed(name, &agent.name)
        };
        if name != DEFAULT_PROJECT
            && agent.has(Feature::ExcludingProjects)
            && let Some(project) = self.project(name).filter(is_excluding)
        {
            self.removals.ask_about_seen(&agent.name, &project, Kind::AppProject);
        }
    }

    /// Removes Argo CD's finalizer from projects that no Application uses, until cancelled.
    pub(crate) async fn run_project_deletions(&self, client: &kube::Client, cancel: CancellationToken) {
        let work = |key: ResourceKey, ()| async move {
            let finished = self.finish_project(client, &key).await;
            if let Err(error) = &finished {
                tracing::warn!(%key, %error, "cannot finish the deletion of a project; retrying");
            }
            finished.is_ok_and(|finished| finished)
        };
        tokio::join!(
            cancel.run_until_cancelled(self.end_deleted_global_projects()),
            self.projects.checks.run(1, PAUSE, cancel.clone(), work)
        );
    }

    /// See [`QUIET_PERIOD`]. Never returns.
    async fn end_deleted_global_projects(&self) {
        loop {
            self.projects.deleted.notified().await;
            while tokio::time::timeout(QUIET_PERIOD, self.projects.deleted.notified()).await.is_ok() {}
            let (setting, ended) =
                (self.global_projects.setting(), std::mem::take(&mut *self.projects.global.lock()));
            let find = |name: &str| self.stored_project(name).or_else(|| ended.get(name).cloned());
            self.send_restrictions(
                |project| self.merge(&setting, project, find),
                |project| self.as_restricted(Kind::AppProject, project),
            );
        }
    }

    /// Returns false if an Application uses the project.
    async fn finish_project(&self, client: &kube::Client, key: &ResourceKey) -> Result<bool, String> {
        let names_it = |application: &Object| project_of(application) == key.name;
        if self.stores.of(Kind::AppProject).get(key).is_none_or(|project| !project.is_deleting()) {
            return Ok(true);
        }
        if self.stores.applications().all().iter().any(|application| names_it(application)) {
            return Ok(false);
        }
        // The label selector may exclude Applications from the store.
        let applications = kinds::api(client, Kind::Application, None);
        let listed = list_fields(&applications, ListParams::default(), Request::list).await;
        let (all, _): (Vec<ProjectReference>, _) = listed.map_err(|error| error.to_string())?;
        if all.iter().any(|application| project_or_default(application.spec.project.as_deref()) == key.name) {
            return Ok(false);
        }
        let finish = |project: Option<&Object>| {
            let Some(project) = project.filter(|project| project.is_deleting()) else {
                return Decision::Nothing;
            };
            let mut next = project.clone();
            finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
            if next == *project { Decision::Nothing } else { Decision::Replace(Box::new(next)) }
        };
        self.reconciler.apply(key, finish).await.map(|_| true).map_err(|error| error.to_string())
    }
}
