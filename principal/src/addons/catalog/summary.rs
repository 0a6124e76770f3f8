//! Reads the services and their readers from an agent's exports, which a principal otherwise passes on as text.
//!
//! The format belongs to the catalog (`addons/catalog/src/index/exports.rs`), a crate that the principal may not depend on.
//! The private types here are a partial view of that format, and their field names must match the catalog's.

use std::collections::BTreeMap;

use serde::Deserialize;
use tiphys_model::catalog::are_readers;

/// The services in one agent's exports, and who may read them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// The numbers of instances of each service, by the service's name in lower case.
    pub(super) services: BTreeMap<String, InstanceCounts>,
    /// The globs for the agents that may read the exports, separated by commas, or `None` if all agents may. The text is
    /// empty if the list is invalid, and then no agent may.
    pub(super) readers: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct InstanceCounts {
    pub(super) instances: usize,
    /// The number of instances whose health checks all pass.
    pub(super) passing: usize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Exports {
    nodes: Vec<Node>,
    readers: Vec<String>,
    omitted: Omitted,
}

/// The names of the services that the catalog has left out, because the exports would have been too large.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Omitted {
    services: Vec<String>,
}

#[derive(Deserialize)]
struct Node {
    services: Vec<Service>,
    #[serde(default)]
    checks: Vec<Check>,
}

#[derive(Deserialize)]
struct Service {
    about: About,
}

#[derive(Deserialize)]
struct About {
    name: String,
}

#[derive(Deserialize)]
struct Check {
    status: String,
}

impl Summary {
    /// Summarises the text of an agent's exports. The summary is empty if the text cannot be parsed; catalogs refuse
    /// such a text, too.
    pub(super) fn of(text: &str) -> Self {
        let exports: Exports = serde_json::from_str(text).unwrap_or_default();

        let mut services = BTreeMap::new();
        for name in exports.omitted.services {
            services.insert(name, InstanceCounts::default());
        }
        // A catalog writes a node for each instance, so all checks of a node are about that instance.
        for node in exports.nodes {
            let is_passing = node.checks.iter().all(|check| check.status == "passing");
            for service in node.services {
                let counts = services.entry(service.about.name.to_lowercase()).or_default();
                counts.instances += 1;
                counts.passing += usize::from(is_passing);
            }
        }

        let readers = if exports.readers.is_empty() {
            None
        } else if are_readers(&exports.readers) {
            Some(exports.readers.join(","))
        } else {
            // An invalid list lets no agent read the exports.
            Some(String::new())
        };
        Self { services, readers }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn instances_are_counted_by_name_and_health() {
        let node =
            |name, status| json!({"services": [{"about": {"name": name}}], "checks": [{"status": status}]});
        let nodes = [node("web", "passing"), node("Web", "warning"), node("db", "critical")];
        let text = json!({"nodes": nodes, "keys": [], "readers": ["eu-*", "hub"], "omitted": {"services": ["huge"]}});
        let Summary { services, readers } = Summary::of(&text.to_string());
        let services: BTreeMap<_, _> =
            services.iter().map(|(name, counts)| (name, [counts.instances, counts.passing])).collect();
        assert_eq!(json!(services), json!({"db": [1, 0], "huge": [0, 0], "web": [2, 1]}));
        assert_eq!(readers.as_deref(), Some("eu-*,hub"));
        assert_eq!(Summary::of("no JSON"), Summary::default());
    }
}
