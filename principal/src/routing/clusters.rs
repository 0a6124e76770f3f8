//! Argo CD's clusters, from watched cluster Secrets. They have the name, server URL and labels of each agent's cluster, and
//! decide where the destination of an Application leads.
//!
//! One Secret counts for each agent, which [`choice`] decides. Others that name the agent are *ignored*: they give it nothing.

mod candidates;
mod choice;
mod secret;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tiphys_admin::agent_registry::SecretIdentity;
use tiphys_core::process::options;
use tiphys_kube::cluster_secret;
use tiphys_kube::reflector::Change;
use tiphys_model::AgentName;
use tiphys_model::argocd::{self, IN_CLUSTER, IN_CLUSTER_SERVER, label};
use tiphys_model::cluster_restrictions::ClusterRestrictions;
use tokio::sync::Notify;

pub(crate) use self::secret::{ClusterSecret, SecretKey};
use crate::routing::cluster_references::ClusterNames;

/// Type of the Secret that a machine without Kubernetes, such as a host with only a runner, has instead of a cluster Secret.
/// Argo CD does not read it.
pub const MACHINE: &str = "machine";

/// The clusters that Argo CD's cluster Secrets describe, with or without an agent: their names, URLs, AppProjects and labels, but
/// no credentials. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct Clusters(Arc<RwLock<ClusterTable>>);

#[derive(Debug, Default)]
struct ClusterTable {
    secrets: BTreeMap<SecretKey, Arc<ClusterSecret>>,
    /// The Secret that counts for each agent.
    chosen: BTreeMap<AgentName, Arc<ClusterSecret>>,
    /// The Secret that the registry has for each agent.
    remembered: BTreeMap<AgentName, SecretIdentity>,
    /// The agents that have been candidates, by the name of their remembered Secret.
    once_direct: BTreeMap<String, AgentName>,
    /// The agents whose clusters have changed since the last call of [`Clusters::apply`].
    unreported: BTreeSet<AgentName>,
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
    chosen_anew: Arc<Notify>,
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
    fn insert(&mut self, secret: &Arc<ClusterSecret>) {
        for text in secret.texts() {
            self.index.entry(text.to_owned()).or_default().insert(secret.key.clone());
        }
        self.secrets.insert(secret.key.clone(), Arc::clone(secret));
    }

    fn remove(&mut self, key: &SecretKey) {
        let Some(secret) = self.secrets.remove(key) else { return };
        for text in secret.texts() {
            if let Some(keys) = self.index.get_mut(text)
                && keys.remove(key)
                && keys.is_empty()
            {
                self.index.remove(text);
            }
        }
    }

    /// Decides again which Secret counts for an agent. Returns true if its cluster has changed in more than its labels.
    fn choose(&mut self, agent: &AgentName) -> bool {
        let chosen = choice::choose(agent, self.naming(agent), self.remembered.get(agent));
        let chosen = chosen.or_else(|| self.reverted_secret(agent)).cloned();
        let former = match &chosen {
            Some(chosen) => self.chosen.insert(agent.clone(), Arc::clone(chosen)),
            None => self.chosen.remove(agent),
        };
        let is_changed = !have_same_names(former.as_ref(), chosen.as_ref());
        if is_changed {
            self.unreported.insert(agent.clone());
        }
        is_changed
    }

    /// Returns the Secrets for which `field` returns this text. The field is their name, server URL or AppProject.
    fn find<'a>(
        &'a self,
        text: &'a str,
        field: fn(&ClusterSecret) -> Option<&str>,
    ) -> impl Iterator<Item = &'a ClusterSecret> {
        let keys = self.index.get(text).into_iter().flatten();
        let secrets = keys.filter_map(|key| self.secrets.get(key)).map(Arc::as_ref);
        secrets.filter(move |secret| field(secret) == Some(text))
    }

    /// Returns the Secrets that name an agent, including the ignored ones.
    fn naming(&self, agent: &AgentName) -> impl Iterator<Item = &Arc<ClusterSecret>> {
        let first = SecretKey { agent: Some(agent.clone()), secret: String::new() };
        let own = self.secrets.range(first..).take_while(move |(key, _)| key.agent.as_ref() == Some(agent));
        own.map(|(_, secret)| secret)
    }

    /// Returns the agents whose destinations a Secret can affect: the one that it names, and those that have its name or URL.
    fn affected_by(&self, secret: &ClusterSecret) -> Vec<AgentName> {
        let namesakes = secret.name().into_iter().flat_map(|name| self.find(name, ClusterSecret::name));
        let same_url =
            secret.server().into_iter().flat_map(|server| self.find(server, ClusterSecret::server));
        let agents = namesakes.chain(same_url).filter_map(|other| other.key.agent.clone());
        agents.chain(secret.key.agent.clone()).filter(|agent| self.chosen.contains_key(agent)).collect()
    }

    fn is_ignored(&self, secret: &ClusterSecret) -> bool {
        let Some(agent) = &secret.key.agent else { return false };
        self.chosen.get(agent).is_none_or(|chosen| chosen.key != secret.key)
    }

    /// Tells users why a Secret is ignored, or returns `None` if it is not.
    fn why_ignored(&self, secret: &ClusterSecret) -> Option<String> {
        let agent = secret.key.agent.as_ref()?;
        let chosen = self.chosen.get(agent).map(Arc::as_ref);
        self.is_ignored(secret)
            .then(|| choice::why_ignored(agent, secret, chosen, self.remembered.get(agent)))
    }

    /// Returns where a destination leads that only an ignored Secret has, or `None` if that is as if the Secret did not exist.
    fn resolve_ignored(&self, secret: &ClusterSecret, name: &str) -> Option<Destination> {
        // For Argo CD's own controller, the label means nothing.
        if secret.is_direct {
            return Some(Destination::Other);
        }
        let is_name_of_agent = AgentName::new(name).is_ok_and(|agent| self.chosen.contains_key(&agent));
        if is_name_of_agent { None } else { self.why_ignored(secret).map(Destination::Nowhere) }
    }
}

fn have_same_names(one: Option<&Arc<ClusterSecret>>, other: Option<&Arc<ClusterSecret>>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.has_names_of(other),
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    }
}

impl Clusters {
    pub fn from_secrets<'a>(secrets: impl IntoIterator<Item = &'a Secret>) -> Self {
        let clusters = Self::default();
        let added = |secret: Arc<ClusterSecret>| Change {
            name: secret.key.secret.clone(),
            old: None,
            new: Some(secret),
        };
        let changes: Vec<_> = secrets.into_iter().filter_map(ClusterSecret::read).map(added).collect();
        clusters.apply(&changes);
        clusters
    }

    /// Creates an instance in which every destination is [`Destination::Unread`], until [`Self::apply`] is called.
    pub(crate) fn unread() -> Self {
        Self(Arc::new(RwLock::new(ClusterTable { is_unread: true, ..ClusterTable::default() })))
    }

    /// Finds the cluster of an Application's destination as Argo CD does (`GetDestinationCluster`). In addition, an agent's
    /// cluster has the agent's name, unless a cluster Secret gives this name to another one.
    pub fn resolve(&self, destination: &Value) -> Destination {
        self.unless_candidate(self.resolve_after_handovers(destination))
    }

    /// Like [`Self::resolve`], as if all candidates had taken over their clusters.
    pub fn resolve_after_handovers(&self, destination: &Value) -> Destination {
        let (name, server) = name_and_server(destination);
        let known = self.0.read();
        if known.is_unread {
            return Destination::Unread;
        }
        let found = match (name, server) {
            ("", "") => return Destination::Nowhere("Destination server missing from app spec".to_owned()),
            ("", server) => known.find(server, ClusterSecret::server),
            (name, "") => known.find(name, ClusterSecret::name),
            _ => {
                let why = "application destination can't have both name and server defined";
                return Destination::Nowhere(format!("{why}: {name} {server}"));
            }
        };
        let (ignored, found): (Vec<_>, Vec<_>) = found.partition(|secret| known.is_ignored(secret));
        if found.is_empty()
            && let Some(destination) = ignored.iter().find_map(|secret| known.resolve_ignored(secret, name))
        {
            return destination;
        }

        match found.as_slice() {
            [] if name == IN_CLUSTER || server == IN_CLUSTER_SERVER => Destination::Other,
            [] if name.is_empty() => Destination::Nowhere(format!(
                "error getting cluster by server {server:?}: rpc error: code = NotFound desc = cluster {server:?} not found"
            )),
            [] => AgentName::new(name).map_or_else(|_| Destination::no_such_name(name), Destination::Agent),
            // Argo CD has two Secrets for one cluster while one is being renamed.
            [first, others @ ..] if others.iter().all(|other| other.key.agent == first.key.agent) => {
                let is_chosen =
                    |agent: &&AgentName| known.chosen.get(*agent).is_some_and(|it| it.key == first.key);
                known
                    .agent_of(first)
                    .filter(is_chosen)
                    .cloned()
                    .map_or(Destination::Other, Destination::Agent)
            }
            _ => {
                let field = if name.is_empty() { "server" } else { "name" };
                let servers: Vec<&str> = found.iter().filter_map(|secret| secret.server()).collect();
                let servers = servers.join(" ");
                Destination::Nowhere(format!(
                    "there are {} clusters with the same {field}: [{servers}]",
                    found.len()
                ))
            }
        }
    }

    /// Returns true if an ignored Secret has the name or the URL in a destination.
    pub(crate) fn is_in_ignored_secret(&self, destination: &Value) -> bool {
        let (name, server) = name_and_server(destination);
        let known = self.0.read();
        let mut found =
            known.find(name, ClusterSecret::name).chain(known.find(server, ClusterSecret::server));
        found.any(|secret| known.is_ignored(secret))
    }

    /// Returns each ignored Secret by its agent, with a message that says why it is ignored and what to do.
    pub fn ignored(&self) -> Vec<(AgentName, String)> {
        let known = self.0.read();
        let describe = |secret: &Arc<ClusterSecret>| secret.key.agent.clone().zip(known.why_ignored(secret));
        known.secrets.values().filter_map(describe).collect()
    }

    /// Returns the message of [`Self::ignored`] for the Secret `name`, or `None` if that is unknown or counts for the agent.
    pub fn why_ignored(&self, agent: &AgentName, name: &str) -> Option<String> {
        let known = self.0.read();
        known.why_ignored(
            known.secrets.get(&SecretKey { agent: Some(agent.clone()), secret: name.to_owned() })?,
        )
    }

    /// Returns true if a Secret names an agent, and is known not to count for it.
    pub fn ignores(&self, secret: &Secret) -> bool {
        cluster_secret::agent(secret)
            .is_some_and(|agent| self.why_ignored(&agent, &secret.name_any()).is_some())
    }

    /// Returns the names of the Secret that counts for an agent, and of those that would count without it.
    pub fn own_secrets(&self, agent: &AgentName) -> Vec<String> {
        let known = self.0.read();
        let Some(chosen) = known.chosen.get(agent).map(|secret| secret.identity()) else { return Vec::new() };
        let own = known.naming(agent).filter(|secret| choice::may_count(agent, secret, Some(&chosen)));
        own.map(|secret| secret.key.secret.clone()).collect()
    }

    /// Returns the Secret that a person can approve for an agent which has only ignored ones.
    pub fn approvable_secret(&self, agent: &AgentName) -> Option<SecretIdentity> {
        let known = self.0.read();
        if known.chosen.contains_key(agent) {
            return None;
        }
        let approvable =
            known.naming(agent).filter(|secret| choice::is_approvable(secret, known.remembered.get(agent)));
        choice::choose(agent, approvable, None).map(|secret| secret.identity())
    }

    /// Returns the destinations that Argo CD adds to an AppProject for the agents' clusters whose Secrets name it
    /// (`GetAppProjectByName`). Those of other clusters are left out: a team can give its own any URL, also one that would
    /// match an agent's.
    pub(crate) fn destinations_of(&self, project: &str) -> Vec<Value> {
        let known = self.0.read();
        let mut destinations = Vec::new();
        for secret in known.find(project, ClusterSecret::project) {
            if secret.key.agent.is_none() || known.is_ignored(secret) {
                continue;
            }
            if secret.restrictions.is_empty() {
                destinations.push(json!({"server": secret.server, "namespace": "*"}));
            }
            for namespace in &secret.restrictions.namespaces {
                destinations.push(json!({"server": secret.server, "namespace": namespace}));
            }
        }
        destinations
    }

    /// Stores the Secret that the registry has for an agent. Another Secret may count because of that.
    pub fn remember(&self, agent: &AgentName, secret: Option<&SecretIdentity>) {
        let mut known = self.0.write();
        let former = match secret {
            Some(secret) => known.remembered.insert(agent.clone(), secret.clone()),
            None => known.remembered.remove(agent),
        };
        if let Some(former) = former.as_ref().filter(|former| former.was_direct) {
            known.once_direct.remove(&former.name);
        }
        if let Some(secret) = secret.filter(|secret| secret.was_direct) {
            known.once_direct.insert(secret.name.clone(), agent.clone());
        }
        if former.as_ref() != secret && known.choose(agent) {
            known.revision += 1;
            known.chosen_anew.notify_one();
        }
    }

    /// Waits until [`Self::remember`] has changed an agent's cluster. The next call of [`Self::apply`] returns that agent.
    pub(crate) async fn chosen_anew(&self) {
        let chosen_anew = Arc::clone(&self.0.read().chosen_anew);
        chosen_anew.notified().await;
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

    /// Returns the Secret that counts for an agent.
    fn secret(&self, agent: &AgentName) -> Option<Arc<ClusterSecret>> {
        self.0.read().chosen.get(agent).cloned()
    }

    /// Returns true if the agent has a cluster Secret, or the Secret of a machine. It is false until the Secrets have been read.
    pub(crate) fn has(&self, agent: &AgentName) -> bool {
        self.secret(agent).is_some()
    }

    /// Returns true if the Secret that counts for the agent has the label `tiphys.io/rendering: control-plane`.
    pub(crate) fn is_rendered_at_control_plane(&self, agent: &AgentName) -> bool {
        self.0.read().chosen.get(agent).is_some_and(|secret| secret.is_rendered_at_control_plane())
    }

    /// Returns true if [`Self::is_rendered_at_control_plane`] holds for any agent.
    pub(crate) fn is_any_rendered_at_control_plane(&self) -> bool {
        self.0.read().chosen.values().any(|secret| secret.is_rendered_at_control_plane())
    }

    pub fn secret_name(&self, agent: &AgentName) -> Option<String> {
        self.secret(agent).map(|secret| secret.key.secret.clone())
    }

    pub(crate) fn secret_identity(&self, agent: &AgentName) -> Option<SecretIdentity> {
        let secret = self.secret(agent)?;
        let identity = secret.identity();
        let known = self.0.read();
        let remembered = known.remembered.get(agent).filter(|known| known.cluster == identity.cluster);
        let was_direct = secret.is_of_candidate() || remembered.is_some_and(|known| known.was_direct);
        Some(SecretIdentity { was_direct, ..identity })
    }

    /// Returns the restrictions in the agent's cluster Secret, or `None` if it has no Secret.
    pub(crate) fn restrictions(&self, agent: &AgentName) -> Option<ClusterRestrictions> {
        self.secret(agent).map(|secret| secret.restrictions.clone())
    }

    /// Returns the URL of the agent's cluster, as Argo CD uses it.
    pub(crate) fn server(&self, agent: &AgentName) -> Option<String> {
        self.secret(agent)?.server().map(str::to_owned)
    }

    pub(crate) fn secret_created(&self, agent: &AgentName) -> Option<Timestamp> {
        self.secret(agent)?.created
    }

    /// Returns the agents that have a cluster Secret.
    pub fn agents(&self) -> Vec<AgentName> {
        self.0.read().chosen.keys().cloned().collect()
    }

    /// Returns the names in the agent's cluster Secret, together with the agent's own name.
    pub fn names(&self, agent: &AgentName) -> ClusterNames {
        let known = self.0.read();
        let secret = known.chosen.get(agent);
        let mut names = Vec::from_iter(secret.and_then(|secret| secret.name.clone()));
        if names != [agent.as_str()] {
            names.push(agent.to_string());
        }
        ClusterNames {
            names,
            server: secret.and_then(|secret| secret.server.clone()),
            agent: Some(agent.clone()),
            project: secret.and_then(|secret| secret.project.clone()),
            former: known.former.get(agent).cloned().unwrap_or_default(),
            ..ClusterNames::default()
        }
    }

    /// Returns the labels of the agent's cluster Secret. The label with the agent's name is always there, because `--agent`
    /// selects by it, also agents without a Secret.
    pub(crate) fn labels(&self, agent: &AgentName) -> BTreeMap<String, String> {
        let mut labels = self.secret(agent).map(|secret| secret.labels.clone()).unwrap_or_default();
        labels.insert(label::AGENT_NAME.to_owned(), agent.to_string());
        labels
    }

    /// Returns the duration in a label of the agent's cluster Secret. Returns `None` without that label, or if its value is no
    /// duration, which `tiphys validate` reports.
    pub(crate) fn duration_label(&self, agent: &AgentName, key: &str) -> Option<Duration> {
        options::duration(self.secret(agent)?.labels.get(key)?).ok()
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

    /// Applies a batch of changed Secrets atomically. Returns the agents whose clusters or destinations may have changed in more
    /// than labels.
    pub(crate) fn apply(&self, changes: &[Change<Arc<ClusterSecret>>]) -> BTreeSet<AgentName> {
        let mut known = self.0.write();
        let mut named = BTreeSet::new();
        for Change { old, new, .. } in changes {
            if !have_same_names(old.as_ref(), new.as_ref()) {
                known.revision += 1;
                let affected: Vec<_> =
                    old.iter().chain(new).flat_map(|secret| known.affected_by(secret)).collect();
                known.unreported.extend(affected);
            }
            named.extend(old.iter().chain(new).filter_map(|secret| known.agent_of(secret).cloned()));
            if let Some(old) = old {
                known.remove(&old.key);
            }
            if let Some(new) = new {
                known.insert(new);
            }
        }
        for agent in &named {
            known.choose(agent);
        }
        if known.is_unread {
            known.is_unread = false;
            known.revision += 1;
        }
        known.changed.notify_one();
        std::mem::take(&mut known.unreported)
    }
}

/// Returns the name and the URL in a destination. The URL has no slashes at its end, as Argo CD compares it.
fn name_and_server(destination: &Value) -> (&str, &str) {
    let destination = argocd::Destination::new(destination);
    (destination.name(), destination.server().trim_end_matches('/'))
}
