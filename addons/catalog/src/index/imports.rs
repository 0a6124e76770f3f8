//! The exports of other clusters. Those that are invalid or do not fit are refused, each by itself.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use jiff::Timestamp;
use tiphys_model::catalog::MAX_EXPORTS;

use super::exports::{ExportedKey, Exports, Omitted};
use super::{Directory, Key, Subject};
use crate::node::size::MAX_ANSWERS;
use crate::node::{About, Node};

pub(crate) struct Import {
    nodes: Vec<Node>,
    keys: Vec<(String, Key)>,
    omitted: Omitted,
    disconnected_since: Option<Timestamp>,
    /// Estimated bytes.
    memory: usize,
}

impl Import {
    /// `key` makes one from its flags and value.
    pub(super) fn read(
        text: &[u8],
        disconnected_since: Option<Timestamp>,
        key: impl Fn(u64, Bytes) -> Key,
    ) -> Result<Self, String> {
        let Exports { mut nodes, keys, omitted, .. } = match text.len() {
            0 => Exports::default(),
            1..=MAX_EXPORTS => {
                serde_json::from_slice(text).map_err(|error| format!("they are unreadable: {error}"))?
            }
            _ => return Err(format!("they have more than {MAX_EXPORTS} bytes")),
        };
        let mut shared = HashSet::<Arc<About>>::new();
        for node in &mut nodes {
            if node.answers() > MAX_ANSWERS {
                return Err(format!(
                    "the answers about one of their nodes have more than {MAX_ANSWERS} bytes"
                ));
            }
            node.is_unreachable = disconnected_since.is_some();
            node.services.shrink_to_fit();
            node.checks.shrink_to_fit();
            for service in &mut node.services {
                match shared.get(&service.about) {
                    Some(same) => service.about = Arc::clone(same),
                    None => _ = shared.insert(Arc::clone(&service.about)),
                }
            }
        }
        let decode = |(name, ExportedKey { flags, value })| {
            let value =
                BASE64_STANDARD.decode(value).map_err(|error| format!("a key is unreadable: {error}"))?;
            Ok((name, key(flags, value.into())))
        };
        let keys: Vec<(String, Key)> = keys.into_iter().map(decode).collect::<Result<_, String>>()?;
        let memory = nodes.iter().map(Node::memory).chain(shared.iter().map(|about| about.memory()));
        let memory = memory.chain(keys.iter().map(|(name, key)| Key::memory(name, key.value.len())));
        let memory =
            memory.chain(omitted.services.iter().chain(&omitted.keys).map(|name| Key::memory(name, 0))).sum();
        Ok(Self { nodes, keys, omitted, disconnected_since, memory })
    }
}

struct Datacenter {
    /// Empty while it is refused.
    directory: Directory,
    /// Its memory, or the reason for the refusal.
    accepted: Result<usize, String>,
}

#[derive(Default)]
pub(crate) struct Imports {
    /// By name in lower case.
    datacenters: BTreeMap<String, Datacenter>,
    memory: usize,
}

impl Imports {
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn directory(&self, name: &str) -> Result<&Directory, String> {
        let reason = match self.datacenters.get(&name.to_ascii_lowercase()) {
            Some(Datacenter { directory, accepted: Ok(_) }) => return Ok(directory),
            Some(Datacenter { accepted: Err(reason), .. }) => {
                format!("the exports of {name:?} are refused: {reason}")
            }
            None => format!(
                "{name:?} has exported nothing to this cluster, or its agent has no room for more exports; ask for another cluster \
                 by the name of its agent, whatever its own datacenter is"
            ),
        };
        Err(format!("No path to datacenter: {reason}"))
    }

    pub(crate) fn served(&self) -> impl Iterator<Item = &Directory> {
        self.datacenters.values().filter(|it| it.accepted.is_ok()).map(|it| &it.directory)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.datacenters.values().map(|it| it.directory.datacenter.as_str())
    }

    pub(crate) fn refused(&self) -> usize {
        self.datacenters.values().filter(|it| it.accepted.is_err()).count()
    }

    /// `free`: the bytes by which all imports may grow. A refusal also drops the former state, which would pass for the present.
    pub(super) fn put(
        &mut self,
        name: &str,
        import: Result<Import, String>,
        free: usize,
        version: u64,
        changed: &mut Vec<Subject>,
    ) {
        let new = || Datacenter { directory: Directory::new(name), accepted: Ok(0) };
        let known = self.datacenters.entry(name.to_ascii_lowercase()).or_insert_with(new);
        let former = *known.accepted.as_ref().unwrap_or(&0);
        let import = import.and_then(|import| match import.memory <= former + free {
            true => Ok(import),
            false => Err("this catalog has no room for them: raise its memory limit".to_owned()),
        });
        self.memory -= former;
        match import {
            Ok(Import { nodes, keys, omitted, disconnected_since, memory }) => {
                (known.directory.omitted, known.directory.disconnected_since) = (omitted, disconnected_since);
                known.directory.replace(nodes, keys, version, changed);
                known.accepted = Ok(memory);
                self.memory += memory;
            }
            Err(reason) => {
                if known.accepted.is_ok() {
                    tracing::warn!(datacenter = name, reason, "the exports of a cluster are refused");
                }
                known.directory.replace(Vec::new(), Vec::new(), version, changed);
                (known.directory.omitted, known.accepted) = (Omitted::default(), Err(reason));
            }
        }
    }

    /// `id` is in lower case.
    pub(super) fn remove(&mut self, id: &str, version: u64, changed: &mut Vec<Subject>) {
        if let Some(Datacenter { mut directory, accepted }) = self.datacenters.remove(id) {
            directory.replace(Vec::new(), Vec::new(), version, changed);
            self.memory -= accepted.unwrap_or_default();
        }
    }
}
