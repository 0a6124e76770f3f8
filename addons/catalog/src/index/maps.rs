//! The ConfigMaps of the catalog's namespace: keys, registrations, and exports of other clusters.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use tiphys_kube::informer::version;
use tiphys_model::Object;
use tiphys_model::catalog::{self, Entry};
use tiphys_model::object::ObjectExt as _;

use super::imports::Import;
use super::keys::{Key, Owner};
use crate::node::{self, Node};

/// Annotations of the map of one key.
pub(crate) const KEY: &str = "tiphys.io/kv-key";
pub(crate) const FLAGS: &str = "tiphys.io/kv-flags";
pub(crate) const KEY_ENTRY: &str = "value";
/// Annotation of the map of one caller's registrations: its address.
pub(crate) const CALLER: &str = "tiphys.io/caller";
pub(crate) const CALLER_ENTRY: &str = "node.json";
/// Entries of the ConfigMap `catalog`. The first has the UID of the holder of each name that several Services ask for.
pub(crate) const HOLDERS_ENTRY: &str = "holders.json";
pub(crate) const DEFAULTS_ENTRY: &str = "defaults";

pub(crate) fn caller_map(address: IpAddr) -> String {
    format!("{}{}", catalog::CALLER_MAPS, node::name_of(&address.to_string()))
}

pub(crate) enum Content {
    Keys(Vec<(String, Key)>),
    Caller(IpAddr, Node),
    /// Or the reason why it is not served.
    Datacenter(String, Result<Import, String>),
    /// With [`HOLDERS_ENTRY`], and true if it has [`DEFAULTS_ENTRY`].
    Settings(BTreeMap<String, String>, bool),
    Other,
}

impl Content {
    pub(super) fn read(map: &Object) -> Result<Self, String> {
        let name: Arc<str> = map.name().into();
        let created = map.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
        let key = |owner, flags, value| Key {
            owner,
            created,
            map: Arc::clone(&name),
            version: version(map),
            flags,
            value,
        };
        if map.label(catalog::FLEET_KEYS) == Some("true") {
            if let Some(datacenter) = map.annotation(catalog::EXPORTED_BY) {
                let since =
                    map.annotation(catalog::DISCONNECTED_SINCE).map(|it| it.parse().unwrap_or_default());
                let (text, key) =
                    (entry(map, catalog::EXPORTS_ENTRY), |flags, value| key(Owner::Fleet, flags, value));
                return Ok(Self::Datacenter(
                    datacenter.to_owned(),
                    text.and_then(|text| Import::read(&text, since, key)),
                ));
            }
            let prefix = catalog::key_prefix(map);
            let read = |(name, value)| Ok((format!("{prefix}{name}"), key(Owner::Fleet, 0, bytes(value)?)));
            return catalog::entries(map).map(read).collect::<Result<_, _>>().map(Self::Keys);
        }
        if map.name() == catalog::SETTINGS {
            // The leader replaces a text that is unreadable.
            let holders = serde_json::from_slice(&entry(map, HOLDERS_ENTRY)?).unwrap_or_default();
            return Ok(Self::Settings(holders, !entry(map, DEFAULTS_ENTRY)?.is_empty()));
        }
        if let Some(name) = map.annotation(KEY) {
            let flags =
                map.annotation(FLAGS).map_or(Ok(0), str::parse).map_err(|it| format!("{FLAGS}: {it}"))?;
            return Ok(Self::Keys(vec![(
                name.to_owned(),
                key(Owner::Cluster, flags, entry(map, KEY_ENTRY)?),
            )]));
        }
        // A copy under another name is no second registration.
        let address = map.annotation(CALLER).and_then(|address| address.parse().ok());
        match address.filter(|address| caller_map(*address) == map.name()) {
            Some(address) => Ok(Self::Caller(address, read_node(map, address)?)),
            None => Ok(Self::Other),
        }
    }
}

pub(crate) fn read_node(map: &Object, address: IpAddr) -> Result<Node, String> {
    let node =
        serde_json::from_slice(&entry(map, CALLER_ENTRY)?).map_err(|it| format!("{CALLER_ENTRY}: {it}"))?;
    let mut node = Node { address: address.to_string(), ..node };
    node.services.shrink_to_fit();
    node.checks.shrink_to_fit();
    Ok(node)
}

/// Empty if the map has no such entry.
fn entry(map: &Object, name: &str) -> Result<Bytes, String> {
    catalog::entries(map).find(|(own, _)| *own == name).map_or(Ok(Bytes::new()), |(_, value)| bytes(value))
}

fn bytes(entry: Entry<'_>) -> Result<Bytes, String> {
    match entry {
        Entry::Text(text) => Ok(Bytes::copy_from_slice(text.as_bytes())),
        Entry::Base64(text) => {
            BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|error| error.to_string())
        }
    }
}
