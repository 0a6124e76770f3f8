//! Decides which agent may have which resource. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use tiphys_core::model::argocd::{annotation, label};
use tiphys_core::model::catalog::EXPORTED_TO;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object};
use tiphys_core::process::options::NamePattern;
use tiphys_kube::informer::Change;
use tiphys_sync::protocol::key_removal;

use super::used_urls::UsedUrls;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::clusters::{Clusters, Destination};

#[derive(Clone, Debug)]
pub struct Mapping {
    /// Namespace of AppProjects and repositories.
    pub namespace: String,
    /// Namespaces from which Applications are read.
    pub allowed: Vec<NamePattern>,
    /// The destination of an Application decides about its agent, not its namespace.
    pub by_destination: bool,
    /// Otherwise, an Application in an agent's namespace must not have the cluster of somebody else as destination.
    pub ignores_destinations: bool,
    /// Argo CD's names of the agents' clusters.
    pub clusters: Clusters,
    /// `None`: repositories without a project are sent to no agent.
    pub used_urls: Option<UsedUrls>,
    /// The agents without Git access, whose manifests the control plane renders.
    pub rendered: Vec<NamePattern>,
}

/// A condition for sending a resource to an agent. All rules for the resource's kind must hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The resource has no label that excludes it.
    NotIgnored,
    /// Resources of its kind are read from its namespace.
    Served,
    /// The Application names the agent.
    NamesAgent,
    /// A destination of the AppProject is the agent's cluster, or the cluster's Secret names the project.
    Destination,
    /// No destination of the AppProject denies the agent's cluster.
    NotDenied,
    /// The AppProject accepts Applications from the agent's namespace.
    SourceNamespace,
    /// The agent's cluster renders its manifests by itself.
    GitAccess,
    /// The agent may have the repository's AppProject. By option: it has none, and an Application of the agent uses it.
    ProjectOfRepository,
    /// The resource is not a copy of an autonomous agent's.
    Original,
    /// The fleet map is not empty.
    HasKeys,
    /// The fleet map is not the exports of a cluster that names other readers.
    Reader,
}

impl Mapping {
    /// The rules for a kind, in the order in which they are checked.
    pub fn rules(&self, kind: Kind) -> &'static [Rule] {
        match kind {
            Kind::Application => &[Rule::NotIgnored, Rule::Served, Rule::NamesAgent, Rule::Original],
            // With destination-based mapping, agents have no namespace of their own.
            Kind::AppProject if self.by_destination => {
                &[Rule::NotIgnored, Rule::Served, Rule::Destination, Rule::NotDenied, Rule::Original]
            }
            Kind::AppProject => &[
                Rule::NotIgnored,
                Rule::Served,
                Rule::Destination,
                Rule::NotDenied,
                Rule::SourceNamespace,
                Rule::Original,
            ],
            // First, so that no other rule can be a reason to keep a copy.
            Kind::Repository => &[Rule::GitAccess, Rule::NotIgnored, Rule::Served, Rule::ProjectOfRepository],
            Kind::GpgKey | Kind::KnownHosts | Kind::TlsCerts | Kind::Settings => {
                &[Rule::NotIgnored, Rule::Served]
            }
            Kind::FleetKeys => &[Rule::NotIgnored, Rule::Served, Rule::HasKeys, Rule::Reader],
        }
    }

    /// `project` is the repository's AppProject, if it exists.
    pub fn holds(
        &self,
        rule: Rule,
        kind: Kind,
        object: &Object,
        agent: &AgentName,
        project: Option<&Object>,
    ) -> bool {
        match rule {
            Rule::Original => {
                !(is_copy_of_agents(object) || (kind == Kind::AppProject && is_copy_without_checksum(object)))
            }
            Rule::NotIgnored => object.label(label::IGNORE_SYNC) != Some("true"),
            Rule::HasKeys => key_removal::has_keys(object),
            Rule::Reader => object
                .annotation(EXPORTED_TO)
                .is_none_or(|globs| globs.split(',').any(|glob| matches(glob, agent.as_str()))),
            Rule::Served => self.serves(kind, object.namespace()),
            Rule::NamesAgent => {
                matches!(self.destination(object), Destination::Agent(named) if named == *agent)
            }
            Rule::Destination => {
                let secrets = self.clusters.names_by_secret(agent);
                let is_reserved =
                    object.at(&["spec", "permitOnlyProjectScopedClusters"]) == Some(&Value::Bool(true));
                let is_own = |it: &ClusterNames| it.projects.iter().any(|project| project == object.name());
                secrets.iter().any(is_own)
                    || (!is_reserved
                        && destinations(object)
                            .any(|named| secrets.iter().any(|it| it.is_destination(named))))
            }
            Rule::NotDenied => self.names_not_denied(object, agent).is_some(),
            Rule::SourceNamespace => permits_namespace(object, agent.as_str()),
            Rule::GitAccess => !self.renders_for(agent),
            Rule::ProjectOfRepository => project
                .map_or_else(|| self.uses(agent, object), |project| self.project_matches(project, agent)),
        }
    }

    pub fn renders_for(&self, agent: &AgentName) -> bool {
        self.rendered.iter().any(|pattern| pattern.matches(agent.as_str()))
    }

    /// True if an Application of the agent uses this repository, which has no project.
    fn uses(&self, agent: &AgentName, repository: &Object) -> bool {
        let Some(used) = &self.used_urls else { return false };
        if !self.by_destination {
            return used.uses(agent.as_str(), repository);
        }
        let cluster = self.clusters.names(agent);
        let servers = cluster.server.iter().chain(&cluster.other_servers).map(|server| ("server", server));
        cluster.names.iter().map(|name| ("name", name)).chain(servers).any(|(field, text)| {
            used.uses(text.trim_end_matches('/'), repository)
                && self.clusters.resolve(&serde_json::json!({ field: text }))
                    == Destination::Agent(agent.clone())
        })
    }

    /// True if the Applications that use this repository decide who gets it, and these are known.
    pub(crate) fn is_sent_by_url(&self, repository: &Object) -> bool {
        self.used_urls.is_some()
            && project_of_repository(repository).is_none()
            && self.clusters.resolve(&Value::Null) != Destination::Unread
    }

    /// Call for each change of an Application. Returns the URLs that its cluster did not use before.
    pub(crate) fn record_urls(&self, change: &Change) -> BTreeSet<String> {
        let Some(used) = &self.used_urls else { return BTreeSet::new() };
        let cluster = |application: &Object| match self.by_destination {
            true => name_or_server(&application.data["spec"]["destination"]).trim_end_matches('/').to_owned(),
            false => application.namespace().to_owned(),
        };
        let (old, new) = match change {
            Change::Applied { old: Some(old), new } if old.field("spec") == new.field("spec") => {
                return BTreeSet::new();
            }
            Change::Applied { old, new } => (old.as_ref(), Some(new)),
            Change::Deleted(last) => (Some(last), None),
        };
        let new =
            new.filter(|new| self.serves(Kind::Application, new.namespace()) && !is_copy_of_agents(new));
        // Added first, so that no comparison finds a repository unused in between.
        let urls = new.map(|new| used.insert(&cluster(new), new)).unwrap_or_default();
        if let Some(old) = old.filter(|old| new.is_none_or(|new| cluster(new) != cluster(old))) {
            used.remove(&cluster(old), old);
        }
        urls
    }

    /// Returns the names of the agent's cluster that an AppProject has to follow. `None` if it denies the cluster by each of
    /// its cluster Secrets.
    fn names_not_denied(&self, project: &Object, agent: &AgentName) -> Option<ClusterNames> {
        let mut secrets = self.clusters.names_by_secret(agent);
        secrets.retain(|it| !destinations(project).any(|destination| it.is_denied(destination)));
        secrets.into_iter().reduce(ClusterNames::with)
    }

    /// Returns the names by which an AppProject means the agent's cluster. If it denies one cluster Secret of several, that
    /// one does not count: otherwise it would deny the whole cluster.
    pub(crate) fn names_in(&self, project: &Object, agent: &AgentName) -> ClusterNames {
        self.names_not_denied(project, agent).unwrap_or_else(|| self.clusters.names(agent))
    }

    /// True if a managed agent must have a copy of an object. `project` finds an AppProject.
    pub(crate) fn concerns(
        &self,
        kind: Kind,
        object: &Object,
        agent: &AgentName,
        project: impl Fn(&str) -> Option<Arc<Object>>,
    ) -> bool {
        match kind {
            Kind::Application => self.owner_of_original(object).as_ref() == Some(agent),
            Kind::AppProject => self.project_matches(object, agent),
            Kind::Repository => self.repository_matches(object, agent, project),
            Kind::GpgKey | Kind::FleetKeys | Kind::KnownHosts | Kind::TlsCerts | Kind::Settings => {
                self.rules(kind).iter().all(|rule| self.holds(*rule, kind, object, agent, None))
            }
        }
    }

    fn serves(&self, kind: Kind, namespace: &str) -> bool {
        match kind {
            Kind::Application => {
                (self.by_destination && namespace == self.namespace)
                    || self.allowed.iter().any(|pattern| pattern.matches(namespace))
            }
            _ => namespace == kind.namespace(&self.namespace),
        }
    }

    /// Where an Application is deployed. The agent need not exist.
    ///
    /// Without destination-based mapping, this is the agent of the namespace. If the destination is the cluster of somebody
    /// else, the Application contradicts itself and leads nowhere, until it is deleted. `in-cluster`, and names and URLs that
    /// Argo CD does not know, contradict nothing.
    pub fn destination(&self, application: &Object) -> Destination {
        let named = application.at(&["spec", "destination"]).unwrap_or(&Value::Null);
        if self.by_destination {
            return match self.clusters.resolve(named) {
                // The agent's own namespace has the Applications of the principal's: two of one name would share a copy.
                Destination::Agent(agent)
                    if application.namespace() != self.namespace
                        && self.clusters.runs_in(&agent, application.namespace()) =>
                {
                    let (ours, theirs) = (&self.namespace, application.namespace());
                    Destination::Nowhere(format!(
                        "agent {agent} runs in namespace {theirs}, which has the applications of namespace {ours} on its cluster"
                    ))
                }
                found => found,
            };
        }
        let Ok(own) = AgentName::new(application.namespace()) else {
            return Destination::no_such_name(application.namespace());
        };
        let is_own_name = named.get("name").and_then(Value::as_str) == Some(own.as_str());
        let is_others = || match self.clusters.resolve(named) {
            Destination::Agent(agent) => agent != own && self.clusters.has(&agent),
            // A cluster Secret of this name without an agent is probably that of this one.
            Destination::Other => !is_own_name,
            Destination::Nowhere(_) | Destination::Unread => false,
        };
        // Users of argocd-agent write `in-cluster` for the agent's cluster.
        let is_ignored = self.ignores_destinations
            || application.is_deleting()
            || ClusterNames::in_cluster().is_meant_by(named);
        if is_ignored {
            return Destination::Agent(own);
        }
        if let Some(why) = self.clusters.contradiction(named) {
            return Destination::Nowhere(why);
        }
        if !is_others() {
            return Destination::Agent(own);
        }
        Destination::Nowhere(format!(
            "application destination {} is not the cluster of agent {own}, whose namespace it is in; the principal's \
             --ignore-destinations allows this",
            name_or_server(named)
        ))
    }

    /// True if Argo CD's user interface looks for the live resources of an Application on another cluster than that of the
    /// agent, or on none. Only without destination-based mapping.
    pub fn is_shown_elsewhere(&self, application: &Object, agent: &AgentName) -> bool {
        let named = application.at(&["spec", "destination"]);
        !self.by_destination && !named.is_some_and(|named| self.clusters.names(agent).is_meant_by(named))
    }

    /// True if the destination is the control plane's own cluster, or another one without an agent.
    pub(crate) fn is_for_direct_cluster(&self, application: &Object) -> bool {
        application.at(&["spec", "destination"]).is_some_and(|named| {
            named["name"] != application.namespace() && self.clusters.resolve(named) == Destination::Other
        })
    }

    /// False if no agent may have the resource because of its label or namespace.
    pub(crate) fn is_synchronised(&self, kind: Kind, object: &Object) -> bool {
        object.label(label::IGNORE_SYNC) != Some("true") && self.serves(kind, object.namespace())
    }

    pub(crate) fn agent_of_application(&self, application: &Object) -> Option<AgentName> {
        if !self.is_synchronised(Kind::Application, application) {
            return None;
        }
        match self.destination(application) {
            Destination::Agent(agent) => Some(agent),
            Destination::Other | Destination::Nowhere(_) | Destination::Unread => None,
        }
    }

    /// Returns the managed agent that an Application belongs to. `None` for a copy of an autonomous agent's
    /// Application.
    pub(crate) fn owner_of_original(&self, application: &Object) -> Option<AgentName> {
        self.agent_of_application(application).filter(|_| !is_copy_of_agents(application))
    }

    /// Returns the agent, managed or autonomous, on whose cluster an Application runs. Copies from an autonomous agent
    /// are in the namespace with its name, whatever their destination is.
    pub(crate) fn agent_running(&self, application: &Object, is_mirror: bool) -> Option<AgentName> {
        if is_mirror {
            AgentName::new(application.namespace()).ok()
        } else {
            self.agent_of_application(application)
        }
    }

    pub(crate) fn project_matches(&self, project: &Object, agent: &AgentName) -> bool {
        let kind = Kind::AppProject;
        self.rules(kind).iter().all(|rule| self.holds(*rule, kind, project, agent, None))
    }

    /// True for a repository that no agent gets, although nobody has excluded it.
    pub(crate) fn lacks_project(&self, repository: &Object) -> bool {
        self.is_synchronised(Kind::Repository, repository)
            && project_of_repository(repository).is_none()
            && self.used_urls.is_none()
    }

    /// An agent may have a repository or its credentials if it may have their AppProject.
    pub(crate) fn repository_matches(
        &self,
        repository: &Object,
        agent: &AgentName,
        project: impl FnOnce(&str) -> Option<std::sync::Arc<Object>>,
    ) -> bool {
        if self.renders_for(agent) || !self.is_synchronised(Kind::Repository, repository) {
            return false;
        }
        let project = project_of_repository(repository).and_then(|name| project(&name));
        self.holds(Rule::ProjectOfRepository, Kind::Repository, repository, agent, project.as_deref())
    }
}

/// True for a copy of an autonomous agent's resource, by its source UID and checksum annotation. If the control plane's
/// own cluster has a managed agent, that agent's copies also name the control plane, and do not count.
pub(crate) fn is_copy_of_agents(object: &Object) -> bool {
    object.source_uid().is_some()
        && object.annotation(annotation::CHECKSUMS).is_some()
        && object.annotation(annotation::PRINCIPAL_UID).is_none()
}

/// True for a copy of an autonomous agent's AppProject that an argocd-agent principal created. Such a copy is
/// recognised by its name and its only source namespace: it gets the checksum annotation when that agent connects, and
/// a managed agent may connect before.
fn is_copy_without_checksum(project: &Object) -> bool {
    agent_of_project(project).is_some_and(|agent| is_project_of(project, agent))
}

/// Returns the AppProject of a repository Secret. `None` if it has none.
pub fn project_of_repository(repository: &Object) -> Option<String> {
    secret_text(repository, "project")
}

/// The project and the URL of a Secret by which Argo CD adds a repository to the project's `sourceRepos`.
pub(crate) fn scoped_repository(secret: &Object) -> Option<(String, String)> {
    secret.label(label::SECRET_TYPE).filter(|kind| *kind == "repository")?;
    project_of_repository(secret).zip(secret_text(secret, "url"))
}

/// `None` for an empty value.
pub(super) fn secret_text(secret: &Object, key: &str) -> Option<String> {
    use base64::Engine as _;
    let encoded = secret.at(&["data", key])?.as_str()?;
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded).ok()?;
    String::from_utf8(bytes).ok().filter(|name| !name.is_empty())
}

/// True if the AppProject's `sourceNamespaces` have this one.
pub(crate) fn permits_namespace(project: &Object, namespace: &str) -> bool {
    strings(project.at(&["spec", "sourceNamespaces"])).any(|pattern| matches(pattern, namespace))
}

fn destinations(project: &Object) -> impl Iterator<Item = &Value> {
    project.at(&["spec", "destinations"]).and_then(Value::as_array).into_iter().flatten()
}

pub(crate) fn strings(value: Option<&Value>) -> impl Iterator<Item = &str> {
    value.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

/// The destination of an Application.
pub(crate) fn named(application: &Object) -> Option<&Value> {
    application.at(&["spec", "destination"])
}

/// The text by which an Application's destination names its cluster.
pub(crate) fn name_or_server(destination: &Value) -> &str {
    let mut texts = ["name", "server"].into_iter().filter_map(|field| destination.get(field)?.as_str());
    texts.find(|text| !text.is_empty()).unwrap_or_default()
}

/// An invalid pattern matches nothing, so that a typing error does not send a project to every agent.
fn matches(pattern: &str, name: &str) -> bool {
    NamePattern::new(pattern).is_ok_and(|pattern| pattern.matches(name))
}

pub(crate) fn agent_of_project(shown: &Object) -> Option<&str> {
    match shown.at(&["spec", "sourceNamespaces"])?.as_array()?.as_slice() {
        [Value::String(agent)] => Some(agent),
        _ => None,
    }
}

/// True if this is a copy of the agent's project. The source namespace decides. If users have changed it to something
/// else, the name decides.
pub(crate) fn is_project_of(shown: &Object, agent: &str) -> bool {
    let is_named_after =
        |agent: &str| shown.name().strip_prefix(agent).is_some_and(|rest| rest.starts_with('-'));
    shown.source_uid().is_some()
        && is_named_after(agent)
        && agent_of_project(shown).is_none_or(|other| other == agent || !is_named_after(other))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::ByteString;
    use k8s_openapi::api::core::v1::Secret;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::json;

    use super::*;
    use crate::routing::cluster_references::translate;

    #[test]
    fn unlabelled_cluster_secret_belongs_to_its_agent() {
        let labels = BTreeMap::from([(label::SECRET_TYPE.to_owned(), "cluster".to_owned())]);
        let secret = |name: &str, server: &str| {
            let data = [("name", name), ("server", server)]
                .map(|(key, text)| (key.to_owned(), ByteString(text.into())));
            Secret {
                metadata: ObjectMeta {
                    name: Some(name.into()),
                    labels: Some(labels.clone()),
                    ..Default::default()
                },
                data: Some(data.into()),
                ..Default::default()
            }
        };
        let own = "https://proxy:9090?agentName=edge-1";
        let mapping = Mapping {
            namespace: "argocd".to_owned(),
            allowed: Vec::new(),
            by_destination: false,
            ignores_destinations: false,
            used_urls: None,
            rendered: Vec::new(),
            clusters: Clusters::from_secrets(&[secret("edge-1", own), secret("office", "https://office")]),
        };
        let leads_to_agent = |destination: Value| {
            let application = json!({"metadata": {"name": "shop", "namespace": "edge-1"}, "spec": {"destination": destination}});
            matches!(
                mapping.destination(&serde_json::from_value(application).unwrap()),
                Destination::Agent(_)
            )
        };
        assert!(leads_to_agent(json!({"name": "edge-1"})));
        assert!(leads_to_agent(json!({"server": own})));
        assert!(!leads_to_agent(json!({"name": "office"})));
        assert!(!leads_to_agent(json!({"server": "https://office"})));
    }

    #[test]
    fn project_may_use_a_cluster_by_any_of_its_secrets() {
        let secret = |name: &str, project: &str| {
            let data = [("name", name), ("server", &format!("https://{name}")), ("project", project)]
                .map(|(key, text)| (key.to_owned(), ByteString(text.into())));
            Secret {
                metadata: ObjectMeta {
                    name: Some(name.into()),
                    labels: Some([(label::AGENT_NAME.to_owned(), "edge".to_owned())].into()),
                    ..Default::default()
                },
                data: Some(data.into()),
                ..Default::default()
            }
        };
        let mapping = Mapping {
            namespace: "argocd".to_owned(),
            allowed: Vec::new(),
            by_destination: true,
            ignores_destinations: false,
            used_urls: None,
            rendered: Vec::new(),
            clusters: Clusters::from_secrets(&[secret("a-copy", ""), secret("first", "shop")]),
        };
        let edge = AgentName::new("edge").unwrap();
        // The destinations on the cluster, if it gets the project.
        let sent = |name: &str, destinations: Value| {
            let spec =
                json!({"destinations": destinations, "permitOnlyProjectScopedClusters": name == "shop"});
            let project = json!({"metadata": {"name": name, "namespace": "argocd"}, "spec": spec});
            let project: Object = serde_json::from_value(project).unwrap();
            let mut there = project.field("spec")?.as_object()?.clone();
            translate(&mut there, &mapping.names_in(&project, &edge), &ClusterNames::in_cluster());
            mapping.project_matches(&project, &edge).then(|| there["destinations"].clone())
        };
        let everywhere =
            json!({"name": "in-cluster", "server": "https://kubernetes.default.svc", "namespace": "*"});
        for named in [
            json!({"name": "first", "namespace": "*"}),
            json!({"name": "a-copy", "namespace": "*"}),
            json!({"server": "https://first", "namespace": "*"}),
            json!({"server": "https://a-copy", "namespace": "*"}),
            json!({"name": "!a-copy", "namespace": "*"}),
        ] {
            for project in ["shop", "other"] {
                assert_eq!(sent(project, json!([named])), Some(json!([everywhere])), "{named}");
            }
        }
        let denied = json!([{"name": "*", "namespace": "*"}, {"name": "!first", "namespace": "*"}, {"name": "!a-copy", "namespace": "*"}]);
        assert_eq!(sent("other", denied), None);
    }

    #[test]
    fn rules_for_in_cluster_apply_to_agents() {
        let (edge, clusters) = (AgentName::new("edge").unwrap(), Clusters::default());
        let own = "https://kubernetes.default.svc";
        let account = |server: &str, name: &str| json!({"server": server, "namespace": "*", "defaultServiceAccount": name});
        let sent = |is_called_in_cluster: bool, windows: Value, accounts: Value| {
            let mapping = Mapping {
                namespace: "argocd".to_owned(),
                allowed: Vec::new(),
                by_destination: false,
                ignores_destinations: false,
                used_urls: None,
                rendered: Vec::new(),
                clusters: clusters.clone(),
            };
            let spec = json!({"syncWindows": windows, "destinationServiceAccounts": accounts});
            let project = json!({"metadata": {"name": "shop", "namespace": "argocd"}, "spec": spec});
            let project: Object = serde_json::from_value(project).unwrap();
            let mut there = project.field("spec").unwrap().as_object().unwrap().clone();
            let names = ClusterNames { is_called_in_cluster, ..mapping.names_in(&project, &edge) };
            translate(&mut there, &names, &ClusterNames::in_cluster());
            Value::Object(there)
        };
        let freeze = |cluster: &str| json!({"kind": "deny", "clusters": [cluster]});
        for named in ["in-cluster", own] {
            let (windows, accounts) = (json!([freeze(named)]), json!([account(own, "deployer")]));
            assert_eq!(
                sent(true, windows.clone(), accounts.clone()),
                json!({"syncWindows": [freeze("in-cluster")], "destinationServiceAccounts": [account("*", "deployer")]})
            );
            assert_eq!(sent(false, windows, accounts), json!({}), "this is the control plane's own cluster");
        }
        // Rules that name the agent's cluster come first.
        let allowed = |cluster: &str, schedule: &str| json!({"kind": "allow", "schedule": schedule, "clusters": [cluster]});
        assert_eq!(
            sent(
                true,
                json!([allowed("in-cluster", "day"), allowed("edge", "night")]),
                json!([account(own, "first"), account("https://proxy?agentName=edge", "second")])
            ),
            json!({
                "syncWindows": [allowed("in-cluster", "night")],
                "destinationServiceAccounts": [account("*", "second"), account("*", "first")],
            })
        );
    }

    #[test]
    fn cluster_secret_of_two_agents_leads_nowhere() {
        let data = [("name", "site-2"), ("server", "https://proxy:9090?agentName=edge-2")]
            .map(|(key, text)| (key.to_owned(), ByteString(text.into())));
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some("copied".into()),
                labels: Some([(label::AGENT_NAME.to_owned(), "edge-1".to_owned())].into()),
                ..Default::default()
            },
            data: Some(data.into()),
            ..Default::default()
        };
        let destination = |by_destination: bool, ignores_destinations: bool| {
            let mapping = Mapping {
                used_urls: None,
                rendered: Vec::new(),
                namespace: "argocd".to_owned(),
                allowed: Vec::new(),
                by_destination,
                ignores_destinations,
                clusters: Clusters::from_secrets([&secret]),
            };
            let metadata = json!({"name": "shop", "namespace": "edge-1"});
            let spec = json!({"destination": {"name": "site-2"}});
            mapping.destination(&serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
        };
        let why = "cluster Secret copied: the server names agent edge-2, the label edge-1";
        let nowhere = Destination::Nowhere(why.to_owned());
        assert_eq!([destination(true, false), destination(false, false)], [nowhere.clone(), nowhere]);
        assert_eq!(destination(false, true), Destination::Agent(AgentName::new("edge-1").unwrap()));
    }

    #[test]
    fn application_in_namespace_of_agent_is_left_out() {
        let (agent, clusters) = (AgentName::new("edge").unwrap(), Clusters::default());
        clusters.set_namespace(&agent, "team-x");
        let mapping = Mapping {
            namespace: "argocd".to_owned(),
            allowed: Vec::new(),
            by_destination: true,
            ignores_destinations: false,
            used_urls: None,
            rendered: Vec::new(),
            clusters,
        };
        let is_its = |namespace: &str| {
            let metadata = json!({"name": "shop", "namespace": namespace});
            let spec = json!({"destination": {"name": "edge"}});
            let application = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            mapping.holds(Rule::NamesAgent, Kind::Application, &application, &agent, None)
        };
        assert_eq!(["argocd", "team-y", "team-x"].map(is_its), [true, true, false]);
    }
}
