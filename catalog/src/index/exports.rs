//! The text that other clusters read.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

use super::keys::{Key, Owner};
use crate::node::Node;

/// Other clusters may read the cluster's own keys with this prefix.
pub(super) const EXPORTED_KEYS: &str = "export/";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Exports {
    pub(super) nodes: Vec<Node>,
    pub(super) keys: Vec<(String, ExportedKey)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ExportedKey {
    pub(super) flags: u64,
    /// Base64.
    pub(super) value: String,
}

impl Exports {
    pub(super) fn text<'a>(
        nodes: Vec<Node>,
        keys: impl Iterator<Item = (&'a str, &'a Key)>,
    ) -> serde_json::Result<String> {
        let export = |key: &Key| ExportedKey { flags: key.flags, value: BASE64_STANDARD.encode(&key.value) };
        let own = keys.filter(|(_, key)| key.owner == Owner::Cluster);
        let keys: Vec<_> = own.map(|(name, key)| (name.to_owned(), export(key))).collect();
        if nodes.is_empty() && keys.is_empty() {
            Ok(String::new())
        } else {
            serde_json::to_string(&Self { nodes, keys })
        }
    }
}
