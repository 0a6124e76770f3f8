//! The little that a principal reads of the exports. Pure.

use std::collections::BTreeMap;

use serde::Deserialize;
use tiphys_core::model::catalog::are_readers;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// The number of instances and of passing ones, by name.
    pub(super) services: BTreeMap<String, (usize, usize)>,
    /// The value of the annotation; `None` if all agents may read the exports.
    pub(super) readers: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Exports {
    nodes: Vec<Node>,
    readers: Vec<String>,
    omitted: Omitted,
}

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
    /// Empty for a text that no catalog wrote. Catalogs refuse it, too.
    pub(super) fn of(text: &str) -> Self {
        let Exports { nodes, readers, omitted } = serde_json::from_str(text).unwrap_or_default();
        let mut services = BTreeMap::from_iter(omitted.services.into_iter().map(|name| (name, (0, 0))));
        // Catalogs write a node for each instance.
        for Node { services: own, checks } in nodes {
            let is_passing = checks.iter().all(|check| check.status == "passing");
            for service in own {
                let (instances, passing) = services.entry(service.about.name.to_lowercase()).or_default();
                (*instances, *passing) = (*instances + 1, *passing + usize::from(is_passing));
            }
        }
        // An invalid list allows nobody.
        let globs = if are_readers(&readers) { readers.join(",") } else { String::new() };
        Self { services, readers: (!readers.is_empty()).then_some(globs) }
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
        assert_eq!(json!(services), json!({"db": [1, 0], "huge": [0, 0], "web": [2, 1]}));
        assert_eq!(readers.as_deref(), Some("eu-*,hub"));
        assert_eq!(Summary::of("no JSON"), Summary::default());
    }
}
