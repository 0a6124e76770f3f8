//! AppProjects as clusters need them: with the restrictions of their global projects.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use tiphys_model::argocd::project_of;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Object, ResourceKey};

use super::Inventory;
use crate::fleet::sessions::Agent;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::global_projects::Setting;
use crate::routing::mapping::{Rule, named, scoped_repository};
use crate::sync::SyncState;

impl Inventory {
    /// Returns the AppProject with this name as users wrote it, without the restrictions of its global projects.
    pub(crate) fn stored_project(&self, name: &str) -> Option<Arc<Object>> {
        let namespace = self.mapping.namespace.as_str();
        self.stores.of(Kind::AppProject).get(&ResourceKey::new(Kind::AppProject, namespace, name))
    }

    /// Returns the AppProject with this name, or a recently deleted global project that is still in force.
    pub(crate) fn global_project(&self, name: &str) -> Option<Arc<Object>> {
        self.stored_project(name).or_else(|| self.global_projects.deleted(name))
    }

    /// Returns the AppProject with this name, with the restrictions of its global projects.
    pub(crate) fn project(&self, name: &str) -> Option<Arc<Object>> {
        Some(self.as_restricted(Kind::AppProject, &self.stored_project(name)?))
    }

    /// Adds the restrictions of its global projects to an AppProject. Returns originals of other kinds as they are.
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

    /// Returns an AppProject as Argo CD applies it: with its global projects, which `find` looks up by name, and with a
    /// destination for each cluster whose Secret names the project.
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

    /// Adds the URLs of the project-scoped repositories to an AppProject's `sourceRepos`. A cluster without Git access
    /// lacks the Secrets by which its Argo CD would permit them.
    pub(super) fn add_scoped_repositories(&self, project: &mut Object) {
        let mut urls = BTreeSet::new();
        for secret in self.stores.of(Kind::Repository).all() {
            if let Some((project_name, url)) = scoped_repository(&secret)
                && project_name == project.name()
            {
                urls.insert(without_login(url));
            }
        }
        if !urls.is_empty() {
            append(project, "sourceRepos", urls.into_iter().map(Value::from));
        }
    }

    /// Returns true if an Application of this project calls the agent's cluster `in-cluster`, as users of argocd-agent do.
    /// The project's sync windows and service accounts for `in-cluster` then apply to that cluster. A deleted Application counts
    /// while the agent keeps its copy. With destination-based mapping, the result is always false.
    pub(crate) fn is_called_in_cluster(&self, agent: &Agent, project: &str) -> bool {
        if self.mapping.by_destination {
            return false;
        }
        let applications = self.stores.applications().in_namespace(agent.name.as_str());
        applications
            .iter()
            .any(|application| project_of(application) == project && names_in_cluster(application))
            || agent.state::<SyncState>().gone_in_cluster.lock().values().any(|name| name == project)
    }

    /// Returns the names of all AppProjects for which [`Self::is_called_in_cluster`] is true.
    pub(super) fn projects_called_in_cluster(&self, agent: &Agent) -> BTreeSet<String> {
        if self.mapping.by_destination {
            return BTreeSet::new();
        }
        let mut projects: BTreeSet<String> =
            agent.state::<SyncState>().gone_in_cluster.lock().values().cloned().collect();
        for application in self.stores.applications().in_namespace(agent.name.as_str()) {
            if !projects.contains(project_of(&application)) && names_in_cluster(&application) {
                projects.insert(project_of(&application).to_owned());
            }
        }
        projects
    }

    /// Returns true if an Application of the agent uses the project, even one that is not synchronised at the moment.
    pub(crate) fn is_needed(&self, project: &str, agent: &AgentName) -> bool {
        self.possible_applications(agent).iter().any(|application| {
            project_of(application) == project
                && self.mapping.rule_allows(Rule::NamesAgent, Kind::Application, application, agent, None)
        })
    }
}

/// Appends entries to a list in the spec of an AppProject.
fn append(project: &mut Object, field: &str, more: impl IntoIterator<Item = Value>) {
    if let Some(Value::Object(spec)) = project.data.get_mut("spec") {
        let listed = spec.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
        spec.insert(field.to_owned(), listed.into_iter().chain(more).collect());
    }
}

/// Replaces the user name and password in a URL with `*`, which gives a glob that still matches the URL.
///
/// Over HTTP, even a user name can be a token. An SSH URL keeps its user.
fn without_login(url: String) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url };
    let authority = rest.split('/').next().unwrap_or_default();
    match authority.rfind('@') {
        Some(at) if scheme != "ssh" => format!("{scheme}://*{}", &rest[at + 1..]),
        _ => url,
    }
}

/// Returns true if an Application's destination is `in-cluster`, by name or by URL.
pub(crate) fn names_in_cluster(application: &Object) -> bool {
    named(application).is_some_and(|named| ClusterNames::in_cluster().is_meant_by(named))
}
