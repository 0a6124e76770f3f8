//! Argo CD's clusters, from watched cluster Secrets. They have the name, server URL and labels of each agent's cluster, and
//! decide where the destination of an Application leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tiphys_core::process::options;
use tiphys_kube::cluster_secret;
use tiphys_kube::reflector::Change;
use tiphys_model::AgentName;
use tiphys_model::argocd::{self, IN_CLUSTER, IN_CLUSTER_SERVER, label};
use tokio::sync::Notify;

use crate::routing::cluster_references::ClusterNames;

/// Type of the Secret that a machine without Kubernetes, such as a host with only a runner, has instead of a cluster Secret.
/// Argo CD does not read it.
pub const MACHINE: &str = "machine";

/// The clusters that Argo CD's cluster Secrets describe, with or without an agent: their names, URLs, AppProjects and labels, but
/// no credentials. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct Clusters(Arc<RwLock<ClusterTable>>);

/// Identifies a cluster Secret. The order keeps the Secrets of one agent together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SecretKey {
    /// The cluster's agent, or `None` if Argo CD reaches the cluster directly.
    pub(crate) agent: Option<AgentName>,
    /// The name of the Secret.
    pub(crate) secret: String,
}

/// The part of a cluster Secret that is kept in memory. It has no credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterSecret {
    pub(crate) key: SecretKey,
    cluster: Arc<Cluster>,
}

#[derive(Debug, Default)]
struct ClusterTable {
    clusters: BTreeMap<SecretKey, Arc<Cluster>>,
    /// The Secrets by each name, server URL and AppProject that they contain.
    index: BTreeMap<String, BTreeSet<SecretKey>>,
    /// Whether the Secrets have yet to be read for the first time.
    is_unread: bool,
    /// The namespaces in which agents run on their clusters.
    namespaces: BTreeMap<AgentName, String>,
    /// The former names of each agent's cluster: see [`ClusterNames::former`].
    former: BTreeMap<AgentName, Vec<ClusterNames>>,
    /// See [`Clusters::revision`].
    revision: u64,
    changed: Arc<Notify>,
}

/// Where the destination of an Application leads: to an agent's cluster, to a cluster without an agent, or nowhere because it is
/// invalid. Before the cluster Secrets are read, that is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The destination is the cluster of this agent. A name without a cluster Secret is taken for an agent's name, so the
    /// agent need not exist.
    Agent(AgentName),
    /// The destination is a cluster without an agent, such as that of the control plane.
    Other,
    /// The destination is invalid. The text is the message that Argo CD would show.
    Nowhere(String),
    /// The destination is unknown, because the cluster Secrets have not been read yet.
    Unread,
}

impl Destination {
    /// Returns the invalid destination with Argo CD's message for a name that no cluster has.
    pub(crate) fn no_such_name(name: &str) -> Self {
        Self::Nowhere(format!("there are no clusters with this name: {name}"))
    }
}

impl ClusterTable {
    fn insert(&mut self, ClusterSecret { key, cluster }: ClusterSecret) {
        for text in cluster.texts() {
            self.index.entry(text.to_owned()).or_default().insert(key.clone());
        }
        self.clusters.insert(key, cluster);
    }

    fn remove(&mut self, key: &SecretKey) {
        let Some(cluster) = self.clusters.remove(key) else { return };
        for text in cluster.texts() {
            if let Some(keys) = self.index.get_mut(text)
                && keys.remove(key)
                && keys.is_empty()
            {
                self.index.remove(text);
            }
        }
    }

    /// Returns the clusters for which `field` returns this text. The field is their name, server URL or AppProject.
    fn find<'a>(
        &'a self,
        text: &'a str,
        field: fn(&Cluster) -> Option<&str>,
    ) -> impl Iterator<Item = (&'a SecretKey, &'a Cluster)> {
        let keys = self.index.get(text).into_iter().flatten();
        let clusters = keys.filter_map(|key| Some((key, &**self.clusters.get(key)?)));
        clusters.filter(move |(_, cluster)| field(cluster) == Some(text))
    }

    /// Returns the clusters in the Secrets of an agent.
    fn of_agent(&self, agent: &AgentName) -> impl Iterator<Item = &Cluster> {
        let first = SecretKey { agent: Some(agent.clone()), secret: String::new() };
        let own = self.clusters.range(first..).take_while(move |(key, _)| key.agent.as_ref() == Some(agent));
        own.map(|(_, cluster)| &**cluster)
    }

    /// Returns the agent's clusters, one for each Secret. The oldest comes first, so that adding a Secret does not
    /// rename the cluster.
    fn oldest_first(&self, agent: &AgentName) -> Vec<&Cluster> {
        let mut own: Vec<&Cluster> = self.of_agent(agent).collect();
        own.sort_by(|one, other| one.created.cmp(&other.created));
        own
    }
}

/// A cluster Secret that names one agent in its label, and another one in its URL.
#[derive(Debug, thiserror::Error)]
#[error("cluster Secret {secret}: the server names agent {in_url}, the label {in_label}")]
struct Contradiction {
    secret: String,
    in_url: String,
    in_label: String,
}

/// Returns the clusters whose Secrets do not contradict themselves. If all do, the error is about the first one.
fn consistent<'a>(
    found: impl Iterator<Item = (&'a SecretKey, &'a Cluster)>,
) -> Result<Vec<(&'a SecretKey, &'a Cluster)>, Contradiction> {
    let mut contradictions = Vec::new();
    let mut kept = Vec::new();
    for (key, cluster) in found {
        match cluster.contradiction(&key.secret) {
            Some(contradiction) => contradictions.push(contradiction),
            None => kept.push((key, cluster)),
        }
    }
    match contradictions.into_iter().next() {
        Some(first) if kept.is_empty() => Err(first),
        _ => Ok(kept),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    name: Option<String>,
    server: Option<String>,
    project: Option<String>,
    /// The namespaces of the cluster that `project` may use. An empty list allows all.
    namespaces: Vec<String>,
    /// The labels of the Secret.
    labels: BTreeMap<String, String>,
    created: Option<Time>,
}

impl Cluster {
    fn contradiction(&self, secret: &str) -> Option<Contradiction> {
        let label = self.labels.get(label::AGENT_NAME)?;
        let agent = cluster_secret::agent_in_url(self.server()?).filter(|agent| agent != label)?;
        Some(Contradiction { secret: secret.to_owned(), in_url: agent.to_string(), in_label: label.clone() })
    }

    /// Returns true if two clusters are equal except for their labels, on which the resources of an agent do not depend.
    fn has_names_of(&self, other: &Self) -> bool {
        self.name == other.name
            && self.server == other.server
            && self.project == other.project
            && self.namespaces == other.namespaces
            && self.created == other.created
    }

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns the URL without slashes at its end, as Argo CD compares it.
    fn server(&self) -> Option<&str> {
        self.server.as_deref().map(|server| server.trim_end_matches('/'))
    }

    /// Returns the texts under which the cluster is in the index.
    fn texts(&self) -> impl Iterator<Item = &str> {
        self.name().into_iter().chain(self.server()).chain(self.project.as_deref())
    }
}

impl Clusters {
    pub fn from_secrets<'a>(secrets: impl IntoIterator<Item = &'a Secret>) -> Self {
        let clusters = Self::default();
        for secret in secrets.into_iter().filter_map(read) {
            clusters.0.write().insert(secret);
        }
        clusters
    }

    /// Creates an instance in which every destination is [`Destination::Unread`], until [`Self::apply`] is called.
    pub(crate) fn unread() -> Self {
        Self(Arc::new(RwLock::new(ClusterTable { is_unread: true, ..ClusterTable::default() })))
    }

    /// Finds the cluster of an Application's destination as Argo CD does (`GetDestinationCluster`). In addition, an agent's
    /// cluster has the agent's name, unless a cluster Secret gives this name to another one.
    pub fn resolve(&self, destination: &Value) -> Destination {
        let (name, server) = name_and_server(destination);
        let known = self.0.read();
        if known.is_unread {
            return Destination::Unread;
        }
        let found = match (name, server) {
            ("", "") => return Destination::Nowhere("Destination server missing from app spec".to_owned()),
            ("", server) => consistent(known.find(server, Cluster::server)),
            (name, "") => consistent(known.find(name, Cluster::name)),
            _ => {
                let why = "application destination can't have both name and server defined";
                return Destination::Nowhere(format!("{why}: {name} {server}"));
            }
        };
        let found = match found {
            Ok(found) => found,
            Err(contradiction) => return Destination::Nowhere(contradiction.to_string()),
        };

        match found.as_slice() {
            [] if name == IN_CLUSTER || server == IN_CLUSTER_SERVER => Destination::Other,
            [] if name.is_empty() => Destination::Nowhere(format!(
                "error getting cluster by server {server:?}: rpc error: code = NotFound desc = cluster {server:?} not found"
            )),
            [] => AgentName::new(name).map_or_else(|_| Destination::no_such_name(name), Destination::Agent),
            // Several Secrets may describe the cluster of one agent.
            [(first, _), others @ ..] if others.iter().all(|(other, _)| other.agent == first.agent) => {
                first.agent.clone().map_or(Destination::Other, Destination::Agent)
            }
            _ => {
                let field = if name.is_empty() { "server" } else { "name" };
                let servers: Vec<&str> = found.iter().filter_map(|(_, cluster)| cluster.server()).collect();
                let servers = servers.join(" ");
                Destination::Nowhere(format!(
                    "there are {} clusters with the same {field}: [{servers}]",
                    found.len()
                ))
            }
        }
    }

    /// Returns the reason if the cluster Secret of a destination names two agents, so that it leads nowhere.
    pub(crate) fn contradiction(&self, destination: &Value) -> Option<String> {
        let (name, server) = name_and_server(destination);
        let known = self.0.read();
        let found = known.find(name, Cluster::name).chain(known.find(server, Cluster::server));
        consistent(found).err().map(|contradiction| contradiction.to_string())
    }

    /// Returns the destinations that Argo CD adds to an AppProject for the clusters whose Secrets name it
    /// (`GetAppProjectByName`).
    pub(crate) fn destinations_of(&self, project: &str) -> Vec<Value> {
        let known = self.0.read();
        let mut destinations = Vec::new();
        for (_, cluster) in known.find(project, |cluster| cluster.project.as_deref()) {
            if cluster.namespaces.is_empty() {
                destinations.push(json!({"server": cluster.server, "namespace": "*"}));
            }
            for namespace in &cluster.namespaces {
                destinations.push(json!({"server": cluster.server, "namespace": namespace}));
            }
        }
        destinations
    }

    /// Stores the namespace in which an agent runs on its cluster.
    pub(crate) fn set_namespace(&self, agent: &AgentName, namespace: &str) {
        self.0.write().namespaces.insert(agent.clone(), namespace.to_owned());
    }

    pub(crate) fn set_former_names(&self, agent: &AgentName, former: Vec<ClusterNames>) {
        let mut known = self.0.write();
        if known.former.get(agent).map(Vec::as_slice).unwrap_or_default() != former.as_slice() {
            known.former.insert(agent.clone(), former);
            known.revision += 1;
        }
    }

    /// Returns a number that grows when the Secrets are first read, and when a cluster changes in more than its labels or gets
    /// other former names.
    pub(crate) fn revision(&self) -> u64 {
        self.0.read().revision
    }

    /// Returns true if the agent has reported, since this process started, that it runs in this namespace of its cluster.
    pub(crate) fn runs_in(&self, agent: &AgentName, namespace: &str) -> bool {
        self.0.read().namespaces.get(agent).is_some_and(|own| own == namespace)
    }

    /// Returns true if the agent has a cluster Secret, or the Secret of a machine. It is false until the Secrets have been read.
    pub(crate) fn has(&self, agent: &AgentName) -> bool {
        self.0.read().of_agent(agent).next().is_some()
    }

    /// Returns the name of the agent's cluster Secret, if it has one, and none with the usual name.
    pub(crate) fn unusual_secret_name(&self, agent: &AgentName) -> Option<String> {
        let known = self.0.read();
        let key = |secret| SecretKey { agent: Some(agent.clone()), secret };
        if known.clusters.contains_key(&key(cluster_secret::name(agent))) {
            return None;
        }
        let (first, _) = known.clusters.range(key(String::new())..).next()?;
        (first.agent.as_ref() == Some(agent)).then(|| first.secret.clone())
    }

    /// Returns true if the agent has a cluster Secret that was not created after this time.
    pub(crate) fn has_since(&self, agent: &AgentName, time: &Time) -> bool {
        self.0.read().of_agent(agent).any(|cluster| cluster.created.as_ref() <= Some(time))
    }

    /// Returns the agent of each cluster Secret that has one. An agent with several Secrets appears several times.
    pub(crate) fn agents(&self) -> Vec<AgentName> {
        self.0.read().clusters.keys().filter_map(|key| key.agent.clone()).collect()
    }

    /// Returns the names in all cluster Secrets of the agent, together with the agent's own name.
    pub fn names(&self, agent: &AgentName) -> ClusterNames {
        self.names_by_secret(agent).into_iter().reduce(ClusterNames::with).unwrap_or_default()
    }

    /// Returns the names in each cluster Secret of the agent separately, because for Argo CD each is a cluster of its own.
    /// Each entry also has the agent's name. Without a Secret, there is one entry with only that.
    pub(crate) fn names_by_secret(&self, agent: &AgentName) -> Vec<ClusterNames> {
        let known = self.0.read();
        let former = known.former.get(agent).cloned().unwrap_or_default();
        let names = |name: Option<String>, server, project: Option<String>| {
            let own = (name.as_deref() != Some(agent.as_str())).then(|| agent.to_string());
            ClusterNames {
                names: name.into_iter().chain(own).collect(),
                server,
                agent: Some(agent.clone()),
                projects: project.into_iter().collect(),
                former: former.clone(),
                ..ClusterNames::default()
            }
        };
        let secrets = known.oldest_first(agent);
        if secrets.is_empty() {
            return vec![names(None, None, None)];
        }
        secrets
            .into_iter()
            .map(|cluster| names(cluster.name.clone(), cluster.server.clone(), cluster.project.clone()))
            .collect()
    }

    /// Returns the labels of the agent's cluster Secrets. The oldest Secret decides about a label that several have. The label
    /// with the agent's name is always there, even without a Secret.
    pub(crate) fn labels(&self, agent: &AgentName) -> BTreeMap<String, String> {
        let known = self.0.read();
        let secrets = known.oldest_first(agent).into_iter().rev();
        // `--agent` selects by the name, also agents without a cluster Secret.
        let name = (label::AGENT_NAME.to_owned(), agent.to_string());
        secrets.flat_map(|cluster| cluster.labels.clone()).chain([name]).collect()
    }

    /// Returns the duration in a label of the agent's oldest cluster Secret that has this label. Returns `None` if none has
    /// it, or if its value is no duration, which `tiphys validate` reports.
    pub(crate) fn duration_label(&self, agent: &AgentName, key: &str) -> Option<Duration> {
        let known = self.0.read();
        let labelled = known.of_agent(agent).filter(|cluster| cluster.labels.contains_key(key));
        let oldest = labelled.min_by(|one, other| one.created.cmp(&other.created))?;
        options::duration(oldest.labels.get(key)?).ok()
    }

    /// Returns the labels that users gave the agent's cluster, without those that Tiphys and Argo CD use as markers.
    pub(crate) fn user_labels(&self, agent: &AgentName) -> BTreeMap<String, String> {
        let mut labels = self.labels(agent);
        let own = [label::AGENT_NAME, label::SECRET_TYPE, label::SELF_REGISTERED, label::RENEW];
        labels.retain(|key, _| !own.contains(&key.as_str()));
        labels
    }

    /// Waits until a cluster Secret may have changed since the last call, even if only in its labels. Only one task may
    /// call this, because each change wakes only one.
    pub(crate) async fn changed(&self) {
        let changed = Arc::clone(&self.0.read().changed);
        changed.notified().await;
    }

    pub(crate) fn is_read(&self) -> bool {
        !self.0.read().is_unread
    }

    /// Applies a batch of changed Secrets atomically. Returns the agents whose clusters have changed in more than their labels.
    pub(crate) fn apply(&self, changes: &[Change<ClusterSecret>]) -> BTreeSet<AgentName> {
        let mut known = self.0.write();
        let mut changed = BTreeSet::new();
        for Change { old, new, .. } in changes {
            let has_same_names = match (old, new) {
                (Some(old), Some(new)) => old.key == new.key && old.cluster.has_names_of(&new.cluster),
                _ => false,
            };
            if !has_same_names {
                known.revision += 1;
                changed.extend(old.iter().chain(new).filter_map(|secret| secret.key.agent.clone()));
            }
            if let Some(old) = old {
                known.remove(&old.key);
            }
            if let Some(new) = new {
                known.insert(new.clone());
            }
        }
        if known.is_unread {
            known.is_unread = false;
            known.revision += 1;
        }
        known.changed.notify_one();
        changed
    }
}

/// Returns the name and the URL in a destination. The URL has no slashes at its end, as Argo CD compares it.
fn name_and_server(destination: &Value) -> (&str, &str) {
    let destination = argocd::Destination::new(destination);
    (destination.name(), destination.server().trim_end_matches('/'))
}

/// Parses a cluster Secret or the Secret of a machine. Returns `None` for any other Secret.
pub(crate) fn read(secret: &Secret) -> Option<ClusterSecret> {
    let labels = secret.metadata.labels.clone()?;
    let text = |key| {
        let value = secret.data.as_ref()?.get(key)?;
        String::from_utf8(value.0.clone()).ok().filter(|text| !text.is_empty())
    };
    let server = text("server");
    let agent = cluster_secret::agent(secret);
    if agent.is_none() && labels.get(label::SECRET_TYPE).is_none_or(|kind| kind != "cluster") {
        return None;
    }

    let created = secret.metadata.creation_timestamp.clone();
    let namespaces = text("namespaces").unwrap_or_default();
    let namespaces =
        namespaces.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let cluster =
        Cluster { name: text("name"), server, project: text("project"), namespaces, labels, created };
    let key = SecretKey { agent, secret: secret.metadata.name.clone()? };
    Some(ClusterSecret { key, cluster: Arc::new(cluster) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(clusters: &Clusters, old: Option<&Secret>, new: Option<&Secret>) -> BTreeSet<AgentName> {
        clusters.apply(&[Change { name: String::new(), old: old.and_then(read), new: new.and_then(read) }])
    }

    fn secret(server: &str, region: &str) -> Secret {
        let labels = json!({
            label::SECRET_TYPE: "cluster", label::AGENT_NAME: "edge", label::SELF_REGISTERED: "true", "region": region,
        });
        let data = json!({ "server": k8s_openapi::ByteString(server.into()) });
        serde_json::from_value(
            json!({ "metadata": { "name": "cluster-edge", "labels": labels }, "data": data }),
        )
        .unwrap()
    }

    #[test]
    fn destination_is_resolved_as_in_argo_cd() {
        let cluster = |agent: &str, name: &str, server: &str| -> Secret {
            let mut labels = json!({ label::SECRET_TYPE: "cluster" });
            if !agent.is_empty() {
                labels[label::AGENT_NAME] = json!(agent);
            }
            let data = [("name", name), ("server", server)]
                .map(|(key, text)| (key, k8s_openapi::ByteString(text.into())));
            let data: BTreeMap<_, _> = data.into_iter().collect();
            let metadata = json!({ "name": format!("{agent}-{name}"), "labels": labels });
            serde_json::from_value(json!({ "metadata": metadata, "data": data })).unwrap()
        };
        let clusters = Clusters::from_secrets(&[
            cluster("edge-1", "Edge One", "https://proxy:9090?agentName=edge-1"),
            cluster("edge-2", "twin", "https://two/"),
            cluster("edge-3", "twin", "https://three"),
            cluster("", "old", "https://old"),
            cluster("", "unlabelled", "https://proxy:9090?agentName=edge-4"),
        ]);
        let agent = |name: &str| Destination::Agent(AgentName::new(name).unwrap());
        let by = |name: &str, server: &str| clusters.resolve(&json!({ "name": name, "server": server }));
        assert_eq!(by("Edge One", ""), agent("edge-1"));
        assert_eq!(by("edge-1", ""), agent("edge-1"));
        assert_eq!(by("", "https://proxy:9090?agentName=edge-1/"), agent("edge-1"));
        assert_eq!(by("", "https://two"), agent("edge-2"));
        assert_eq!(by("unlabelled", ""), agent("edge-4"));
        assert_eq!(
            [by("old", ""), by("in-cluster", ""), by("", IN_CLUSTER_SERVER)],
            [const { Destination::Other }; 3]
        );
        for (name, server, message) in [
            ("", "", "Destination server missing from app spec"),
            (
                "a",
                "https://b",
                "application destination can't have both name and server defined: a https://b",
            ),
            ("Edge Two", "", "there are no clusters with this name: Edge Two"),
            ("twin", "", "there are 2 clusters with the same name: [https://two https://three]"),
            (
                "",
                "https://x",
                r#"error getting cluster by server "https://x": rpc error: code = NotFound desc = cluster "https://x" not found"#,
            ),
        ] {
            assert_eq!(by(name, server), Destination::Nowhere(message.to_owned()));
        }
        change(&clusters, None, Some(&cluster("edge-9", "copied", "https://proxy:9090?agentName=edge-1")));
        assert_eq!(by("", "https://proxy:9090?agentName=edge-1"), agent("edge-1"), "beside a correct Secret");
        change(&clusters, Some(&cluster("edge-1", "Edge One", "")), None);
        assert_eq!(by("Edge One", ""), Destination::no_such_name("Edge One"));
        assert_eq!(Clusters::unread().resolve(&json!({ "name": "edge-1" })), Destination::Unread);
    }

    #[test]
    fn further_secret_renames_no_cluster_and_takes_no_label() {
        let edge = AgentName::new("edge").unwrap();
        let copy = |name: &str, created: &str, region: &str| {
            let mut copy = secret(&format!("https://{name}"), region);
            copy.metadata.name = Some(name.to_owned());
            copy.metadata.creation_timestamp = Some(Time(created.parse().unwrap()));
            copy.data.get_or_insert_default().insert("name".to_owned(), k8s_openapi::ByteString(name.into()));
            copy
        };
        let (old, mut new) =
            (copy("old", "2026-01-01T00:00:00Z", "eu"), copy("a-new", "2026-01-02T00:00:00Z", "us"));
        new.metadata.labels.get_or_insert_default().insert("tier".to_owned(), "1".to_owned());
        let clusters = Clusters::from_secrets([&old, &new]);
        let names = clusters.names(&edge);
        assert_eq!(names.names, ["old", "edge", "a-new"]);
        assert_eq!(
            (names.server.as_deref(), names.other_servers),
            (Some("https://old"), vec!["https://a-new".to_owned()])
        );
        let labels = [("region", "eu"), ("tier", "1")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(clusters.user_labels(&edge), labels.into());
        assert!(change(&clusters, Some(&old), None).contains(&edge));
        assert_eq!(clusters.names(&edge).names, ["a-new", "edge"]);
    }

    #[test]
    fn revision_grows_with_names_but_not_with_labels() {
        let edge = AgentName::new("edge").unwrap();
        let clusters = Clusters::from_secrets([&secret("https://a", "eu")]);
        change(&clusters, Some(&secret("https://a", "eu")), Some(&secret("https://a", "us")));
        clusters.set_former_names(&edge, Vec::new());
        assert_eq!(clusters.revision(), 0);

        let former = clusters.names_by_secret(&edge);
        change(&clusters, Some(&secret("https://a", "us")), Some(&secret("https://b", "us")));
        assert_eq!(clusters.revision(), 1);
        clusters.set_former_names(&edge, former.clone());
        clusters.set_former_names(&edge, former);
        assert_eq!(clusters.revision(), 2);
    }

    #[test]
    fn changed_cluster_label_sends_no_projects() {
        let edge = AgentName::new("edge").unwrap();
        let clusters = Clusters::from_secrets([&secret("https://a", "eu")]);
        assert_eq!(clusters.user_labels(&edge), [("region".to_owned(), "eu".to_owned())].into());
        assert!(
            change(&clusters, Some(&secret("https://a", "eu")), Some(&secret("https://a", "us"))).is_empty()
        );
        assert_eq!(clusters.labels(&edge)["region"], "us");
        assert!(
            change(&clusters, Some(&secret("https://a", "us")), Some(&secret("https://b", "us")))
                .contains(&edge)
        );
    }
}
