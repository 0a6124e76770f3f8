//! The names and URLs by which Argo CD has known each agent's cluster. AppProjects name clusters by them, so a renamed or
//! deleted cluster Secret excludes an agent from projects that no user has changed.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;

use crate::routing::cluster_references::ClusterNames;
use crate::routing::clusters::{Clusters, Destination};
use crate::routing::mapping::Mapping;

/// The key of the names in the record's ConfigMap. Each line is a [`StoredNames`] in JSON.
pub(crate) const KEY: &str = "cluster-names";
/// The most names that this process adds, so that renamed clusters cannot exhaust its memory.
const MAX_ENTRIES: usize = 32 * 1024;

/// An agent, and the name, URL and AppProject in one of its cluster Secrets, in this order.
type StoredNames = [String; 4];

/// All names that the agents' cluster Secrets have had. None is ever removed.
#[derive(Debug, Default)]
pub(crate) struct KnownNames {
    /// The value is true if this process has read the names from a Secret, and false if only from the ConfigMap.
    entries: BTreeMap<StoredNames, bool>,
    /// How many entries the ConfigMap has. Entries are only added, so this number shows whether it has all.
    stored: usize,
}

impl KnownNames {
    /// Adds the names in the present cluster Secret of an agent.
    pub(crate) fn add(&mut self, agent: &AgentName, names: &ClusterNames) {
        // A URL with credentials is left out, because it would be stored in a ConfigMap.
        let server = names.server.clone().filter(|server| !server.contains('@')).unwrap_or_default();
        let project = names.project.clone().unwrap_or_default();
        let entry = [agent.to_string(), names.name().to_owned(), server, project];
        if self.entries.len() < MAX_ENTRIES || self.entries.contains_key(&entry) {
            self.entries.insert(entry, true);
        }
    }

    /// Adds the names that other principals have stored in the record's ConfigMap.
    pub(crate) fn learn(&mut self, data: &BTreeMap<String, String>) {
        // Principals of earlier releases remove the key.
        let Some(text) = data.get(KEY) else {
            self.stored = 0;
            return;
        };
        for entry in text.lines().filter_map(|line| serde_json::from_str::<StoredNames>(line).ok()) {
            self.entries.entry(entry).or_default();
        }
        self.stored = self.stored.max(text.lines().count());
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        self.entries.len() > self.stored
    }

    /// Notes how many entries have just been written to the ConfigMap.
    pub(crate) fn set_stored(&mut self, stored: usize) {
        self.stored = stored;
    }

    /// Returns the text to store. Names that this process has read from a Secret come first, because the end is cut off if
    /// the ConfigMap is full.
    pub(crate) fn text(&self) -> String {
        let (present, former): (Vec<_>, Vec<_>) =
            self.entries.iter().partition(|(_, is_present)| **is_present);
        let lines =
            present.into_iter().chain(former).filter_map(|(entry, _)| serde_json::to_string(entry).ok());
        lines.map(|line| line + "\n").collect()
    }

    /// Returns the agents whose clusters have had this name or URL.
    pub(crate) fn agents_called(&self, text: &str) -> BTreeSet<AgentName> {
        let is_meant =
            |known: &String| !known.is_empty() && known.trim_end_matches('/') == text.trim_end_matches('/');
        let entries = self.entries.keys().filter(|[_, name, server, _]| is_meant(name) || is_meant(server));
        entries.filter_map(|[agent, ..]| AgentName::new(agent).ok()).collect()
    }

    /// Returns one mapping for each cluster Secret that the agent has had, as if that were the only Secret.
    ///
    /// A Secret is left out if another cluster has its name or URL now: that was moved there, or was a mistake.
    pub(crate) fn mappings(&self, agent: &AgentName, present: &Mapping) -> Vec<Mapping> {
        let leads_to_other_cluster = |destination| match present.clusters.resolve(&destination) {
            Destination::Agent(other) => other != *agent && present.clusters.has(&other),
            Destination::Other => true,
            Destination::Nowhere(_) | Destination::Unread => false,
        };

        let mut mappings = Vec::new();
        let first = [agent.to_string(), String::new(), String::new(), String::new()];
        for (entry, _) in self.entries.range(first..) {
            let [owner, name, server, _] = entry;
            if owner != agent.as_str() {
                break;
            }
            if leads_to_other_cluster(json!({ "name": name }))
                || leads_to_other_cluster(json!({ "server": server }))
            {
                continue;
            }
            mappings.push(Mapping {
                clusters: Clusters::from_secrets([&cluster_secret(entry)]),
                ..present.clone()
            });
        }
        mappings
    }
}

/// Builds a cluster Secret with these names.
fn cluster_secret([agent, name, server, project]: &StoredNames) -> Secret {
    let labels = [(label::SECRET_TYPE, "cluster"), (label::AGENT_NAME, agent)];
    let data = [("name", name), ("server", server), ("project", project)];
    let mut secret = Secret::default();
    secret.metadata.name = Some(agent.clone());
    secret.metadata.labels = Some(labels.map(|(key, text)| (key.to_owned(), text.to_owned())).into());
    secret.data = Some(data.map(|(key, text)| (key.to_owned(), ByteString(text.clone().into()))).into());
    secret
}

/// Cuts whole lines off the end of a text, until it has at most `room` bytes.
pub(crate) fn shorten(text: &mut String, room: usize) {
    if text.len() > room {
        let end = text.as_bytes()[..room].iter().rposition(|byte| *byte == b'\n');
        text.truncate(end.map_or(0, |end| end + 1));
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::{Kind, Object};

    use super::*;

    fn named(name: &str) -> ClusterNames {
        let server = Some(format!("https://{name}.example.com"));
        ClusterNames { names: vec![name.to_owned()], server, ..ClusterNames::default() }
    }

    /// True if a project with this destination reached the agent `edge` by one of the names.
    fn reached(known: &KnownNames, destination: serde_json::Value) -> bool {
        let present = Mapping::for_tests();
        let project: Object = serde_json::from_value(json!({
            "metadata": {"name": "shop", "namespace": "argocd"},
            "spec": {"sourceNamespaces": ["*"], "destinations": [destination]},
        }))
        .unwrap();
        let edge = AgentName::new("edge").unwrap();
        let mappings = known.mappings(&edge, &present);
        mappings.iter().any(|mapping| mapping.belongs_to(Kind::AppProject, &project, &edge, |_| None))
    }

    #[test]
    fn name_of_another_cluster_is_no_former_one() {
        let mut known = KnownNames::default();
        let edge = AgentName::new("edge").unwrap();
        known.add(&edge, &named("prod"));
        let secret = |agent: &str| -> Secret {
            let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: agent});
            let data = json!({"name": ByteString("prod".into())});
            serde_json::from_value(json!({"metadata": {"name": "s", "labels": labels}, "data": data}))
                .unwrap()
        };
        let mappings = |agent: &str| {
            let clusters = Clusters::from_secrets([&secret(agent)]);
            let present = Mapping { clusters, ..Mapping::for_tests() };
            known.mappings(&edge, &present).len()
        };
        assert_eq!((mappings("edge"), mappings("edge-2")), (1, 0));
    }

    #[test]
    fn projects_reach_renamed_clusters_by_their_former_names() {
        let mut known = KnownNames::default();
        known.add(&AgentName::new("edge").unwrap(), &named("site-1"));
        known.add(&AgentName::new("edge").unwrap(), &named("site1"));
        known.add(&AgentName::new("edge-2").unwrap(), &named("site-2"));
        assert!(known.has_unwritten());
        let stored = BTreeMap::from([(KEY.to_owned(), known.text())]);
        let mut next = KnownNames::default();
        next.learn(&stored);
        assert!(!next.has_unwritten());
        for known in [known, next] {
            assert!(reached(&known, json!({"name": "site-1"})) && reached(&known, json!({"name": "site1"})));
            assert!(reached(&known, json!({"server": "https://site-1.*"})));
            assert!(!reached(&known, json!({"name": "site-2"})), "the cluster of another agent");
        }
    }

    #[test]
    fn names_are_stored_again_after_an_earlier_release() {
        let mut known = KnownNames::default();
        known.add(&AgentName::new("edge").unwrap(), &named("site-1"));
        known.set_stored(known.len());
        assert!(!known.has_unwritten());
        known.learn(&BTreeMap::new());
        assert!(known.has_unwritten());
    }

    #[test]
    fn text_without_room_loses_whole_lines() {
        for (room, left) in [(9, "ab\ncd\n"), (6, "ab\ncd\n"), (5, "ab\n"), (2, "")] {
            let mut text = "ab\ncd\n".to_owned();
            shorten(&mut text, room);
            assert_eq!(text, left, "{room}");
        }
    }
}
