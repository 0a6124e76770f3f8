//! The text that other clusters read. If not all fits, it has as much as possible, and the names of the rest.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use tiphys_core::process::options::InvalidValue;
use tiphys_model::catalog::{MAX_EXPORTS, are_readers};
use tiphys_model::pattern::NamePattern;
use tiphys_model::value;

use super::keys::{Key, Owner};
use super::{Index, Instance};
use crate::node::size::json_length;
use crate::node::{Check, EXPORT_META, Node, Service};

/// Other clusters may read the cluster's own keys with this prefix.
pub(crate) const EXPORTED_KEYS: &str = "export/";
/// Bytes that are left for the readers and for the names of omitted services and keys.
const RESERVED: usize = 16 << 10;
const OMITTED_NAMES: usize = 8 << 10;

/// The registered services that are exported, and the clusters that may read the exports.
#[derive(Clone, Debug, Default)]
pub struct ExportPolicy {
    /// `None`: the cluster's default.
    services: Option<Vec<NamePattern>>,
    /// Empty: all.
    readers: Vec<String>,
}

impl ExportPolicy {
    /// Both are names and globs.
    ///
    /// # Errors
    /// If one is neither.
    pub fn new(services: &[String], readers: &[String]) -> Result<Self, InvalidValue> {
        // As an alternative of one, a name may have the dots and underscores that those of Kubernetes lack.
        let pattern = |text: &String| NamePattern::new(&format!("{{{}}}", text.trim().to_lowercase()));
        let services = (!services.is_empty()).then(|| services.iter().map(pattern).collect()).transpose()?;
        let readers: Vec<_> = readers.iter().map(|text| text.trim().to_owned()).collect();
        if !are_readers(&readers) {
            return Err(InvalidValue::new(
                "the readers are not valid",
                "write at most 60 names of agents, or globs such as eu-*",
            ));
        }
        Ok(Self { services, readers })
    }

    fn takes(&self, instance: &Instance, by_default: bool) -> bool {
        let about = &instance.service().about;
        let by_name = || match &self.services {
            Some(patterns) => patterns.iter().any(|pattern| pattern.matches(&about.name.to_lowercase())),
            None => by_default,
        };
        instance.is_registered()
            && about.meta.get(EXPORT_META).map_or_else(by_name, |it| value::boolean(it) == Ok(true))
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Exports {
    pub(super) nodes: Vec<Node>,
    pub(super) keys: Vec<(String, ExportedKey)>,
    /// For the principal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    readers: Vec<String>,
    #[serde(default, skip_serializing_if = "Omitted::is_empty")]
    pub(super) omitted: Omitted,
    /// Of the nodes and keys, in bytes.
    #[serde(skip)]
    length: usize,
    /// Number of services and keys that did not fit. Not all may be named.
    #[serde(skip)]
    pub(crate) missing: usize,
}

/// Other clusters answer with an error for these, because clients would take an empty answer for the truth.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Omitted {
    /// In lower case.
    pub(crate) services: BTreeSet<String>,
    pub(crate) keys: BTreeSet<String>,
}

impl Omitted {
    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.keys.is_empty()
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct ExportedKey {
    pub(super) flags: u64,
    /// Base64.
    pub(super) value: String,
}

impl Exports {
    /// Kubernetes Services, then keys, then registered services; of each the small ones first. So a large one pushes out no other.
    pub(crate) fn of(index: &Index, policy: &ExportPolicy, by_default: bool) -> Self {
        let mut exports = Self::of_services_and_keys(index);
        exports.readers.clone_from(&policy.readers);
        let names = index.registered.keys().filter(|name| !index.services.is_exported(name));
        let taken = |name: &str| index.local.service(name).0.iter().filter(|it| policy.takes(it, by_default));
        let mut names: Vec<_> = names.map(|name| (taken(name).count(), name)).collect();
        names.sort_unstable();
        for (_, name) in names {
            exports.add_service(name, taken(name).map(exported));
        }
        exports
    }

    fn of_services_and_keys(index: &Index) -> Self {
        let mut exports = Self::default();
        let mut names: Vec<_> =
            index.services.exported().map(|name| (index.local.service(name).0, name)).collect();
        names.sort_by_key(|(instances, _)| instances.len());
        for (instances, name) in names {
            match index.services.balanced(name, instances) {
                Some(nodes) => exports.add_service(name, nodes.into_iter()),
                None => exports.add_service(name, instances.iter().map(exported)),
            }
        }
        let own = index.local.keys.below(EXPORTED_KEYS).filter(|(_, key)| key.owner == Owner::Cluster);
        let mut keys: Vec<_> = own.collect();
        keys.sort_by_key(|(_, key)| key.value.len());
        for (name, Key { flags, value, .. }) in keys {
            if exports.takes(key_length(name, value.len())) {
                let key = ExportedKey { flags: *flags, value: BASE64_STANDARD.encode(value) };
                exports.keys.push((name.to_owned(), key));
            } else if exports.omits(name) {
                exports.omitted.keys.insert(name.to_owned());
            }
        }
        exports
    }

    /// False if a key that has `former` bytes could not be exported with `bytes`.
    pub(crate) fn has_room_for_key(index: &Index, name: &str, former: Option<usize>, bytes: usize) -> bool {
        let growth =
            key_length(name, bytes).saturating_sub(former.map_or(0, |former| key_length(name, former)));
        growth == 0 || Self::of_services_and_keys(index).takes(growth)
    }

    fn takes(&mut self, length: usize) -> bool {
        let fits = self.length + length <= MAX_EXPORTS - RESERVED;
        self.length += if fits { length } else { 0 };
        fits
    }

    /// Counts it. True if its name still fits.
    fn omits(&mut self, name: &str) -> bool {
        self.missing += 1;
        // Each name has at least 4 bytes, which bounds the cost of measuring again.
        self.missing < OMITTED_NAMES / 4 && json_length(&(&self.omitted, name)) < OMITTED_NAMES
    }

    fn add_service(&mut self, name: &str, mut nodes: impl Iterator<Item = Node>) {
        let (count, length) = (self.nodes.len(), self.length);
        let is_whole =
            nodes.all(|node| self.takes(json_length(&node) + 1).then(|| self.nodes.push(node)).is_some());
        if !is_whole {
            self.nodes.truncate(count);
            self.length = length;
            if self.omits(name) {
                self.omitted.services.insert(name.to_owned());
            }
        }
    }

    /// Number of instances and keys.
    pub(crate) fn entries(&self) -> usize {
        self.nodes.len() + self.keys.len()
    }

    /// Empty if the cluster exports nothing to anybody.
    pub(crate) fn text(&self) -> serde_json::Result<String> {
        match self.entries() + self.missing + self.readers.len() {
            0 => Ok(String::new()),
            _ => serde_json::to_string(self),
        }
    }
}

fn key_length(name: &str, bytes: usize) -> usize {
    json_length(&name) + bytes.div_ceil(3) * 4 + r#"[,{"flags":18446744073709551615,"value":""}],"#.len()
}

/// Without probes, which can have credentials, and without the outputs, which change often.
fn exported(instance: &Instance) -> Node {
    let check = |it: &Check| {
        let (id, name, service) = (it.id.clone(), it.name.clone(), it.service.clone());
        Check { id, name, service, status: it.status, ..Check::default() }
    };
    Node {
        address: instance.node.address.clone(),
        services: vec![Service { origin: None, ..instance.service().clone() }],
        checks: instance.checks().map(check).collect(),
        is_unreachable: false,
    }
}
