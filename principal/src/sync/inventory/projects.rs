//! AppProjects as clusters need them: with the restrictions of their global projects.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use tiphys_core::model::argocd::project_of;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};

use super::Inventory;
use crate::agents::Agent;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::global_projects::Setting;
use crate::routing::mapping::{Rule, named, scoped_repository};
use crate::sync::SyncState;

impl Inventory {
    pub(crate) fn stored_project(&self, name: &str) -> Option<Arc<Object>> {
        let namespace = self.mapping.namespace.as_str();
        self.stores.of(Kind::AppProject).get(&ResourceKey::new(Kind::AppProject, namespace, name))
    }

    pub(crate) fn global_project(&self, name: &str) -> Option<Arc<Object>> {
        self.stored_project(name).or_else(|| self.global_projects.deleted.lock().get(name).cloned())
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
    pub(crate) fn merge(
        &self,
        setting: &Setting,
        project: &Arc<Object>,
        find: impl Fn(&str) -> Option<Arc<Object>>,
    ) -> Arc<Object> {
        let mut merged = setting.merge(project, find);
        let own = self.mapping.clusters.destinations_of(project.name());
        if !own.is_empty() {
            append(Arc::make_mut(&mut merged), "destinations", own);
        }
        merged
    }

    /// A cluster without Git access lacks the Secrets by which its controller would permit these repositories.
    pub(super) fn add_scoped_repositories(&self, project: &mut Object) {
        let secrets = self.stores.of(Kind::Repository).all();
        let own =
            secrets.iter().filter_map(|it| scoped_repository(it)).filter(|(name, _)| name == project.name());
        let urls: BTreeSet<String> = own.map(|(_, url)| without_login(url)).collect();
        if !urls.is_empty() {
            append(project, "sourceRepos", urls.into_iter().map(Value::from));
        }
    }

    /// True if an Application of this project names the agent's cluster `in-cluster`, as users of argocd-agent write. Sync
    /// windows and service accounts for this name then apply to it.
    pub(crate) fn is_called_in_cluster(&self, agent: &Agent, project: &str) -> bool {
        let is_one =
            |application: &Arc<Object>| project_of(application) == project && names_in_cluster(application);
        !self.mapping.by_destination
            && (self.stores.applications().in_namespace(agent.name.as_str()).iter().any(is_one)
                || agent.state::<SyncState>().gone_in_cluster.lock().values().any(|it| it == project))
    }

    /// True if an Application of the agent uses the project, even one that is not synchronised at the moment.
    pub(crate) fn is_needed(&self, project: &str, agent: &AgentName) -> bool {
        let store = self.stores.applications();
        let all = if self.mapping.by_destination { store.all() } else { store.in_namespace(agent.as_str()) };
        all.iter().any(|application| {
            project_of(application) == project
                && self.mapping.holds(Rule::NamesAgent, Kind::Application, application, agent, None)
        })
    }
}

/// Adds to a list in the spec of a project.
fn append(project: &mut Object, field: &str, more: impl IntoIterator<Item = Value>) {
    if let Some(Value::Object(spec)) = project.data.get_mut("spec") {
        let listed = spec.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
        spec.insert(field.to_owned(), listed.into_iter().chain(more).collect());
    }
}

/// A glob for the URL. Over HTTP, even a user name can be a token.
fn without_login(url: String) -> String {
    let glob = url.split_once("://").filter(|(scheme, _)| *scheme != "ssh").and_then(|(scheme, rest)| {
        let at = rest.split('/').next()?.rfind('@')?;
        Some(format!("{scheme}://*{}", &rest[at + 1..]))
    });
    glob.unwrap_or(url)
}

pub(crate) fn names_in_cluster(application: &Object) -> bool {
    named(application).is_some_and(|named| ClusterNames::in_cluster().is_meant_by(named))
}
