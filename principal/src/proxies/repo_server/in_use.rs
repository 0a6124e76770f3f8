//! Values that concurrent tasks share by key, and that take no memory once the last of them has ended.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

pub(super) struct InUse<K, V>(Mutex<BTreeMap<K, Weak<V>>>);

impl<K, V> Default for InUse<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord, V: Default> InUse<K, V> {
    /// Returns the value that other tasks hold for this key, or else a new one. Forgets the values that are out of use.
    pub(super) fn get(&self, key: K) -> Arc<V> {
        let mut values = self.0.lock();
        values.retain(|_, value| value.strong_count() > 0);
        let value = values.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        values.insert(key, Arc::downgrade(&value));
        value
    }
}
