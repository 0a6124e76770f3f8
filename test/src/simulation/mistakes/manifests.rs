//! Resources that people delete at the control plane, and create again from their manifests.

use std::time::Duration;

use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use serde_json::json;
use tiphys_kube::kinds;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tokio::time::sleep;

use super::super::deletion::cascades;
use super::super::journal::short;
use super::super::world::{Declared, Place, World};

/// Attempts to apply resources that cannot be created yet.
const TRIES: usize = 10;

/// Creates resources after `delay`, and repeats this for those that cannot be created yet.
pub(super) async fn apply_all(
    world: &World,
    place: Place,
    lost: Vec<(ResourceKey, Declared)>,
    delay: Duration,
) {
    let mut missing = lost;
    for _ in 0..TRIES {
        sleep(delay).await;
        let mut obstructed = Vec::new();
        for (key, declared) in missing {
            if !apply(world, place, &key, &declared).await {
                obstructed.push((key, declared));
            }
        }
        missing = obstructed;
        if missing.is_empty() {
            break;
        }
    }
}

/// Creates a resource as its users have it in Git, unless it exists. Returns false if this must be retried, for example
/// because the resource of an agent in the wrong mode is mirrored in its place.
pub(super) async fn apply(world: &World, place: Place, key: &ResourceKey, declared: &Declared) -> bool {
    let Some(site) = world.site(place) else { return true };
    let mut object = Object::new(&key.name, &kinds::api_resource(key.kind));
    object.metadata.labels = Some(declared.labels.clone());
    object.metadata.finalizers = Some(declared.finalizers.clone());
    object.set_field(key.kind.content_field(), Some(declared.content.clone()));
    let generation = site.slot.generation();
    let api = site.api(key.kind, &key.namespace);
    match api.create(&PostParams::default(), &object).await {
        Ok(written) => {
            let uid = short(written.uid());
            world.journal.note("people", format_args!("apply {key} again: {uid}"));
            world.declare(place, key, &written, generation);
            true
        }
        Err(error) => {
            world.journal.note("people", format_args!("apply {key} again, in vain: {error}"));
            api.get(&key.name).await.is_ok_and(|there| there.source_uid().is_none())
        }
    }
}

/// Deletes a resource of the control plane as a user does, without changing its finalizers.
pub(super) async fn delete(world: &World, kind: Kind, original: &Object) {
    {
        let mut ledger = world.ledger.lock();
        ledger.deleted_by_users.insert(original.uid().to_owned());
        ledger.losses.delete(original);
        ledger.workloads.delete(original, cascades(original));
    }
    let uid = original.metadata.uid.clone();
    let preconditions = Some(Preconditions { uid, resource_version: None });
    let options = DeleteParams { preconditions, ..DeleteParams::default() };
    let api = world.control.api(kind, original.namespace());
    let answer = api.delete(original.name(), &options).await.map(drop);
    let key = original.key(kind);
    world.journal.note("people", format_args!("delete {key} {}: {answer:?}", short(original.uid())));
}

/// Removes the finalizers of a resource that is being deleted, so that it disappears. Its workload may stay.
pub(super) async fn remove_finalizers(world: &World, kind: Kind, original: &Object) {
    world.ledger.lock().workloads.keep(original.uid());
    let patch = Patch::Merge(json!({"metadata": {"uid": original.uid(), "finalizers": null}}));
    let api = world.control.api(kind, original.namespace());
    let answer = api.patch(original.name(), &PatchParams::default(), &patch).await.map(drop);
    let key = original.key(kind);
    world.journal.note("people", format_args!("remove the finalizers of {key}: {answer:?}"));
}
