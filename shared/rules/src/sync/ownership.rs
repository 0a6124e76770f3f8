//! Decides how to change a copy, from its existing and its desired state. No I/O.
//!
//! In managed mode the control plane owns the declared state, and the cluster the observed state; in autonomous mode
//! the cluster owns both. The side that holds a copy keeps its own values only outside the [`Scope`], for a requested
//! operation, and for a few annotations of its controllers.

use clap::ValueEnum;
use jiff::Timestamp;
use kube_core::ObjectMeta;
use serde_json::Value;
use tiphys_model::argocd::{ProjectSpec, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::{Adoption, Counted, Finalizer};
use tiphys_model::{Kind, Object};

use super::mirror::{Deletion, Desired};
use super::resync::digest::{self, Scope};
use super::{annotations, backup, closed_project, finalizers, held_spec, operations};

/// The write that brings a resource closer to its desired state.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// Write nothing: the resource is in its desired state, or must be left as it is.
    Nothing,
    Create(Box<Object>),
    /// Update the resource to this object, which has the resource version that the decision is based on.
    Replace(Box<Object>),
    /// Write this object, then decide again. The copy is to be deleted, but first needs a note that its owner requested
    /// this, or the finalizers that decide about its workload.
    ReplaceThenDelete(Box<Object>),
    Delete,
}

impl Decision {
    /// Decides to write `next`, or to do nothing if that is the same as the existing object.
    pub(crate) fn replace(existing: &Object, next: Object) -> Self {
        if next == *existing { Self::Nothing } else { Self::Replace(Box::new(next)) }
    }
}

/// Handling of a copy whose original was replaced by another one of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MismatchPolicy {
    /// Delete the copy and create a new one.
    Recreate,
    /// Update the copy in place.
    Upsert,
}

/// Permission to turn existing resources into copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AdoptionPolicy {
    /// Take over existing resources.
    Always,
    /// Keep existing resources.
    Never,
}

/// How to handle an existing object that has the name of a new original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Applies if the existing object is a copy of an earlier original.
    pub mismatch: MismatchPolicy,
    /// Applies if the existing object is not a copy.
    pub adoption: AdoptionPolicy,
}

/// Derives the last known desired state from an existing copy. Returns `None` for an object that is not a copy.
///
/// For a copy that is being deleted, the result is `None`, too, except in [`Scope::Whole`]: there a user deleted it, and
/// it is restored.
///
/// If the copy was changed since it was written, the result is marked as changed, so that the next comparison finds a
/// difference.
pub fn desired_from_copy(kind: Kind, scope: Scope, existing: &Object) -> Option<Object> {
    existing.source_uid()?;
    if existing.is_deleting() && scope != Scope::Whole {
        return None;
    }
    let is_whole = scope == Scope::Whole;
    let metadata = ObjectMeta {
        name: existing.metadata.name.clone(),
        namespace: existing.metadata.namespace.clone(),
        labels: existing.metadata.labels.clone(),
        finalizers: if is_whole { None } else { existing.metadata.finalizers.clone() },
        annotations: existing.metadata.annotations.clone(),
        ..ObjectMeta::default()
    };
    let status = if is_whole { existing.status.clone() } else { None };
    let mut assumed = Object { types: existing.types.clone(), metadata, data: Value::Null, status };
    if let Some(annotations) = &mut assumed.metadata.annotations {
        annotations.retain(|key, _| !annotations::role(key).is_kept_by_copy());
    }
    if digest::original_digest(kind, scope, existing).is_none() {
        digest::mark_different(&mut assumed);
    }
    for field in kind.content_fields().chain(["type"]) {
        assumed.set_field(field, existing.field(field).cloned());
    }
    Some(assumed)
}

/// Decides which write brings the `existing` object to the state that its owner wants. If the owner has not reported the
/// resource, `wanted` is `None` and nothing is changed.
///
/// `is_used` tells whether an Application of the cluster itself names this AppProject.
pub fn decide(
    kind: Kind,
    scope: Scope,
    existing: Option<&Object>,
    wanted: Option<&Desired>,
    policy: Policy,
    is_used: &dyn Fn() -> bool,
) -> Decision {
    // Argo CD's own ConfigMaps are merged. They are never created, because an installer would fail on a ConfigMap that it
    // has not created itself, and never deleted.
    if let Some(entries) = kind.merged_entries() {
        return match (wanted, existing) {
            (Some(Desired::Present(wanted)), Some(existing))
                if !refuses_adoption(kind, Some(existing), policy) =>
            {
                Decision::replace(existing, super::merge::merge(entries, existing, wanted))
            }
            (Some(Desired::Present(_) | Desired::Absent(_)) | None, _) => Decision::Nothing,
        };
    }
    match (wanted, existing) {
        (None, _) | (Some(Desired::Absent(_)), None) => Decision::Nothing,
        (Some(Desired::Present(wanted)), None) => Decision::Create(Box::new((**wanted).clone())),
        (Some(Desired::Absent(deletion)), Some(existing)) => {
            decide_deletion(kind, scope, existing, deletion, is_used)
        }
        (Some(Desired::Present(wanted)), Some(existing)) => {
            decide_update(kind, scope, existing, wanted, policy, is_used)
        }
    }
}

/// Decides about an existing object that has the name of a deleted original. Only if it is a copy that this deletion applies to
/// is it deleted, or left to the cluster as the cluster's own object.
fn decide_deletion(
    kind: Kind,
    scope: Scope,
    existing: &Object,
    deletion: &Deletion,
    is_used: &dyn Fn() -> bool,
) -> Decision {
    if scope == Scope::Spec && deletion.is_about(existing) {
        return match backup::give_back(kind, existing, deletion, is_used) {
            Some(own) => Decision::Replace(Box::new(own)),
            None => delete_copy(existing, last_state(kind, existing, deletion)),
        };
    }
    if existing.is_deleting() {
        return let_deletion_finish(scope, existing);
    }
    if existing.source_uid().as_ref() == Some(&deletion.uid) {
        delete_without_workload(scope, existing)
    } else {
        Decision::Nothing
    }
}

/// Decides about an existing object whose name the owner wants for a copy: keeps it, deletes it to make room, or updates it. It
/// may also restore the cluster's own AppProject from the backup in the copy; see `keeps_own_project`.
fn decide_update(
    kind: Kind,
    scope: Scope,
    existing: &Object,
    wanted: &Object,
    policy: Policy,
    is_used: &dyn Fn() -> bool,
) -> Decision {
    if existing.is_deleting() {
        return let_deletion_finish(scope, existing);
    }
    if refuses_adoption(kind, Some(existing), policy) {
        return Decision::Nothing;
    }
    if keeps_own_project(Some(existing), wanted) {
        // If a copy has replaced the cluster's own project, that project is restored.
        return match own_after_copy(kind, existing, is_used) {
            Some(own) if backup::is_copy(existing) => Decision::Replace(Box::new(own)),
            Some(_) | None => Decision::Nothing,
        };
    }
    // The new copy is created by the next decision, when this deletion is complete.
    if must_recreate(kind, existing, wanted, policy)
        && (scope == Scope::Whole || own_after_copy(kind, existing, is_used).is_none())
    {
        return delete_without_workload(scope, existing);
    }
    update(kind, scope, existing, wanted)
}

/// Decides about an object that is being deleted, until it is gone. A copy in `Scope::Whole` loses its finalizers, because
/// it has no workload that they would have to delete.
fn let_deletion_finish(scope: Scope, existing: &Object) -> Decision {
    let mut next = existing.clone();
    if scope == Scope::Whole {
        next.metadata.finalizers.take_if(|finalizers| !finalizers.is_empty());
    }
    Decision::replace(existing, next)
}

/// Deletes a copy, but not its workload. In `Scope::Whole`, a second principal may hold copies in the same place during
/// a takeover, and would restore this one without a note that the deletion is intended.
fn delete_without_workload(scope: Scope, existing: &Object) -> Decision {
    let mut next = existing.clone();
    if scope == Scope::Whole {
        digest::mark_deleted_by_owner(&mut next);
    } else {
        finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    }
    delete_copy(existing, next)
}

/// Decides the next step in deleting a copy: `last` is written first if the copy differs from it, and then the copy is
/// deleted, unless that has begun.
pub fn delete_copy(existing: &Object, last: Object) -> Decision {
    let has_last_state = last == *existing;
    match (has_last_state, existing.is_deleting()) {
        (false, false) => Decision::ReplaceThenDelete(Box::new(last)),
        (false, true) => Decision::Replace(Box::new(last)),
        (true, false) => Decision::Delete,
        (true, true) => Decision::Nothing,
    }
}

/// Returns the state that a copy gets before it is deleted: the finalizers, spec and annotations with which Argo CD treats
/// the workload as the user chose for the original.
fn last_state(kind: Kind, existing: &Object, ending: &Deletion) -> Object {
    let mut next = existing.clone();
    if existing.source_uid().as_ref() != Some(&ending.uid) {
        next.annotate(annotation::SOURCE_UID, ending.uid.0.clone());
        next.annotate(annotation::PRINCIPAL_UID, ending.principal.clone().unwrap_or_default());
    }
    if digest::was_written_with_all_finalizers(kind, existing) {
        finalizers::retain(&mut next, finalizers::is_argocd_finalizer);
    }
    // An abandoned deletion gives up its hooks only after it has begun on this cluster. Until then, somebody could add a cascade
    // finalizer again, and Argo CD would delete the workload without running them.
    if ending.released || (ending.is_abandoned && existing.is_deleting()) {
        finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    } else if kind.info().finalizer == Finalizer::DeletesWorkload {
        // An AppProject does not get here, and keeps its finalizer. With that, Argo CD keeps the project while Applications
        // on this cluster use it.
        set_cascade_finalizers(&mut next, &ending.cascade);
    }
    if let Some(spec) = &ending.spec {
        next.set_field("spec", Some(spec.clone()));
        if let Some(skip) = &ending.skip_reconcile {
            next.annotate(annotation::SKIP_RECONCILE, skip);
        } else if let Some(annotations) = &mut next.metadata.annotations {
            annotations.remove(annotation::SKIP_RECONCILE);
        }
    }
    // Argo CD ignores approvals from before the deletion, and the copy's deletion may have begun after the approval.
    if ending.approved
        && let Some(began) = &existing.metadata.deletion_timestamp
    {
        next.annotate(annotation::DELETION_APPROVED, began.0.to_string());
    }
    next
}

/// Gives a copy the `cascade` finalizers of its deleted original, in place of its own.
fn set_cascade_finalizers(copy: &mut Object, cascade: &[String]) {
    // API servers refuse new finalizers on an object that is being deleted. So a running deletion cannot change from
    // foreground to background or back. It can only stop deleting the workload.
    if copy.is_deleting() {
        finalizers::retain(copy, |name| !finalizers::is_cascade(name) || !cascade.is_empty());
        return;
    }
    finalizers::retain(copy, |name| !finalizers::is_cascade(name) || cascade.iter().any(|kept| kept == name));
    let present = copy.metadata.finalizers.get_or_insert_default();
    let missing: Vec<String> = cascade.iter().filter(|name| !present.contains(name)).cloned().collect();
    present.extend(missing);
    copy.metadata.finalizers.take_if(|finalizers| finalizers.is_empty());
}

/// Returns true if the existing resource is not a copy and must not become one. Its annotation overrides the policy, except for
/// kinds that are never adopted.
pub fn refuses_adoption(kind: Kind, existing: Option<&Object>, policy: Policy) -> bool {
    let Some(existing) = existing.filter(|existing| !backup::is_copy(existing)) else { return false };
    if kind.info().adoption == Adoption::Never {
        return true;
    }
    match existing.annotation(annotation::ADOPTION_POLICY).map(str::to_ascii_lowercase).as_deref() {
        Some("always") => false,
        Some("never") => true,
        _ => policy.adoption == AdoptionPolicy::Never,
    }
}

/// Returns true if the cluster keeps its own AppProject, which may be in the backup of the copy, in place of `wanted`.
///
/// That is so if Argo CD would deploy nothing here with `wanted`, because it excludes the cluster or was deleted. The
/// cluster's own Applications still need their project.
pub fn keeps_own_project(existing: Option<&Object>, wanted: &Object) -> bool {
    let Some(existing) = existing else { return false };
    let is_excluding = has_empty_destinations(ProjectSpec::of(wanted));
    // A project is closed, too, if the API server does not store its restrictions. Then the cluster's own must not allow more.
    let is_as_owner_sent = digest::has_original_digest(wanted) && !digest::is_altered(wanted);
    let is_closed_by_owner = is_as_owner_sent && (is_excluding || closed_project::is_closed(wanted));
    if backup::is_copy(existing) {
        is_closed_by_owner && backup::has_backup(existing)
    } else {
        is_closed_by_owner || is_excluding
    }
}

/// Returns true if `destinations` is an empty list. This reads raw JSON, because an absent list does not count.
fn has_empty_destinations(spec: ProjectSpec<'_>) -> bool {
    spec.json()["destinations"].as_array().is_some_and(Vec::is_empty)
}

/// Returns the object that the cluster would keep as its own if the copy's original were gone, or `None` if the copy would
/// be deleted.
fn own_after_copy(kind: Kind, copy: &Object, is_used: &dyn Fn() -> bool) -> Option<Object> {
    backup::give_back(kind, copy, &Deletion::keeping_workload(copy.origin_uid()), is_used)
}

/// Returns true if `existing` is a copy of an earlier original of this name, and must be deleted instead of updated.
fn must_recreate(kind: Kind, existing: &Object, wanted: &Object, policy: Policy) -> bool {
    if existing.source_uid().is_none_or(|uid| Some(uid) == wanted.source_uid()) {
        return false;
    }
    // If a map of keys were recreated, the keys that both versions have would be missing for a moment.
    if kind.info().counted == Counted::Keys {
        return false;
    }
    // Another control plane owned the resource before, perhaps when control planes had no identity yet.
    let principal = wanted.annotation(annotation::PRINCIPAL_UID);
    let is_from_elsewhere =
        principal.is_some() && principal != existing.annotation(annotation::PRINCIPAL_UID);
    // A new original with the same content takes over the existing copy: deleting that would only cause a disruption.
    !is_from_elsewhere
        && mismatch_policy(wanted, policy) == MismatchPolicy::Recreate
        && existing.field(kind.content_field()) != wanted.field(kind.content_field())
}

fn mismatch_policy(wanted: &Object, policy: Policy) -> MismatchPolicy {
    match wanted.annotation(annotation::MISMATCH_POLICY).map(str::to_ascii_lowercase).as_deref() {
        Some("upsert") => MismatchPolicy::Upsert,
        Some("recreate") => MismatchPolicy::Recreate,
        _ => policy.mismatch,
    }
}

/// Updates `existing` to the owner's state. The copy keeps its own requests to Argo CD, the state of its controllers, and
/// those of its own finalizers that [`merged_finalizers`] keeps.
fn update(kind: Kind, scope: Scope, existing: &Object, wanted: &Object) -> Decision {
    let mut next = existing.clone();
    let mut annotations = wanted.metadata.annotations.clone().unwrap_or_default();
    for (key, value) in existing.metadata.annotations.iter().flatten() {
        if annotations::role(key).is_kept_by_copy() {
            annotations.insert(key.clone(), value.clone());
        }
    }
    // A user approved the deletion at the control plane, and the cluster that owns the Application has not received
    // that yet. The approval does not pass to a new Application of the same name.
    if scope == Scope::Whole
        && existing.source_uid() == wanted.source_uid()
        && let Some(approval) = annotations::later_approval(Some(wanted), existing)
    {
        annotations.insert(annotation::DELETION_APPROVED.to_owned(), approval.to_owned());
    }
    next.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    if scope == Scope::Spec {
        // Otherwise the copy and its workload would go with the ApplicationSet that had made the object before.
        next.metadata.owner_references = None;
    }
    next.metadata.labels = wanted.metadata.labels.clone().filter(|labels| !labels.is_empty());
    next.metadata.finalizers = merged_finalizers(kind, scope, existing, wanted);
    for field in kind.content_fields() {
        next.set_field(field, wanted.field(field).cloned());
    }
    if scope == Scope::Whole {
        next.status = operations::merge_status(existing, wanted);
    }
    Decision::replace(existing, next)
}

/// Returns the finalizers for an updated copy: the owner's cascade finalizers, unless a user may have removed them, and those that
/// others set on the copy. Of the latter, a copy in `Scope::Whole` keeps only those of Argo CD's delete hooks.
fn merged_finalizers(kind: Kind, scope: Scope, existing: &Object, wanted: &Object) -> Option<Vec<String>> {
    // Earlier releases copied the finalizers of other operators, which nothing on this cluster would remove.
    let only_hooks = scope == Scope::Whole || digest::was_written_with_all_finalizers(kind, existing);
    let is_local = |finalizer: &&String| {
        finalizers::is_hook(finalizer) || !(only_hooks || finalizers::is_cascade(finalizer))
    };
    let mut merged = finalizers::cascade(wanted);
    if !merged.is_empty() && may_have_lost_cascade(kind, scope, existing, wanted) {
        merged.clear();
    }
    merged.extend(existing.metadata.finalizers.iter().flatten().filter(is_local).cloned());
    if merged.is_empty() {
        return None;
    }
    // Keep the existing order, to avoid a useless write.
    if let Some(present) = &existing.metadata.finalizers
        && present.len() == merged.len()
        && present.iter().all(|finalizer| merged.contains(finalizer))
    {
        return Some(present.clone());
    }
    Some(merged)
}

/// Returns true if the managed copy of an Application has no cascade finalizer, and differs from how it was written. Its checksum
/// does not tell which part was edited.
///
/// A deletion that is to keep the workload takes two requests: one removes the finalizer, and the next deletes the copy. If the
/// finalizer came back between them, Argo CD would delete the workload. The owner loses nothing by its absence, because
/// [`last_state`] sets the finalizers before the copy of a deleted original is deleted.
fn may_have_lost_cascade(kind: Kind, scope: Scope, existing: &Object, wanted: &Object) -> bool {
    let can_delete_workload = scope == Scope::Spec && kind.info().finalizer == Finalizer::DeletesWorkload;
    if !can_delete_workload || !finalizers::cascade(existing).is_empty() {
        return false;
    }
    let is_copy_of_wanted =
        existing.source_uid() == wanted.source_uid() && digest::has_original_digest(existing);
    is_copy_of_wanted && digest::original_digest(kind, scope, &held_spec::as_wanted(existing)).is_none()
}

/// Returns true if a user approved the deletion of resources with `Delete=confirm` after the deletion began.
pub fn is_deletion_approved(application: &Object) -> bool {
    let Some(began) = &application.metadata.deletion_timestamp else { return false };
    let Some(approval) = application.annotation(annotation::DELETION_APPROVED) else { return false };
    approval.parse::<Timestamp>().is_ok_and(|approved| approved >= began.0)
}

#[cfg(test)]
mod tests;
