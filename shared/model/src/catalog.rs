//! Objects that the edge catalog shares with agents and principals. It has no connection to them, and exchanges data
//! only through these objects on API servers.
//!
//! A *key* is an entry of the catalog's key/value store. *Fleet-wide keys* are written at the control plane and copied to
//! the clusters. A cluster's *exports* are those of its services and key/value entries that other clusters may read.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::object::{Object, ObjectExt as _};
use super::uses::USES;

/// The namespace of all objects of the catalog, on clusters and at the control plane.
pub const NAMESPACE: &str = "tiphys-catalog";

/// The label, with the value `true`, on the ConfigMaps in `tiphys-catalog` that principals copy to the clusters, and on
/// those copies. Each entry of such a ConfigMap is a fleet-wide entry of the catalog's key/value store, unless the
/// ConfigMap has the annotation `EXPORTED_BY`.
pub const FLEET_KEYS: &str = "tiphys.io/kv";
/// The annotation on a ConfigMap with fleet-wide key/value entries that sets the prefix of their keys in the catalog. The
/// default is `config/NAME/`, with the name of the ConfigMap.
pub const KEY_PREFIX: &str = "tiphys.io/kv-prefix";
/// The annotation on the ConfigMap `exports.AGENT` at the control plane, and on its copies. Its value is the agent's name.
///
/// A principal writes that ConfigMap with the services and key/value entries that the agent's cluster offers to others. It
/// has the label `FLEET_KEYS`, so that it is copied to clusters like the ConfigMaps with fleet-wide key/value entries.
/// This annotation tells it apart from those.
pub const EXPORTED_BY: &str = "tiphys.io/exported-by";
/// The annotation on the ConfigMap `exports.AGENT` that limits which agents get a copy of it: globs for their names,
/// separated by commas. Without it, all agents may get one.
pub const EXPORTED_TO: &str = "tiphys.io/exported-to";
/// The annotation on the ConfigMap `exports.AGENT` that says since when that agent has been disconnected. While it is set,
/// the health of the services that its cluster exports is unknown.
pub const DISCONNECTED_SINCE: &str = "tiphys.io/disconnected-since";

/// The name of the ConfigMap on a cluster in which its catalog keeps the services and key/value entries that other
/// clusters may read. The agent sends its content to the principal, which stores it as `exports.AGENT`.
pub const EXPORTS: &str = "exports";
/// The name of the only entry of the ConfigMaps `exports` and `exports.AGENT`. Agents pass its value on without parsing it.
pub const EXPORTS_ENTRY: &str = "exports.json";
/// The largest size of a cluster's exports, that is, of the value of [`EXPORTS_ENTRY`], in bytes.
pub const MAX_EXPORTS: usize = 512 << 10;

/// A cluster's exports as the event `exports-set` carries them: the value of [`EXPORTS_ENTRY`] as one JSON string. It is
/// empty if the cluster exports nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Exports(String);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the exports have {0} bytes, and the limit is {MAX_EXPORTS}")]
pub struct ExportsTooLong(usize);

impl TryFrom<String> for Exports {
    type Error = ExportsTooLong;

    fn try_from(text: String) -> Result<Self, ExportsTooLong> {
        if text.len() > MAX_EXPORTS { Err(ExportsTooLong(text.len())) } else { Ok(Self(text)) }
    }
}

impl Exports {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The name of the ConfigMap in which a cluster's catalog keeps its settings, such as the name of its datacenter.
pub const SETTINGS: &str = "catalog";
/// The entry of [`SETTINGS`] with the name by which the catalog's own clients know their cluster.
pub const DATACENTER_ENTRY: &str = "datacenter";
/// The prefix of the names of the ConfigMaps that store a cluster's own key/value entries, one in each.
pub const KEY_MAPS: &str = "key-";
/// The prefix of the names of the ConfigMaps that store the services and checks which clients have registered with the
/// catalog. Each client address has one.
pub const CALLER_MAPS: &str = "caller-";

/// Returns true if a cluster's catalog uses this name for a ConfigMap of its own, or may do so later. An agent refuses a
/// ConfigMap from the control plane that has such a name.
pub fn is_reserved(name: &str) -> bool {
    [SETTINGS, EXPORTS, USES].contains(&name)
        || [KEY_MAPS, CALLER_MAPS].iter().any(|start| name.starts_with(start))
}

/// The name of the Lease on a cluster that its agent renews while it is connected to a principal that sends fleet-wide
/// key/value entries. The catalog learns from it whether those entries are current.
pub const LINK: &str = "link";
/// How often an agent renews the Lease [`LINK`].
pub const LINK_RENEWAL: Duration = Duration::from_secs(10);

/// Returns true if these globs for the names of agents are allowed in [`EXPORTED_TO`]: at most 60, each of 1 to 63 lower-case
/// letters, digits, `-`, `*` and `?`. They are limited because agents choose them, and principals match them against every
/// agent.
pub fn are_readers(globs: &[String]) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-*?".contains(&byte);
    globs.len() <= 60 && globs.iter().all(|glob| (1..64).contains(&glob.len()) && glob.bytes().all(is_plain))
}

/// Returns the text that precedes the name of each entry of this ConfigMap, to form the entry's key in the catalog's
/// key/value store. It is empty, or ends with a slash.
pub fn key_prefix(map: &Object) -> String {
    match map.annotation(KEY_PREFIX).map(|prefix| prefix.trim().trim_matches('/')) {
        None => format!("config/{}/", map.name()),
        Some("") => String::new(),
        Some(prefix) => format!("{prefix}/"),
    }
}

/// The value of an entry of a ConfigMap: text from `data`, or base64 from `binaryData`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    Text(&'a str),
    Base64(&'a str),
}

/// Returns the names and values of all entries of a ConfigMap: first those of `data`, then those of `binaryData`.
pub fn entries(map: &Object) -> impl Iterator<Item = (&str, Entry<'_>)> {
    let text = strings_in(map, "data").map(|(name, value)| (name, Entry::Text(value)));
    let binary = strings_in(map, "binaryData").map(|(name, value)| (name, Entry::Base64(value)));
    text.chain(binary)
}

/// Returns the names and string values in a top-level field of `map`, or none if the field is missing.
fn strings_in<'a>(map: &'a Object, field: &'static str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let entries = map.field(field).and_then(Value::as_object).into_iter().flatten();
    entries.map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn exports_above_the_limit_are_not_read() {
        let read = |length: usize| Exports::deserialize(json!("x".repeat(length))).is_ok();
        assert_eq!([0, MAX_EXPORTS, MAX_EXPORTS + 1].map(read), [true, true, false]);
    }

    #[test]
    fn prefix_ends_with_one_slash_however_it_is_typed() {
        let mut map: Object = serde_json::from_value(json!({"metadata": {"name": "web"}})).unwrap();
        assert_eq!(key_prefix(&map), "config/web/");
        for (typed, prefix) in [("a/b", "a/b/"), (" /a/b/\r\n", "a/b/"), ("/", ""), ("", "")] {
            map.annotate(KEY_PREFIX, typed);
            assert_eq!(key_prefix(&map), prefix);
        }
    }
}
