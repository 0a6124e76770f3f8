//! Argo CD's clusters, from watched cluster Secrets. They have the name, server URL and labels of each agent's cluster, and
//! decide where the destination of an Application leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, label};
use tiphys_kube::cluster_secret;
use tiphys_kube::reflector::Change;
use tokio::sync::Notify;

use crate::routing::cluster_references::ClusterNames;

/// Type of the Secret that a machine without Kubernetes has instead of a cluster Secret. Argo CD does not read it.
pub const MACHINE: &str = "machine";

/// Names and server URLs from the cluster Secrets. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Clusters(Arc<RwLock<Known>>);

/// Agent, if the cluster has one, and name of the Secret.
type Key = (Option<AgentName>, String);
type ClusterMap = BTreeMap<Key, Arc<Cluster>>;
/// The part of a cluster Secret that is kept.
pub(crate) type ClusterSecret = (Key, Arc<Cluster>);

#[derive(Debug, Default)]
struct Known {
    clusters: ClusterMap,
    /// The clusters by name, server URL and AppProject.
    index: BTreeMap<String, BTreeSet<Key>>,
    /// The Secrets have not been read yet.
    is_unread: bool,
    /// The namespaces in which agents run on their clusters.
    namespaces: BTreeMap<AgentName, String>,
    /// See [`ClusterNames::former`].
    former: BTreeMap<AgentName, Vec<ClusterNames>>,
    changed: Arc<Notify>,
}

/// Where the destination of an Application leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// To the cluster of an agent. Without a cluster Secret it has the agent's name, and the agent need not exist.
    Agent(AgentName),
    /// To a cluster without an agent, such as that of the control plane.
    Other,
    /// To no cluster, with the message that Argo CD shows.
    Nowhere(String),
    /// Not known before the cluster Secrets have been read.
    Unread,
}

impl Destination {
    /// The message of Argo CD for a name that no cluster has.
    pub(crate) fn no_such_name(name: &str) -> Self {
        Self::Nowhere(format!("there are no clusters with this name: {name}"))
    }
}

impl Known {
    fn insert(&mut self, key: Key, cluster: Arc<Cluster>) {
        for text in cluster.texts() {
            self.index.entry(text.to_owned()).or_default().insert(key.clone());
        }
        self.clusters.insert(key, cluster);
    }

    fn remove(&mut self, key: &Key) {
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

    /// The clusters whose name or server URL, as `field` returns it, is this text.
    fn find<'a>(
        &'a self,
        text: &'a str,
        field: fn(&Cluster) -> Option<&str>,
    ) -> impl Iterator<Item = (&'a Key, &'a Cluster)> {
        let keys = self.index.get(text).into_iter().flatten();
        let clusters = keys.filter_map(|key| Some((key, &**self.clusters.get(key)?)));
        clusters.filter(move |(_, cluster)| field(cluster) == Some(text))
    }
}

/// Leaves out clusters whose Secret names different agents in label and URL. Returns the reason if there are no others.
fn consistent<'a>(
    found: impl Iterator<Item = (&'a Key, &'a Cluster)>,
) -> Result<Vec<(&'a Key, &'a Cluster)>, String> {
    let mut reasons = Vec::new();
    let mut kept = Vec::new();
    for (key, cluster) in found {
        match cluster.contradiction(&key.1) {
            Some(why) => reasons.push(why),
            None => kept.push((key, cluster)),
        }
    }
    match reasons.into_iter().next() {
        Some(why) if kept.is_empty() => Err(why),
        _ => Ok(kept),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    name: Option<String>,
    server: Option<String>,
    project: Option<String>,
    /// Those that `project` may use; all if there are none.
    namespaces: Vec<String>,
    /// Without those that mark every agent's cluster Secret.
    labels: BTreeMap<String, String>,
    created: Option<Time>,
}

impl Cluster {
    fn contradiction(&self, secret: &str) -> Option<String> {
        let label = self.labels.get(label::AGENT_NAME)?;
        let agent = cluster_secret::agent_in_url(self.server()?).filter(|agent| agent != label)?;
        Some(format!("cluster Secret {secret}: the server names agent {agent}, the label {label}"))
    }

    /// Ignores the labels: the resources that an agent gets do not depend on them.
    fn has_names_of(&self, other: &Self) -> bool {
        (&self.name, &self.server, &self.project, &self.namespaces, &self.created)
            == (&other.name, &other.server, &other.project, &other.namespaces, &other.created)
    }

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Argo CD compares URLs without slashes at the end.
    fn server(&self) -> Option<&str> {
        self.server.as_deref().map(|server| server.trim_end_matches('/'))
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.name().into_iter().chain(self.server()).chain(self.project.as_deref())
    }
}

impl Clusters {
    pub fn from_secrets<'a>(secrets: impl IntoIterator<Item = &'a Secret>) -> Self {
        let clusters = Self::default();
        secrets
            .into_iter()
            .filter_map(read)
            .for_each(|(key, cluster)| clusters.0.write().insert(key, cluster));
        clusters
    }

    /// For cluster Secrets that are still to be read.
    pub(crate) fn unread() -> Self {
        Self(Arc::new(RwLock::new(Known { is_unread: true, ..Known::default() })))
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
            Err(why) => return Destination::Nowhere(why),
        };
        match found.as_slice() {
            [] if name == IN_CLUSTER || server == IN_CLUSTER_SERVER => Destination::Other,
            [] if name.is_empty() => Destination::Nowhere(format!(
                "error getting cluster by server {server:?}: rpc error: code = NotFound desc = cluster {server:?} not found"
            )),
            [] => AgentName::new(name).map_or_else(|_| Destination::no_such_name(name), Destination::Agent),
            // Several Secrets may describe the cluster of one agent.
            [((agent, _), _), others @ ..] if others.iter().all(|((other, _), _)| other == agent) => {
                agent.clone().map_or(Destination::Other, Destination::Agent)
            }
            _ => {
                let what = if name.is_empty() { "server" } else { "name" };
                let servers: Vec<&str> = found.iter().filter_map(|(_, cluster)| cluster.server()).collect();
                let servers = servers.join(" ");
                Destination::Nowhere(format!(
                    "there are {} clusters with the same {what}: [{servers}]",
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
        consistent(found).err()
    }

    /// The destinations that Argo CD adds to an AppProject for the clusters whose Secrets name it (`GetAppProjectByName`).
    pub(crate) fn destinations_of(&self, project: &str) -> Vec<Value> {
        let (known, all) = (self.0.read(), ["*".to_owned()]);
        let mut destinations = Vec::new();
        for (_, cluster) in known.find(project, |cluster| cluster.project.as_deref()) {
            let namespaces = if cluster.namespaces.is_empty() { &all[..] } else { &cluster.namespaces };
            destinations
                .extend(namespaces.iter().map(|it| json!({"server": cluster.server, "namespace": it})));
        }
        destinations
    }

    /// Stores the namespace in which an agent runs on its cluster.
    pub(crate) fn set_namespace(&self, agent: &AgentName, namespace: &str) {
        self.0.write().namespaces.insert(agent.clone(), namespace.to_owned());
    }

    pub(crate) fn set_former_names(&self, agent: &AgentName, former: Vec<ClusterNames>) {
        self.0.write().former.insert(agent.clone(), former);
    }

    pub(crate) fn runs_in(&self, agent: &AgentName, namespace: &str) -> bool {
        self.0.read().namespaces.get(agent).is_some_and(|own| own == namespace)
    }

    pub(crate) fn has(&self, agent: &AgentName) -> bool {
        let known = self.0.read();
        let first = known.clusters.range((Some(agent.clone()), String::new())..).next();
        first.is_some_and(|((owner, _), _)| owner.as_ref() == Some(agent))
    }

    /// The agents with a cluster Secret.
    pub(crate) fn agents(&self) -> Vec<AgentName> {
        self.0.read().clusters.keys().filter_map(|(agent, _)| agent.clone()).collect()
    }

    /// Returns the names in all cluster Secrets of the agent; without one, only that of the agent.
    pub fn names(&self, agent: &AgentName) -> ClusterNames {
        self.names_by_secret(agent).into_iter().reduce(ClusterNames::with).unwrap_or_default()
    }

    /// Like [`Self::names`], but separately for each cluster Secret. For Argo CD, each is a cluster of its own.
    pub(crate) fn names_by_secret(&self, agent: &AgentName) -> Vec<ClusterNames> {
        let former = self.0.read().former.get(agent).cloned().unwrap_or_default();
        let names = |name: Option<String>, server, project: Option<String>| {
            let own = Some(agent.to_string()).filter(|own| name.as_ref() != Some(own));
            ClusterNames {
                names: name.into_iter().chain(own).collect(),
                server,
                agent: Some(agent.clone()),
                projects: project.into_iter().collect(),
                former: former.clone(),
                ..ClusterNames::default()
            }
        };
        let secrets = self.secrets_of(agent);
        if secrets.is_empty() {
            return vec![names(None, None, None)];
        }
        secrets.into_iter().map(|it| names(it.name, it.server, it.project)).collect()
    }

    /// The labels of the agent's cluster Secrets. The oldest Secret decides about a label that several have.
    pub(crate) fn labels(&self, agent: &AgentName) -> BTreeMap<String, String> {
        let secrets = self.secrets_of(agent).into_iter().rev();
        // `--agent` selects by the name, also agents without a cluster Secret.
        let name = (label::AGENT_NAME.to_owned(), agent.to_string());
        secrets.flat_map(|cluster| cluster.labels).chain([name]).collect()
    }

    /// The labels that users gave the cluster.
    pub(crate) fn user_labels(&self, agent: &AgentName) -> BTreeMap<String, String> {
        let mut labels = self.labels(agent);
        let own = [label::AGENT_NAME, label::SECRET_TYPE, label::SELF_REGISTERED, label::RENEW];
        labels.retain(|key, _| !own.contains(&key.as_str()));
        labels
    }

    /// Returns the agent's clusters, one for each Secret. The oldest comes first, so that a further one renames nothing.
    fn secrets_of(&self, agent: &AgentName) -> Vec<Cluster> {
        let known = self.0.read();
        let clusters = known.clusters.range((Some(agent.clone()), String::new())..);
        let own = clusters.take_while(|((owner, _), _)| owner.as_ref() == Some(agent));
        let mut own: Vec<_> = own.map(|(_, cluster)| Cluster::clone(cluster)).collect();
        own.sort_by(|one, other| one.created.cmp(&other.created));
        own
    }

    /// Waits until a cluster Secret may have changed since the last call, also in its labels only. For one caller.
    pub(crate) async fn changed(&self) {
        let changed = Arc::clone(&self.0.read().changed);
        changed.notified().await;
    }

    pub(crate) fn is_read(&self) -> bool {
        !self.0.read().is_unread
    }

    /// Applies all changes at once. Returns the agents whose clusters have changed in more than their labels.
    pub(crate) fn apply(&self, changes: &[Change<ClusterSecret>]) -> BTreeSet<AgentName> {
        let (mut known, mut changed) = (self.0.write(), BTreeSet::new());
        for Change { old, new, .. } in changes {
            let both = old.as_ref().zip(new.as_ref());
            if !both.is_some_and(|(old, new)| old.0 == new.0 && old.1.has_names_of(&new.1)) {
                changed.extend(old.iter().chain(new).filter_map(|((agent, _), _)| agent.clone()));
            }
            old.iter().for_each(|(key, _)| known.remove(key));
            new.iter().cloned().for_each(|(key, cluster)| known.insert(key, cluster));
        }
        known.is_unread = false;
        known.changed.notify_one();
        changed
    }
}

/// Argo CD compares URLs without slashes at the end.
fn name_and_server(destination: &Value) -> (&str, &str) {
    let text = |field| destination.get(field).and_then(Value::as_str).unwrap_or_default();
    (text("name"), text("server").trim_end_matches('/'))
}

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
        namespaces.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect();
    let cluster =
        Cluster { name: text("name"), server, project: text("project"), namespaces, labels, created };
    Some(((agent, secret.metadata.name.clone()?), Arc::new(cluster)))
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
