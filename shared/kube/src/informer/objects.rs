//! The objects of a store. They can be found by key, by the beginning of their name, and through an index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tiphys_model::resource::Watched;
use tiphys_model::{Object, ResourceKey};

#[derive(Debug)]
pub(super) struct Objects<K> {
    by_key: BTreeMap<ResourceKey<K>, Arc<Object>>,
    index: Option<Index<K>>,
    /// Counts the objects that were added, replaced or removed.
    revision: u64,
}

/// The keys of the objects, by a text that each object has.
#[derive(Debug)]
struct Index<K> {
    text_of: fn(&Object) -> &str,
    keys: BTreeMap<String, BTreeSet<ResourceKey<K>>>,
}

impl<K: Watched> Index<K> {
    /// Moves a key from the text of its `old` object to that of its `new` one.
    fn update(&mut self, key: &ResourceKey<K>, old: Option<&Object>, new: Option<&Object>) {
        let old_text = old.map(self.text_of);
        let new_text = new.map(self.text_of);
        if old_text == new_text {
            return;
        }
        if let Some(text) = old_text
            && let Some(keys) = self.keys.get_mut(text)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.keys.remove(text);
            }
        }
        if let Some(text) = new_text {
            self.keys.entry(text.to_owned()).or_default().insert(key.clone());
        }
    }
}

impl<K> Default for Objects<K> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), index: None, revision: 0 }
    }
}

impl<K: Watched> Objects<K> {
    pub(super) fn get(&self, key: &ResourceKey<K>) -> Option<&Arc<Object>> {
        self.by_key.get(key)
    }

    pub(super) fn all(&self) -> Vec<Arc<Object>> {
        self.by_key.values().cloned().collect()
    }

    pub(super) fn with_prefix(&self, prefix: &ResourceKey<K>) -> Vec<Arc<Object>> {
        let found = self.by_key.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(prefix));
        found.map(|(_, object)| Arc::clone(object)).collect()
    }

    pub(super) fn indexed(&self, texts: &[&str]) -> Vec<Arc<Object>> {
        let Some(index) = &self.index else { return Vec::new() };
        let keys: BTreeSet<&ResourceKey<K>> =
            texts.iter().filter_map(|text| index.keys.get(*text)).flatten().collect();
        keys.into_iter().filter_map(|key| self.get(key)).cloned().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn index_by(&mut self, text_of: fn(&Object) -> &str) {
        let mut index = Index { text_of, keys: BTreeMap::new() };
        for (key, object) in &self.by_key {
            index.update(key, None, Some(object.as_ref()));
        }
        self.index = Some(index);
    }

    /// Adds an object, and returns the one that it replaces.
    pub(super) fn insert(&mut self, key: ResourceKey<K>, object: Arc<Object>) -> Option<Arc<Object>> {
        self.revision += 1;
        if let Some(index) = &mut self.index {
            let old = self.by_key.get(&key).map(Arc::as_ref);
            index.update(&key, old, Some(object.as_ref()));
        }
        self.by_key.insert(key, object)
    }

    pub(super) fn remove(&mut self, key: &ResourceKey<K>) -> Option<Arc<Object>> {
        let removed = self.by_key.remove(key)?;
        self.revision += 1;
        if let Some(index) = &mut self.index {
            index.update(key, Some(removed.as_ref()), None);
        }
        Some(removed)
    }

    /// Removes the objects for whose keys `is_gone` returns true, and returns them sorted by key.
    pub(super) fn remove_matching(&mut self, is_gone: impl Fn(&ResourceKey<K>) -> bool) -> Vec<Arc<Object>> {
        let gone: Vec<ResourceKey<K>> = self.by_key.keys().filter(|key| is_gone(key)).cloned().collect();
        gone.iter().filter_map(|key| self.remove(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::Kind;
    use tiphys_model::object::ObjectExt as _;

    use super::*;

    fn cluster_of(object: &Object) -> &str {
        object.label("cluster").unwrap_or_default()
    }

    fn key(namespace: &str, name: &str) -> ResourceKey {
        ResourceKey::new(Kind::Application, namespace, name)
    }

    fn insert(objects: &mut Objects<Kind>, namespace: &str, name: &str, cluster: &str) {
        let metadata = json!({"namespace": namespace, "name": name, "labels": {"cluster": cluster}});
        let object = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        objects.insert(key(namespace, name), Arc::new(object));
    }

    fn names(found: &[Arc<Object>]) -> Vec<&str> {
        found.iter().map(|object| object.name()).collect()
    }

    #[test]
    fn index_follows_each_change_of_the_objects() {
        let mut objects = Objects::default();
        insert(&mut objects, "team", "c", "east");
        objects.index_by(cluster_of);
        insert(&mut objects, "team", "b", "west");
        insert(&mut objects, "team", "a", "east");
        assert_eq!(names(&objects.indexed(&["east"])), ["a", "c"]);
        assert_eq!(names(&objects.indexed(&["west", "east", "west"])), ["a", "b", "c"]);

        insert(&mut objects, "team", "a", "west");
        assert_eq!(names(&objects.indexed(&["east"])), ["c"]);
        assert_eq!(names(&objects.indexed(&["west"])), ["a", "b"]);

        objects.remove(&key("team", "c"));
        assert_eq!(names(&objects.remove_matching(|key| key.namespace == "team")), ["a", "b"]);
        assert!(objects.index.unwrap().keys.is_empty());
    }

    #[test]
    fn prefix_finds_only_names_in_its_namespace() {
        let mut objects = Objects::default();
        for (namespace, name) in
            [("a", "edge"), ("a", "edge-1"), ("a", "edge-2"), ("a", "other"), ("ab", "edge-3")]
        {
            insert(&mut objects, namespace, name, "east");
        }
        assert_eq!(names(&objects.with_prefix(&key("a", "edge-"))), ["edge-1", "edge-2"]);
        assert_eq!(names(&objects.with_prefix(&key("a", ""))), ["edge", "edge-1", "edge-2", "other"]);
    }

    #[test]
    fn revision_grows_only_with_changes() {
        let mut objects = Objects::default();
        insert(&mut objects, "team", "a", "east");
        insert(&mut objects, "team", "a", "west");
        assert_eq!(objects.revision(), 2);
        objects.remove(&key("team", "missing"));
        objects.remove_matching(|_| false);
        assert_eq!(objects.revision(), 2);
        objects.remove_matching(|_| true);
        assert_eq!(objects.revision(), 3);
    }
}
