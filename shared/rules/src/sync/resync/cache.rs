//! Caches for comparisons: digests of unchanged objects, and recently built trees.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

use super::digest::{self, Digest, Scope};
use super::tree::Tree;
use crate::sync::quiet::StatusForm;

/// Remembers the digest of each resource, for as long as its resource version stays the same.
#[derive(Debug, Default)]
pub struct DigestCache {
    digests: Mutex<HashMap<(ResourceKey, Scope), CachedDigest>>,
}

#[derive(Debug)]
struct CachedDigest {
    resource_version: String,
    form: StatusForm,
    digest: Digest,
}

impl DigestCache {
    /// Returns the digest of the object as peers see it. `project` computes it unless it is cached, and its result must not
    /// depend on the peer.
    pub fn digest(
        &self,
        kind: Kind,
        scope: Scope,
        object: &Object,
        project: impl FnOnce(&Object) -> Digest,
    ) -> Digest {
        self.cached(StatusForm::Exact, kind, scope, object, project)
    }

    /// Returns the digest of the object as it is, with its status in this `form`.
    pub fn digest_of(&self, form: StatusForm, kind: Kind, scope: Scope, object: &Object) -> Digest {
        self.cached(form, kind, scope, object, |object| digest::digest_in(form, kind, scope, object))
    }

    fn cached(
        &self,
        form: StatusForm,
        kind: Kind,
        scope: Scope,
        object: &Object,
        compute: impl FnOnce(&Object) -> Digest,
    ) -> Digest {
        let key = (object.key(kind), scope);
        let version = object.resource_version();
        if let Some(known) = self.digests.lock().get(&key)
            && known.resource_version == version
            && known.form == form
        {
            return known.digest;
        }
        let digest = compute(object);
        self.digests.lock().insert(key, CachedDigest { resource_version: version.to_owned(), form, digest });
        digest
    }

    /// Forgets the resource's digests of all scopes. Call this when the object is gone, or its resource versions may repeat.
    pub fn remove(&self, key: &ResourceKey) {
        let mut digests = self.digests.lock();
        for scope in [Scope::Spec, Scope::Status, Scope::Whole] {
            digests.remove(&(key.clone(), scope));
        }
    }
}

/// Maximum age of a tree. Long enough for a comparison, so that constant queries of a peer cause only a few builds per
/// second. Old trees do no harm, because differences are checked again before anything is changed.
const MAX_AGE: Duration = Duration::from_millis(250);

/// Remembers the most recently built hash tree of each scope.
#[derive(Debug, Default)]
pub struct TreeCache {
    recent: Mutex<BTreeMap<Scope, (Instant, Arc<Tree>)>>,
}

impl TreeCache {
    /// Returns the cached tree of this scope if it is younger than `MAX_AGE`, even if resources have changed since. Otherwise it
    /// builds and caches a new one.
    pub fn get(&self, scope: Scope, now: Instant, build: impl FnOnce() -> Tree) -> Arc<Tree> {
        if let Some((built, tree)) = self.recent.lock().get(&scope)
            && now.saturating_duration_since(*built) < MAX_AGE
        {
            return Arc::clone(tree);
        }
        let tree = Arc::new(build());
        self.recent.lock().insert(scope, (now, Arc::clone(&tree)));
        tree
    }

    /// Forgets all trees. Call this at the start of a comparison, so that it sees the present state.
    pub fn clear(&self) {
        self.recent.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_in_another_form_is_computed_again() {
        let application =
            serde_json::json!({"metadata": {}, "status": {"reconciledAt": "2026-01-01T00:00:00Z"}});
        let application: Object = serde_json::from_value(application).unwrap();
        let cache = DigestCache::default();
        let digest = |form| cache.digest_of(form, Kind::Application, Scope::Status, &application);
        assert_ne!(digest(StatusForm::Exact), digest(StatusForm::Quiet));
    }

    #[test]
    fn frequent_requests_build_few_trees() {
        let (trees, start) = (TreeCache::default(), Instant::now());
        let mut built = 0;
        for n in 0..1_000_u64 {
            trees.get(Scope::Spec, start + Duration::from_millis(n), || {
                built += 1;
                Tree::default()
            });
        }
        assert_eq!(built, 4);
    }
}
