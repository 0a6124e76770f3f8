//! The keys that a cluster loses when a fleet map (a ConfigMap with fleet-wide keys) is changed or deleted. No I/O.
//!
//! Only the agent knows them: its copy may be several changes old. So it refuses an event that removes keys, and gives
//! their number as the reason. The principal counts them for the deletion limit, and repeats the event with a permission.

use std::collections::BTreeSet;
use std::fmt;

use tiphys_model::catalog::{self, EXPORTED_BY};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Object, ResourceKey, SourceUid};

/// Name of the event extension in which the principal says how many keys the event may remove.
pub const PERMISSION: &str = "tiphysremovable";

/// The reason that an agent gives when it refuses another cluster's exports for lack of room, and so has no copy of them.
/// The text is part of the protocol.
pub const NO_ROOM: &str = "the cluster has no room for more exports: raise its agent's --catalog-import-limit, or narrow the \
                           --export-to of other catalogs";

const START: &str = "the principal has to allow the removal of ";
const OF_FLEET: &str = " fleet-wide keys";
const OF_EXPORTS: &str = " exported keys";
/// Separates the UID and the resource version in the ID of a change.
const AT: char = '@';

/// The number of keys that an event would remove from a copy. Its text form is the reason with which the agent refuses
/// the event, and is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRemoval {
    pub keys: u32,
    /// True if the copy holds the exports of a cluster, and not keys that users wrote.
    pub is_export: bool,
}

impl KeyRemoval {
    /// Counts the keys that `copy` loses if it becomes `next`, or is deleted if `next` is `None`. Returns `None` if it
    /// loses no key.
    pub fn of(copy: &Object, next: Option<&Object>) -> Option<Self> {
        let remaining = next.map(keys).unwrap_or_default();
        let lost = keys(copy).difference(&remaining).count();
        if lost == 0 {
            return None;
        }
        Some(Self { keys: u32::try_from(lost).unwrap_or(u32::MAX), is_export: is_export(copy) })
    }

    /// Reads the reason of an agent's refusal. Returns `None` if the refusal is not about removed keys.
    pub fn parse(reason: &str) -> Option<Self> {
        let rest = reason.strip_prefix(START)?;
        let number = rest.strip_suffix(OF_FLEET).or_else(|| rest.strip_suffix(OF_EXPORTS))?;
        Some(Self { keys: number.parse().ok()?, is_export: rest.ends_with(OF_EXPORTS) })
    }
}

impl fmt::Display for KeyRemoval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{START}{}{}", self.keys, if self.is_export { OF_EXPORTS } else { OF_FLEET })
    }
}

/// Says which of the edge catalog's ConfigMaps with fleet-wide keys are left at a control plane: none, only those with the
/// exports of clusters, or also some that users wrote. Empty ones do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Remaining {
    /// No fleet map with keys is left.
    #[default]
    Nothing,
    /// Only maps with exports are left. Principals write these, so they outlast the deletion of all maps that users wrote.
    OnlyExports,
    /// At least one map with keys that users wrote is left.
    Keys,
}

impl Remaining {
    pub fn of<'a>(maps: impl IntoIterator<Item = &'a Object>) -> Self {
        let mut maps = maps.into_iter().filter(|map| has_keys(map)).peekable();
        if maps.peek().is_none() {
            Self::Nothing
        } else if maps.all(is_export) {
            Self::OnlyExports
        } else {
            Self::Keys
        }
    }

    /// Returns true if no ConfigMap with fleet-wide keys is left after the deletion that `removal` describes, or if users wrote
    /// the deleted one and only exports are left. The principal holds such a deletion back.
    pub fn were_last(self, removal: KeyRemoval) -> bool {
        match self {
            Self::Nothing => true,
            Self::OnlyExports => !removal.is_export,
            Self::Keys => false,
        }
    }
}

pub fn has_keys(map: &Object) -> bool {
    catalog::entries(map).next().is_some()
}

/// Returns an ID for this version of a ConfigMap with fleet-wide keys: `UID@RESOURCE_VERSION`. Decisions about the keys that the
/// version removes use it in the place of a UID, so that they apply to no other version.
pub fn id_of_change(original: &Object) -> SourceUid {
    SourceUid(format!("{}{AT}{}", original.origin_uid(), original.resource_version()))
}

/// Returns the ID under which the principal records that it holds back an edit of this ConfigMap with fleet-wide keys. The ID is
/// made from the name, so unlike a UID, it stays the same if the ConfigMap is deleted and created again.
pub fn id_of_edits(map: &ResourceKey) -> SourceUid {
    SourceUid(format!("{AT}{map}"))
}

/// Returns the UID of the original that a decision is about. `id` is that UID itself, or comes from [`id_of_change`].
pub fn original_of(id: &SourceUid) -> SourceUid {
    SourceUid(id.0.split_once(AT).map_or(id.0.as_str(), |(uid, _)| uid).to_owned())
}

/// Returns true if the fleet map holds entries that a cluster's catalog exports to others, and not keys that users wrote.
pub fn is_export(map: &Object) -> bool {
    map.annotation(EXPORTED_BY).is_some()
}

/// Returns the full names of a map's keys, each with the cluster that exports it, if any.
fn keys(map: &Object) -> BTreeSet<(Option<&str>, String)> {
    let cluster = map.annotation(EXPORTED_BY);
    let prefix = catalog::key_prefix(map);
    catalog::entries(map).map(|(name, _)| (cluster, format!("{prefix}{name}"))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::catalog::KEY_PREFIX;

    use super::*;

    fn map(annotations: Value, data: Value, binary: Value) -> Object {
        let metadata = json!({"name": "web", "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata, "data": data, "binaryData": binary})).unwrap()
    }

    #[test]
    fn only_keys_that_clients_lose_are_counted() {
        let with = |annotations| map(annotations, json!({"a": "1", "b": "2"}), json!({"c": "AA=="}));
        let lost = |next: Option<Object>| KeyRemoval::of(&with(json!({})), next.as_ref()).map(|it| it.keys);
        assert_eq!(lost(None), Some(3));
        assert_eq!(lost(Some(map(json!({}), json!({"a": "1", "x": "", "y": ""}), json!({})))), Some(2));
        assert_eq!(lost(Some(map(json!({}), json!({"a": "9", "b": "", "c": "text"}), json!({})))), None);
        assert_eq!(lost(Some(with(json!({KEY_PREFIX: "other"})))), Some(3));
        assert_eq!(lost(Some(with(json!({KEY_PREFIX: "/config/web"})))), None);
        assert_eq!(lost(Some(with(json!({EXPORTED_BY: "edge"})))), Some(3));
    }

    #[test]
    fn released_reasons_are_parsed() {
        for (reason, keys, is_export) in [
            ("the principal has to allow the removal of 30 fleet-wide keys", 30, false),
            ("the principal has to allow the removal of 1 exported keys", 1, true),
        ] {
            assert_eq!(KeyRemoval::parse(reason), Some(KeyRemoval { keys, is_export }));
            assert_eq!(KeyRemoval { keys, is_export }.to_string(), reason);
        }
        assert_eq!(KeyRemoval::parse("exceeded quota"), None);
    }

    #[test]
    fn empty_maps_and_exports_do_not_replace_last_keys() {
        let (keys, empty) =
            (map(json!({}), json!({"a": ""}), json!({})), map(json!({}), json!({}), json!({})));
        let exports = map(json!({EXPORTED_BY: "edge"}), json!({"a": ""}), json!({}));
        let were_last = |maps: &[&Object]| {
            let remaining = Remaining::of(maps.iter().copied());
            [false, true].map(|is_export| remaining.were_last(KeyRemoval { keys: 1, is_export }))
        };
        assert_eq!(were_last(&[&empty]), [true, true]);
        assert_eq!(were_last(&[&empty, &exports]), [true, false]);
        assert_eq!(were_last(&[&exports, &keys]), [false, false]);
    }
}
