//! Decides the content of the ConfigMap with an agent's exports, without any I/O.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use tiphys_model::AgentName;
use tiphys_model::catalog::{
    DISCONNECTED_SINCE, EXPORTED_BY, EXPORTED_TO, EXPORTS_ENTRY, Exports, FLEET_KEYS,
};

use super::summary::Summary;

/// The start of each such ConfigMap's name, which ends with the agent's name. The result is always valid: an agent's
/// name has at most 63 characters and no dot, and a ConfigMap's may have 253.
const PREFIX: &str = "exports.";

pub(super) fn name(agent: &AgentName) -> String {
    format!("{PREFIX}{agent}")
}

pub(super) fn agent_of(name: &str) -> Option<AgentName> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns true if a principal has written this ConfigMap for the agent, and false if something else merely has its
/// name.
pub(super) fn is_of(agent: &AgentName, map: &ConfigMap) -> bool {
    map.annotations().get(EXPORTED_BY).is_some_and(|name| name == agent.as_str())
}

/// Returns the agent's ConfigMap with an annotation that it is disconnected `since` that time. Returns `None` if the
/// ConfigMap is missing, was not written for the agent, or has the annotation already.
pub(super) fn marked(agent: &AgentName, present: Option<ConfigMap>, since: Timestamp) -> Option<ConfigMap> {
    let mut map = present?;
    if !is_of(agent, &map) || map.annotations().contains_key(DISCONNECTED_SINCE) {
        return None;
    }
    map.annotations_mut().insert(DISCONNECTED_SINCE.to_owned(), format!("{since:.0}"));
    Some(map)
}

/// How to make an agent's ConfigMap hold its exports: no write is needed, it is created or replaced, or it must be left alone
/// because it was not written for this agent.
#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    Nothing,
    Create(ConfigMap),
    /// The ConfigMap is to be replaced by this one, which has the resource version of the present one.
    Replace(ConfigMap),
    /// A ConfigMap that was not written for this agent has the name, and must be left alone.
    Foreign,
}

/// Decides how to make the agent's ConfigMap hold these exports. No ConfigMap is created for empty exports.
pub(super) fn decide(agent: &AgentName, exports: &Exports, present: Option<ConfigMap>) -> Decision {
    let Some(present) = present else {
        if exports.as_str().is_empty() {
            return Decision::Nothing;
        }
        return Decision::Create(with_exports(ConfigMap::default(), agent, exports));
    };
    if !is_of(agent, &present) {
        return Decision::Foreign;
    }
    let next = with_exports(present.clone(), agent, exports);
    if next == present { Decision::Nothing } else { Decision::Replace(next) }
}

/// Returns `map` with these exports as its only data, with an annotation for the agents that may read them, and without the
/// one for a disconnected agent. Labels and annotations that others have added stay.
fn with_exports(mut map: ConfigMap, agent: &AgentName, exports: &Exports) -> ConfigMap {
    map.metadata.name = Some(name(agent));
    map.labels_mut().insert(FLEET_KEYS.to_owned(), "true".to_owned());

    let annotations = map.annotations_mut();
    annotations.insert(EXPORTED_BY.to_owned(), agent.to_string());
    annotations.remove(DISCONNECTED_SINCE);
    annotations.remove(EXPORTED_TO);
    if let Some(globs) = Summary::of(exports.as_str()).readers {
        annotations.insert(EXPORTED_TO.to_owned(), globs);
    }

    map.data = Some([(EXPORTS_ENTRY.to_owned(), exports.as_str().to_owned())].into());
    map.binary_data = None;
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decision(agent: &str, text: &str, present: Option<&ConfigMap>) -> Decision {
        decide(&agent.parse().unwrap(), &text.to_owned().try_into().unwrap(), present.cloned())
    }

    fn written(text: &str) -> ConfigMap {
        match decision("edge", text, None) {
            Decision::Create(map) => map,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn equal_exports_are_not_written() {
        let mut map = written("one");
        map.labels_mut().insert("team".to_owned(), "shop".to_owned());
        assert_eq!(decision("edge", "one", Some(&map)), Decision::Nothing);
        let Decision::Replace(next) = decision("edge", "two", Some(&map)) else { panic!("no write") };
        assert_eq!((&next.metadata, &next.data), (&map.metadata, &written("two").data));
    }

    #[test]
    fn empty_exports_empty_a_map_but_create_none() {
        assert_eq!(decision("edge", "", None), Decision::Nothing);
        let Decision::Replace(next) = decision("edge", "", Some(&written("one"))) else { panic!("no write") };
        assert_eq!(next.data.unwrap()[EXPORTS_ENTRY], "");
    }

    #[test]
    fn map_without_the_agents_annotation_is_foreign() {
        let mut map = written("one");
        assert_eq!(decision("other", "two", Some(&map)), Decision::Foreign);
        map.metadata.annotations = None;
        assert_eq!(decision("edge", "", Some(&map)), Decision::Foreign);
    }
}
