//! Lets a resync count the statuses that the principal has received, and has not written on purpose: those that have only new
//! times, deferred ones, and those that stay `Unknown`. Their agents would otherwise send them again at each resync.

use std::collections::HashMap;

use parking_lot::Mutex;
use tiphys_model::ResourceKey;
use tiphys_rules::sync::resync::digest::Digest;

/// The Applications whose last status is not written. Without its entry, a status is merely sent once more.
#[derive(Debug, Default)]
pub(crate) struct UnwrittenStatuses(Mutex<HashMap<ResourceKey, Unwritten>>);

/// The digests of one Application, in the form that its agent compares.
#[derive(Debug)]
pub(crate) struct Unwritten {
    /// The digest of the Application at the control plane when the status arrived.
    pub(crate) stored: Digest,
    /// The digest that it would have with that status.
    pub(crate) reported: Digest,
}

impl UnwrittenStatuses {
    pub(crate) fn insert(&self, key: ResourceKey, unwritten: Unwritten) {
        self.0.lock().insert(key, unwritten);
    }

    pub(crate) fn remove(&self, key: &ResourceKey) {
        self.0.lock().remove(key);
    }

    /// Returns the digest that a resource has in the hash tree. That is the `stored` one, unless a later status is not written.
    pub(crate) fn as_reported(&self, key: &ResourceKey, stored: Digest) -> Digest {
        match self.0.lock().get(key) {
            Some(unwritten) if unwritten.stored == stored => unwritten.reported,
            Some(_) | None => stored,
        }
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::Kind;

    use super::*;

    #[test]
    fn unwritten_status_counts_while_stored_one_is_unchanged() {
        let statuses = UnwrittenStatuses::default();
        let key = ResourceKey::new(Kind::Application, "edge", "shop");
        statuses.insert(key.clone(), Unwritten { stored: Digest(1), reported: Digest(2) });
        assert_eq!(statuses.as_reported(&key, Digest(1)), Digest(2));
        assert_eq!(statuses.as_reported(&key, Digest(3)), Digest(3));
        statuses.remove(&key);
        assert_eq!(statuses.as_reported(&key, Digest(1)), Digest(1));
    }
}
