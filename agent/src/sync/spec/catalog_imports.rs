//! Limits the size of the catalog exports that this cluster stores: the services and keys that other clusters offer to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_model::Object;
use tiphys_model::catalog::{self, Entry};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::key_removal::is_export;

/// Accounts for the space that other clusters' catalog exports take in this cluster's ConfigMaps.
pub(crate) struct Imports {
    /// The most bytes that all exports together may have when a new one is admitted. Changes of those that the cluster has
    /// already may exceed it by a quarter.
    limit: u64,
    /// The size of each ConfigMap as it was last admitted, or 0 if it was refused. The informer's store shows it only later.
    decided: Mutex<BTreeMap<String, u64>>,
}

impl Imports {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, decided: Mutex::default() }
    }

    /// Returns true if the export `incoming` fits within the limit, and records the decision. `stored` are the ConfigMaps that the
    /// cluster has from the fleet.
    ///
    /// An export that the cluster has already may exceed the limit by a quarter, so that a full cluster does not lose it at its
    /// next change. An export that does not grow always fits.
    pub(crate) fn admit(&self, incoming: &Object, stored: &[Arc<Object>]) -> bool {
        let mut decided = self.decided.lock();
        let mut sizes = BTreeMap::new();
        for export in stored.iter().filter(|map| is_export(map)) {
            sizes.insert(export.name(), bytes(export));
        }
        for (name, size) in decided.iter() {
            sizes.insert(name.as_str(), *size);
        }

        let old_size = sizes.remove(incoming.name()).unwrap_or_default();
        let new_size = bytes(incoming);
        let limit = if old_size > 0 { self.limit.saturating_add(self.limit / 4) } else { self.limit };
        let fits = new_size <= old_size || sizes.values().sum::<u64>() + new_size <= limit;
        decided.insert(incoming.name().to_owned(), if fits { new_size } else { 0 });
        fits
    }

    /// Forgets the decision about the ConfigMap `name`, because the control plane has deleted it.
    pub(crate) fn forget(&self, name: &str) {
        self.decided.lock().remove(name);
    }
}

/// Returns the total length of the values in a ConfigMap.
fn bytes(map: &Object) -> u64 {
    catalog::entries(map).map(|(_, Entry::Text(text) | Entry::Base64(text))| text.len() as u64).sum()
}
