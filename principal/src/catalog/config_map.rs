//! The ConfigMap with an agent's exports. Pure.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use tiphys_core::model::AgentName;
use tiphys_core::model::catalog::{
    DISCONNECTED_SINCE, EXPORTED_BY, EXPORTED_TO, EXPORTS_ENTRY, Exports, FLEET_KEYS,
};

use super::summary::Summary;

/// The name of an agent has at most 63 characters and no dot, and that of a ConfigMap up to 253.
const PREFIX: &str = "exports.";

pub(super) fn name(agent: &AgentName) -> String {
    format!("{PREFIX}{agent}")
}

pub(super) fn agent_of(name: &str) -> Option<AgentName> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// False if somebody else's map has the name.
pub(super) fn is_of(agent: &AgentName, map: &ConfigMap) -> bool {
    map.annotations().get(EXPORTED_BY).is_some_and(|name| name == agent.as_str())
}

/// `None` if there is nothing to mark.
pub(super) fn marked(agent: &AgentName, present: Option<ConfigMap>, since: Timestamp) -> Option<ConfigMap> {
    let mut map = present.filter(|map| is_of(agent, map))?;
    map.annotations_mut()
        .insert(DISCONNECTED_SINCE.to_owned(), format!("{since:.0}"))
        .is_none()
        .then_some(map)
}

#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    Nothing,
    Create(ConfigMap),
    /// With the resource version of the present map.
    Replace(ConfigMap),
    /// Somebody else's map has the name.
    Foreign,
}

/// Labels and annotations that others have added stay.
pub(super) fn decide(agent: &AgentName, exports: &Exports, present: Option<ConfigMap>) -> Decision {
    let fill = |mut map: ConfigMap| {
        map.metadata.name = Some(name(agent));
        map.labels_mut().insert(FLEET_KEYS.to_owned(), "true".to_owned());
        map.annotations_mut().insert(EXPORTED_BY.to_owned(), agent.to_string());
        map.annotations_mut().retain(|name, _| name != DISCONNECTED_SINCE && name != EXPORTED_TO);
        map.annotations_mut()
            .extend(Summary::of(exports.as_str()).readers.map(|globs| (EXPORTED_TO.to_owned(), globs)));
        map.data = Some([(EXPORTS_ENTRY.to_owned(), exports.as_str().to_owned())].into());
        map.binary_data = None;
        map
    };
    let Some(present) = present else {
        return if exports.as_str().is_empty() {
            Decision::Nothing
        } else {
            Decision::Create(fill(ConfigMap::default()))
        };
    };
    if !is_of(agent, &present) {
        return Decision::Foreign;
    }
    let next = fill(present.clone());
    if next == present { Decision::Nothing } else { Decision::Replace(next) }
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
