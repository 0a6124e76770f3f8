//! The names and URLs by which Argo CD has known each agent's cluster. AppProjects name clusters by them, so a renamed or
//! deleted cluster Secret excludes an agent from projects that no user has changed.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::label;

use crate::routing::cluster_references::ClusterNames;
use crate::routing::clusters::{Clusters, Destination};
use crate::routing::mapping::Mapping;

/// Key in the ConfigMap of the record. Each line is an [`Entry`] in JSON.
pub(crate) const KEY: &str = "cluster-names";
/// Most entries in memory.
const MAX_ENTRIES: usize = 32 * 1024;

/// An agent, and the name, URL and AppProject in its cluster Secret.
type Entry = [String; 4];

#[derive(Debug, Default)]
pub(crate) struct KnownNames {
    /// True for those that this process has read from a Secret.
    entries: BTreeMap<Entry, bool>,
    /// Number of entries that are stored. Entries are only added, so this shows whether all are.
    stored: usize,
}

impl KnownNames {
    pub(crate) fn add(&mut self, agent: &AgentName, secrets: Vec<ClusterNames>) {
        for names in secrets {
            // ConfigMaps are no place for credentials.
            let server = names.server.clone().filter(|server| !server.contains('@')).unwrap_or_default();
            let project = names.projects.first().cloned().unwrap_or_default();
            let entry = [agent.to_string(), names.name().to_owned(), server, project];
            if self.entries.len() < MAX_ENTRIES || self.entries.contains_key(&entry) {
                self.entries.insert(entry, true);
            }
        }
    }

    /// Adds what other principals have stored.
    pub(crate) fn learn(&mut self, data: &BTreeMap<String, String>) {
        // Principals of earlier releases remove the key.
        let Some(text) = data.get(KEY) else {
            self.stored = 0;
            return;
        };
        let entries = text.lines().filter_map(|line| serde_json::from_str::<Entry>(line).ok());
        entries.for_each(|entry| _ = self.entries.entry(entry).or_default());
        self.stored = self.stored.max(text.lines().count());
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        self.entries.len() > self.stored
    }

    pub(crate) fn set_stored(&mut self, stored: usize) {
        self.stored = stored;
    }

    /// The text to store. Names of present clusters come first, because the end is cut off if the ConfigMap is full.
    pub(crate) fn text(&self) -> String {
        let of = |is_present| self.entries.iter().filter(move |(_, present)| **present == is_present);
        let lines = of(true).chain(of(false)).filter_map(|(entry, _)| serde_json::to_string(entry).ok());
        lines.map(|line| line + "\n").collect()
    }

    /// The agents whose clusters have had this name or URL.
    pub(crate) fn agents_called(&self, text: &str) -> BTreeSet<AgentName> {
        let is_meant =
            |known: &String| !known.is_empty() && known.trim_end_matches('/') == text.trim_end_matches('/');
        let entries = self.entries.keys().filter(|[_, name, server, _]| is_meant(name) || is_meant(server));
        entries.filter_map(|[agent, ..]| AgentName::new(agent).ok()).collect()
    }

    /// The mapping with each Secret that the agent's cluster has had. A name or URL that another cluster has now was moved to it,
    /// or given to this one by mistake.
    pub(crate) fn mappings(&self, agent: &AgentName, present: &Mapping) -> Vec<Mapping> {
        let is_others = |field: &str, text: &String| match present.clusters.resolve(&json!({ field: text })) {
            Destination::Agent(other) => other != *agent && present.clusters.has(&other),
            Destination::Other => true,
            Destination::Nowhere(_) | Destination::Unread => false,
        };
        let first = [agent.to_string(), String::new(), String::new(), String::new()];
        let of_agent = self.entries.range(first..).take_while(|([owner, ..], _)| owner == agent.as_str());
        let mapping = |([owner, name, server, project], _): (&Entry, &bool)| {
            let labels = [(label::SECRET_TYPE, "cluster"), (label::AGENT_NAME, owner)];
            let data = [("name", name), ("server", server), ("project", project)];
            let mut secret = Secret::default();
            secret.metadata.name = Some(owner.clone());
            secret.metadata.labels = Some(labels.map(|(key, text)| (key.to_owned(), text.to_owned())).into());
            secret.data =
                Some(data.map(|(key, text)| (key.to_owned(), ByteString(text.clone().into()))).into());
            Mapping { clusters: Clusters::from_secrets([&secret]), ..present.clone() }
        };
        let is_own = |([_, name, server, _], _): &(&Entry, &bool)| {
            !is_others("name", name) && !is_others("server", server)
        };
        of_agent.filter(is_own).map(mapping).collect()
    }
}

/// Cuts whole lines off the end of a text.
pub(crate) fn shorten(text: &mut String, room: usize) {
    if text.len() > room {
        let end = text.as_bytes()[..room].iter().rposition(|byte| *byte == b'\n');
        text.truncate(end.map_or(0, |end| end + 1));
    }
}

#[cfg(test)]
mod tests {
    use tiphys_core::model::{Kind, Object};

    use super::*;

    fn named(name: &str) -> ClusterNames {
        let server = Some(format!("https://{name}.example.com"));
        ClusterNames { names: vec![name.to_owned()], server, ..ClusterNames::default() }
    }

    /// True if a project with this destination reached the agent `edge` by one of the names.
    fn reached(known: &KnownNames, destination: serde_json::Value) -> bool {
        let present = Mapping {
            namespace: "argocd".to_owned(),
            allowed: Vec::new(),
            by_destination: false,
            ignores_destinations: false,
            used_urls: None,
            rendered: Vec::new(),
            clusters: Clusters::default(),
        };
        let project: Object = serde_json::from_value(json!({
            "metadata": {"name": "shop", "namespace": "argocd"},
            "spec": {"sourceNamespaces": ["*"], "destinations": [destination]},
        }))
        .unwrap();
        let edge = AgentName::new("edge").unwrap();
        let mappings = known.mappings(&edge, &present);
        mappings.iter().any(|mapping| mapping.concerns(Kind::AppProject, &project, &edge, |_| None))
    }

    #[test]
    fn name_of_another_cluster_is_no_former_one() {
        let mut known = KnownNames::default();
        let edge = AgentName::new("edge").unwrap();
        known.add(&edge, vec![named("prod")]);
        let secret = |agent: &str| -> Secret {
            let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: agent});
            let data = json!({"name": ByteString("prod".into())});
            serde_json::from_value(json!({"metadata": {"name": "s", "labels": labels}, "data": data}))
                .unwrap()
        };
        let mappings = |agent: &str| {
            let clusters = Clusters::from_secrets([&secret(agent)]);
            let present = Mapping {
                namespace: "argocd".to_owned(),
                allowed: Vec::new(),
                by_destination: false,
                ignores_destinations: false,
                used_urls: None,
                rendered: Vec::new(),
                clusters,
            };
            known.mappings(&edge, &present).len()
        };
        assert_eq!((mappings("edge"), mappings("edge-2")), (1, 0));
    }

    #[test]
    fn projects_reach_renamed_clusters_by_their_former_names() {
        let mut known = KnownNames::default();
        known.add(&AgentName::new("edge").unwrap(), vec![named("site-1")]);
        known.add(&AgentName::new("edge").unwrap(), vec![named("site1")]);
        known.add(&AgentName::new("edge-2").unwrap(), vec![named("site-2")]);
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
        known.add(&AgentName::new("edge").unwrap(), vec![named("site-1")]);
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
