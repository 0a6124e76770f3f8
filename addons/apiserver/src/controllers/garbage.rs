//! Garbage collector: deletes objects whose owners are gone.
//!
//! Only the dependencies are indexed, by UID; objects are read from the store when needed. An object is checked when it
//! changes, when an owner is deleted or starts to wait for its dependents, and when a dependent that it waits for is
//! deleted.

use super::{call, resource_of, resource_of_kind, tell};
use crate::resource::Resource;
use crate::status::Failure;
use crate::store::{Change, Key, Stored};
use crate::write::{self, DeleteOptions, Part, Propagation};
use crate::{Inner, object_meta};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Keeps an owner until the references to it are removed from its dependents.
const ORPHAN: &str = "orphan";
/// Keeps an owner until its blocking dependents are deleted.
const FOREGROUND: &str = "foregroundDeletion";

/// Dependencies between objects, and a queue of objects to check.
#[derive(Default)]
pub(super) struct Garbage {
    /// Dependents by owner UID.
    dependents: BTreeMap<String, BTreeMap<Box<str>, Key>>,
    /// Owner UIDs by the path of the dependent.
    owners: BTreeMap<Box<str>, BTreeSet<String>>,
    /// Objects to check, without duplicates.
    queue: VecDeque<Key>,
    queued: BTreeSet<Box<str>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The owner exists, or its state cannot be determined.
    Solid,
    Gone,
    /// The owner is being deleted, but waits for its dependents.
    Waiting,
}

fn references(object: &Value) -> &[Value] {
    object["metadata"]["ownerReferences"].as_array().map_or(&[], Vec::as_slice)
}

fn uid_of(reference: &Value) -> &str {
    reference["uid"].as_str().unwrap_or_default()
}

/// Parses the object only if its text contains `ownerReferences`.
fn references_of(stored: &Stored) -> Vec<Value> {
    if !stored.content.mentions("ownerReferences") {
        return Vec::new();
    }
    references(&stored.to_value()).to_vec()
}

fn is_held_by(object: &Value, finalizer: &str) -> bool {
    object_meta::is_deleting(object) && object_meta::finalizers(object).contains(&finalizer)
}

/// The object that a reference names, regardless of its UID. `None` if this cannot be determined.
fn owner_of(server: &Inner, reference: &Value, namespace: &str) -> Option<(Arc<Resource>, Key)> {
    let version = reference["apiVersion"].as_str().unwrap_or_default();
    let group = version.split_once('/').map_or("", |(group, _)| group);
    let kind = reference["kind"].as_str().unwrap_or_default();
    let resource = resource_of_kind(server, group, kind)?;
    if resource.namespaced && namespace.is_empty() {
        return None;
    }
    let namespace = if resource.namespaced { namespace } else { "" };
    let key = Key::new(&resource.storage, namespace, reference["name"].as_str().unwrap_or_default());
    Some((resource, key))
}

fn fate(server: &Inner, reference: &Value, namespace: &str) -> Fate {
    let Some((_, key)) = owner_of(server, reference, namespace) else { return Fate::Solid };
    let Some(owner) = server.store.get(&key).map(|stored| stored.to_value()) else { return Fate::Gone };
    if object_meta::text(&owner, "uid") != uid_of(reference) {
        Fate::Gone
    } else if is_held_by(&owner, FOREGROUND) {
        Fate::Waiting
    } else {
        Fate::Solid
    }
}

impl Garbage {
    pub(super) fn hear(&mut self, server: &Inner, change: &Change) {
        let before = change.before.as_deref().map(references_of).unwrap_or_default();
        let after = change.after.as_deref().map(references_of).unwrap_or_default();
        let Some(key) = change.after.as_ref().or(change.before.as_ref()).map(|stored| stored.key.clone())
        else {
            return;
        };
        self.index(&key, &after);
        // Owners that are no longer referenced may have waited for this object.
        for reference in before.iter().filter(|reference| !after.contains(reference)) {
            if let Some((_, owner)) = owner_of(server, reference, key.namespace()) {
                self.look_at(&owner);
            }
        }
        match (&change.after, &change.before) {
            (Some(stored), _) => {
                if !after.is_empty() || stored.content.mentions("deletionTimestamp") {
                    self.look_at(&key);
                }
            }
            (None, Some(gone)) if !self.dependents.is_empty() => {
                let uid = object_meta::text(&gone.to_value(), "uid").to_owned();
                self.look_at_dependents(&uid);
            }
            (None, _) => {}
        }
    }

    fn index(&mut self, key: &Key, references: &[Value]) {
        let owners: BTreeSet<String> =
            references.iter().map(|reference| uid_of(reference).to_owned()).collect();
        let known = self.owners.get(key.path());
        if known.is_none_or(BTreeSet::is_empty) && owners.is_empty() || known == Some(&owners) {
            return;
        }
        for uid in self.owners.remove(key.path()).unwrap_or_default() {
            if let Some(dependents) = self.dependents.get_mut(&uid) {
                dependents.remove(key.path());
                if dependents.is_empty() {
                    self.dependents.remove(&uid);
                }
            }
        }
        for uid in &owners {
            self.dependents.entry(uid.clone()).or_default().insert(key.path().into(), key.clone());
        }
        if !owners.is_empty() {
            self.owners.insert(key.path().into(), owners);
        }
    }

    fn look_at(&mut self, key: &Key) {
        if self.queued.insert(key.path().into()) {
            self.queue.push_back(key.clone());
        }
    }

    fn look_at_dependents(&mut self, uid: &str) {
        for key in self.dependents_of(uid) {
            self.look_at(&key);
        }
    }

    fn dependents_of(&self, uid: &str) -> Vec<Key> {
        self.dependents.get(uid).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }

    pub(super) fn step(&mut self, server: &Inner) -> bool {
        let Some(key) = self.queue.pop_front() else { return false };
        self.queued.remove(key.path());
        if let Err(failure) = self.look(server, &key) {
            tell(&key, &failure);
        }
        true
    }

    fn look(&mut self, server: &Inner, key: &Key) -> Result<(), Failure> {
        let Some(stored) = server.store.get(key) else { return Ok(()) };
        let Some(resource) = resource_of(server, key.storage()) else { return Ok(()) };
        let object = stored.to_value();
        let uid = object_meta::text(&object, "uid");
        if is_held_by(&object, ORPHAN) {
            self.let_dependents_go(server, uid);
            return release(server, &resource, key, uid, ORPHAN);
        }
        if is_held_by(&object, FOREGROUND) {
            return self.wait(server, &resource, key, uid);
        }
        if object_meta::is_deleting(&object) {
            return Ok(());
        }
        let fates: Vec<(&Value, Fate)> = references(&object)
            .iter()
            .map(|reference| (reference, fate(server, reference, key.namespace())))
            .collect();
        let lost = |fate: Fate| fates.iter().any(|(_, other)| *other == fate);
        if !lost(Fate::Gone) && !lost(Fate::Waiting) {
            return Ok(());
        }
        if lost(Fate::Solid) {
            let lost: Vec<&str> = fates
                .iter()
                .filter(|(_, fate)| *fate != Fate::Solid)
                .map(|(reference, _)| uid_of(reference))
                .collect();
            return write::edit(&call(server, &resource, key, Part::Whole), |object| {
                keep_references(object, |reference| !lost.contains(&uid_of(reference)));
            });
        }
        let has_dependents = self.dependents.contains_key(uid);
        let propagation = if lost(Fate::Waiting) && has_dependents {
            if self.is_awaited_in_a_circle(server, uid) {
                write::edit(&call(server, &resource, key, Part::Whole), unblock)?;
            }
            Propagation::Foreground
        } else {
            let finalizers = object_meta::finalizers(&object);
            match () {
                () if finalizers.contains(&ORPHAN) => Propagation::Orphan,
                () if finalizers.contains(&FOREGROUND) => Propagation::Foreground,
                () => Propagation::Background,
            }
        };
        let options = DeleteOptions {
            uid: Some(uid.to_owned()),
            propagation: Some(propagation),
            ..DeleteOptions::default()
        };
        write::delete(&call(server, &resource, key, Part::Whole), &options).map(|_| ())
    }

    /// True if a dependent of the object is in foreground deletion itself. It may wait for this object, which would be
    /// a deadlock.
    fn is_awaited_in_a_circle(&self, server: &Inner, uid: &str) -> bool {
        self.dependents_of(uid)
            .iter()
            .any(|key| server.store.get(key).is_some_and(|stored| is_held_by(&stored.to_value(), FOREGROUND)))
    }

    /// Removes the references to an owner from its dependents.
    fn let_dependents_go(&self, server: &Inner, uid: &str) {
        for key in self.dependents_of(uid) {
            let Some(resource) = resource_of(server, key.storage()) else { continue };
            let done = write::edit(&call(server, &resource, &key, Part::Whole), |object| {
                keep_references(object, |reference| uid_of(reference) != uid);
            });
            if let Err(failure) = done {
                tell(&key, &failure);
            }
        }
    }

    /// Queues the dependents for a check, and removes the finalizer of the owner if none of them blocks its deletion.
    fn wait(
        &mut self,
        server: &Inner,
        resource: &Arc<Resource>,
        key: &Key,
        uid: &str,
    ) -> Result<(), Failure> {
        let mut blocked = false;
        for dependent in self.dependents_of(uid) {
            let Some(object) = server.store.get(&dependent).map(|stored| stored.to_value()) else { continue };
            blocked |= references(&object)
                .iter()
                .any(|reference| uid_of(reference) == uid && reference["blockOwnerDeletion"] == true);
            if !object_meta::is_deleting(&object) {
                self.look_at(&dependent);
            }
        }
        if blocked {
            return Ok(());
        }
        release(server, resource, key, uid, FOREGROUND)
    }
}

/// Removes a finalizer, unless another object has taken the name meanwhile.
fn release(
    server: &Inner,
    resource: &Arc<Resource>,
    key: &Key,
    uid: &str,
    finalizer: &str,
) -> Result<(), Failure> {
    write::edit(&call(server, resource, key, Part::Whole), |object| {
        if object_meta::text(object, "uid") != uid {
            return;
        }
        if let Some(finalizers) = object["metadata"]["finalizers"].as_array_mut() {
            finalizers.retain(|other| other != finalizer);
        }
    })
}

fn keep_references(object: &mut Value, keep: impl Fn(&Value) -> bool) {
    let kept: Vec<Value> = references(object).iter().filter(|reference| keep(reference)).cloned().collect();
    if kept.is_empty() {
        object["metadata"].as_object_mut().and_then(|metadata| metadata.remove("ownerReferences"));
    } else {
        object["metadata"]["ownerReferences"] = json!(kept);
    }
}

fn unblock(object: &mut Value) {
    let references = object["metadata"]["ownerReferences"].as_array_mut();
    for reference in
        references.into_iter().flatten().filter(|reference| reference["blockOwnerDeletion"] == true)
    {
        reference["blockOwnerDeletion"] = false.into();
    }
}
