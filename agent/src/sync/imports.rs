//! Limits the exports of other clusters that this one stores.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_core::model::Object;
use tiphys_core::model::catalog::{self, Entry};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_sync::protocol::key_removal::is_export;

pub(crate) struct Imports {
    /// In bytes.
    limit: u64,
    /// The last decision about each ConfigMap: its bytes, or 0. The store shows it only later.
    decided: Mutex<BTreeMap<String, u64>>,
}

impl Imports {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, decided: Mutex::default() }
    }

    /// `stored` are the cluster's fleet maps. Exports that it has may grow by a quarter of the limit, so that a full cluster does not
    /// lose them at their next change.
    pub(super) fn admit(&self, incoming: &Object, stored: &[Arc<Object>]) -> bool {
        let mut decided = self.decided.lock();
        let stored = stored.iter().filter(|map| is_export(map)).map(|map| (map.name(), bytes(map)));
        let mut all: BTreeMap<_, _> =
            stored.chain(decided.iter().map(|(name, bytes)| (name.as_str(), *bytes))).collect();
        let (former, present) = (all.remove(incoming.name()).unwrap_or_default(), bytes(incoming));
        let limit = if former > 0 { self.limit.saturating_add(self.limit / 4) } else { self.limit };
        let fits = present <= former || all.values().sum::<u64>() + present <= limit;
        decided.insert(incoming.name().to_owned(), if fits { present } else { 0 });
        fits
    }

    pub(super) fn forget(&self, name: &str) {
        self.decided.lock().remove(name);
    }
}

fn bytes(map: &Object) -> u64 {
    catalog::entries(map).map(|(_, Entry::Text(text) | Entry::Base64(text))| text.len() as u64).sum()
}
