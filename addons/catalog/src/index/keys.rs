//! Keys with the ConfigMaps that have them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::Subject;

/// Deletions that are remembered by their key. Older ones count for all keys.
const MAX_TOMBSTONES: usize = 1000;

/// In the order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Fleet,
    Cluster,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Key {
    pub(crate) owner: Owner,
    /// Creation of the map, in Unix seconds.
    pub(super) created: i64,
    pub(crate) map: Arc<str>,
    /// Of the map.
    pub(crate) version: u64,
    pub(crate) flags: u64,
    pub(crate) value: Bytes,
}

impl Key {
    /// Estimated bytes of a key with a value of this length, with its entries in the index.
    pub(crate) fn memory(name: &str, value: usize) -> usize {
        512 + 2 * name.len() + value + value / 8
    }
}

#[derive(Default)]
pub(crate) struct Keys {
    /// Never an empty list. The first one counts.
    keys: BTreeMap<String, Vec<Key>>,
    /// Versions of deletions, so that the version of a prefix does not fall.
    tombstones: BTreeMap<String, u64>,
    forgotten: u64,
    /// Version of the last change of any key.
    newest: u64,
    /// Number and size of the cluster's own keys.
    own: (usize, usize),
    memory: usize,
}

impl Keys {
    /// All maps that have the key. The first one counts.
    pub(crate) fn get(&self, key: &str) -> &[Key] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Key)> {
        with_prefix(&self.keys, prefix).map(|(key, all)| (key.as_str(), &all[0]))
    }

    /// Of the last change of the keys with this prefix.
    pub(crate) fn version(&self, prefix: &str) -> u64 {
        let deleted = with_prefix(&self.tombstones, prefix).map(|(_, version)| *version);
        self.below(prefix).map(|(_, key)| key.version).chain(deleted).fold(self.forgotten, u64::max)
    }

    /// Of the last change of any key.
    pub(crate) fn newest(&self) -> u64 {
        self.newest
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Number of the cluster's own keys, and bytes of their values.
    pub(crate) fn own(&self) -> (usize, usize) {
        self.own
    }

    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Replaces the keys of one map, or with `None` of all maps. `former` are their names.
    pub(super) fn replace(
        &mut self,
        map: Option<&str>,
        former: Vec<String>,
        present: Vec<(String, Key)>,
        version: u64,
        changed: &mut Vec<Subject>,
    ) {
        let mut states = BTreeMap::new();
        states.extend(former.into_iter().map(|name| (name, None)));
        states.extend(present.into_iter().map(|(name, key)| (name, Some(key))));
        for (name, key) in states {
            let mut all = self.keys.remove(&name).unwrap_or_default();
            let before = all.first().cloned();
            for gone in all.extract_if(.., |known| map.is_none_or(|map| *known.map == *map)) {
                self.memory -= Key::memory(&name, gone.value.len());
                if gone.owner == Owner::Cluster {
                    self.own = (self.own.0 - 1, self.own.1 - gone.value.len());
                }
            }
            if let Some(key) = key {
                self.memory += Key::memory(&name, key.value.len());
                if key.owner == Owner::Cluster {
                    self.own = (self.own.0 + 1, self.own.1 + key.value.len());
                }
                let rank = |key: &Key| (key.owner, key.created, Arc::clone(&key.map));
                all.reserve_exact(1);
                all.insert(all.partition_point(|known| rank(known) < rank(&key)), key);
            }
            if before.as_ref() != all.first() {
                if all.first().is_none_or(|first| first.version < version) {
                    self.bury(name.clone(), version);
                }
                self.newest = self.newest.max(version);
                changed.push(Subject::Key(name.clone()));
            }
            if !all.is_empty() {
                self.keys.insert(name, all);
            }
        }
    }

    fn bury(&mut self, key: String, version: u64) {
        if self.tombstones.len() >= MAX_TOMBSTONES {
            self.forgotten =
                std::mem::take(&mut self.tombstones).into_values().fold(self.forgotten, u64::max);
        }
        self.tombstones.insert(key, version);
    }
}

fn with_prefix<'a, V>(
    all: &'a BTreeMap<String, V>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a String, &'a V)> {
    all.range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(key, _)| key.starts_with(prefix))
}
