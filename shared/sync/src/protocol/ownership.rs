//! Decides how to change a copy, from its existing and its desired state. No I/O.
//!
//! In managed mode the control plane owns the declared state, and the cluster the observed state; in autonomous mode
//! the cluster owns both. The side that holds a copy keeps its own values only outside the [`Scope`], for a requested
//! operation, and for a few annotations of its controllers.

use clap::ValueEnum;
use jiff::Timestamp;
use kube::core::ObjectMeta;
use serde_json::Value;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::{Adoption, Counted, Finalizer};
use tiphys_core::model::{Kind, Object};

use super::mirror::{Deletion, Desired};
use super::resync::digest::{self, Scope};
use super::{annotations, backup, closed_project, finalizers, operations};

#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// The resource is in its desired state.
    Nothing,
    Create(Box<Object>),
    /// Has the resource version that the decision is based on.
    Replace(Box<Object>),
    /// Write this object, then decide again. The copy is to be deleted, and needs a note that its owner requested this,
    /// or other finalizers for its workload.
    ReplaceThenDelete(Box<Object>),
    Delete,
}

impl Decision {
    /// Nothing, if `next` is the same as the existing object.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// For a copy of an earlier original.
    pub mismatch: MismatchPolicy,
    /// For a resource that is not a copy.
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
    let metadata = ObjectMeta {
        name: existing.metadata.name.clone(),
        namespace: existing.metadata.namespace.clone(),
        labels: existing.metadata.labels.clone(),
        finalizers: existing.metadata.finalizers.clone().filter(|_| scope != Scope::Whole),
        annotations: existing.metadata.annotations.clone(),
        ..ObjectMeta::default()
    };
    let status = existing.status.clone().filter(|_| scope == Scope::Whole);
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

/// `is_used`: an Application of the cluster itself names this AppProject.
pub fn decide(
    kind: Kind,
    scope: Scope,
    existing: Option<&Object>,
    wanted: Option<&Desired>,
    policy: Policy,
    is_used: &dyn Fn() -> bool,
) -> Decision {
    if let Some(entries) = kind.merged_entries() {
        return match (wanted, existing) {
            (Some(Desired::Present(wanted)), Some(existing))
                if !refuses_adoption(kind, Some(existing), policy) =>
            {
                Decision::replace(existing, super::merge::merge(entries, existing, wanted))
            }
            // An installer would fail on a ConfigMap that it has not created.
            (Some(Desired::Present(_) | Desired::Absent(_)) | None, _) => Decision::Nothing,
        };
    }
    match (wanted, existing) {
        (None, _) | (Some(Desired::Absent(_)), None) => Decision::Nothing,
        (Some(Desired::Present(wanted)), None) => Decision::Create(Box::new((**wanted).clone())),
        (Some(Desired::Absent(ending)), Some(existing))
            if scope == Scope::Spec && ending.is_about(existing) =>
        {
            match backup::give_back(kind, existing, ending, is_used) {
                Some(own) => Decision::Replace(Box::new(own)),
                None => delete_copy(existing, last_state(kind, existing, ending)),
            }
        }
        // Decided again when the deletion is complete. A copy in `Scope::Whole` has no workload that finalizers would
        // have to delete.
        (Some(_), Some(existing)) if existing.is_deleting() => {
            let mut next = existing.clone();
            next.metadata.finalizers.take_if(|finalizers| scope == Scope::Whole && !finalizers.is_empty());
            Decision::replace(existing, next)
        }
        (Some(Desired::Absent(ending)), Some(existing)) => {
            if existing.source_uid().as_ref() == Some(&ending.uid) {
                delete_without_workload(scope, existing)
            } else {
                Decision::Nothing
            }
        }
        (Some(Desired::Present(_)), Some(existing)) if refuses_adoption(kind, Some(existing), policy) => {
            Decision::Nothing
        }
        (Some(Desired::Present(wanted)), Some(existing)) if keeps_own_project(Some(existing), wanted) => {
            let own = own_after_copy(kind, existing, is_used).filter(|_| backup::is_copy(existing));
            own.map_or(Decision::Nothing, |own| Decision::Replace(Box::new(own)))
        }
        // Decided again when the deletion is complete: then the new copy is created.
        (Some(Desired::Present(wanted)), Some(existing))
            if must_recreate(kind, existing, wanted, policy)
                && (scope == Scope::Whole || own_after_copy(kind, existing, is_used).is_none()) =>
        {
            delete_without_workload(scope, existing)
        }
        (Some(Desired::Present(wanted)), Some(existing)) => update(kind, scope, existing, wanted),
    }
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

/// Writes the last state of a copy, then deletes it.
pub fn delete_copy(existing: &Object, last: Object) -> Decision {
    match (last == *existing, existing.is_deleting()) {
        (false, false) => Decision::ReplaceThenDelete(Box::new(last)),
        (false, true) => Decision::Replace(Box::new(last)),
        (true, false) => Decision::Delete,
        (true, true) => Decision::Nothing,
    }
}

/// Last state of a copy whose original was deleted. With it, Argo CD treats the workload as the user chose for the
/// original.
fn last_state(kind: Kind, existing: &Object, ending: &Deletion) -> Object {
    let mut next = existing.clone();
    if existing.source_uid().as_ref() != Some(&ending.uid) {
        next.annotate(annotation::SOURCE_UID, ending.uid.0.clone());
        next.annotate(annotation::PRINCIPAL_UID, ending.principal.clone().unwrap_or_default());
    }
    if digest::was_written_with_all_finalizers(kind, existing) {
        finalizers::retain(&mut next, finalizers::is_argocd_finalizer);
    }
    if ending.released {
        finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    } else if kind.info().finalizer == Finalizer::DeletesWorkload {
        // A running deletion cannot change from foreground to background or back.
        let is_kept = |finalizer: &str| match existing.is_deleting() {
            true => !ending.cascade.is_empty(),
            false => ending.cascade.iter().any(|kept| kept == finalizer),
        };
        finalizers::retain(&mut next, |finalizer| !finalizers::is_cascade(finalizer) || is_kept(finalizer));
        // API servers refuse new finalizers on an object that is being deleted.
        if !existing.is_deleting() {
            let finalizers = next.metadata.finalizers.get_or_insert_default();
            finalizers.extend(
                ending.cascade.iter().filter(|it| !finalizers.contains(it)).cloned().collect::<Vec<_>>(),
            );
            next.metadata.finalizers.take_if(|finalizers| finalizers.is_empty());
        }
    }
    if let Some(spec) = &ending.spec {
        next.set_field("spec", Some(spec.clone()));
        match &ending.skip_reconcile {
            Some(skip) => next.annotate(annotation::SKIP_RECONCILE, skip),
            None => _ = next.metadata.annotations.as_mut().map(|all| all.remove(annotation::SKIP_RECONCILE)),
        }
    }
    // An AppProject keeps its finalizer: with it, Argo CD keeps the project while Applications on this cluster use it.
    // Argo CD ignores approvals from before the deletion, and the copy's deletion may have begun after the approval.
    if let Some(began) = existing.metadata.deletion_timestamp.as_ref().filter(|_| ending.approved) {
        next.annotate(annotation::DELETION_APPROVED, began.0.to_string());
    }
    next
}

/// True if the existing resource is not a copy and must be kept. Its annotation overrides the policy.
pub fn refuses_adoption(kind: Kind, existing: Option<&Object>, policy: Policy) -> bool {
    let Some(existing) = existing.filter(|existing| !backup::is_copy(existing)) else { return false };
    match existing.annotation(annotation::ADOPTION_POLICY) {
        _ if kind.info().adoption == Adoption::Never => true,
        Some("always") => false,
        Some("never") => true,
        _ => policy.adoption == AdoptionPolicy::Never,
    }
}

/// True if `wanted` is an AppProject with which Argo CD deploys nothing here, because it excludes the cluster or was deleted,
/// and the cluster has one of its own, perhaps in the backup of the copy: its Applications need that one.
pub fn keeps_own_project(existing: Option<&Object>, wanted: &Object) -> bool {
    let destinations = wanted.at(&["spec", "destinations"]).and_then(Value::as_array);
    let is_excluding = destinations.is_some_and(Vec::is_empty);
    // A project is closed, too, if the API server does not store its restrictions. Then the cluster's own must not allow more.
    let is_owners = digest::has_original_digest(wanted) && !digest::is_altered(wanted);
    let is_closed = is_owners && (is_excluding || closed_project::is_closed(wanted));
    existing.is_some_and(|existing| match backup::is_copy(existing) {
        true => is_closed && backup::has_backup(existing),
        false => is_closed || is_excluding,
    })
}

/// The cluster's own object that a copy becomes without its original. `None` if the copy is deleted with it.
fn own_after_copy(kind: Kind, copy: &Object, is_used: &dyn Fn() -> bool) -> Option<Object> {
    backup::give_back(kind, copy, &Deletion::keeping_workload(copy.origin_uid()), is_used)
}

/// True if `existing` is a copy of an earlier original of this name, which the new one must not take over.
fn must_recreate(kind: Kind, existing: &Object, wanted: &Object, policy: Policy) -> bool {
    if existing.source_uid().is_none_or(|uid| Some(uid) == wanted.source_uid()) {
        return false;
    }
    // Keys that both have would be missing for a moment.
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
    match wanted.annotation(annotation::MISMATCH_POLICY) {
        Some("upsert") => MismatchPolicy::Upsert,
        Some("recreate") => MismatchPolicy::Recreate,
        _ => policy.mismatch,
    }
}

fn update(kind: Kind, scope: Scope, existing: &Object, wanted: &Object) -> Decision {
    let mut next = existing.clone();
    let mut annotations = wanted.metadata.annotations.clone().unwrap_or_default();
    for (key, value) in existing.metadata.annotations.iter().flatten() {
        if annotations::role(key).is_kept_by_copy() {
            annotations.insert(key.clone(), value.clone());
        }
    }
    // A user approved the deletion at the control plane, and the cluster that owns the Application has not received
    // that yet.
    if scope == Scope::Whole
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

/// The owner's cascade finalizers, and those that others set on the copy.
fn merged_finalizers(kind: Kind, scope: Scope, existing: &Object, wanted: &Object) -> Option<Vec<String>> {
    // Earlier releases copied the finalizers of other operators, which nothing on this cluster would remove.
    let only_hooks = scope == Scope::Whole || digest::was_written_with_all_finalizers(kind, existing);
    let is_local = |finalizer: &&String| {
        finalizers::is_hook(finalizer) || !(only_hooks || finalizers::is_cascade(finalizer))
    };
    let mut followed = finalizers::cascade(wanted);
    followed.extend(existing.metadata.finalizers.iter().flatten().filter(is_local).cloned());
    // Keep the existing order, to avoid a useless write.
    let same = existing.metadata.finalizers.as_ref().filter(|there| {
        there.len() == followed.len() && there.iter().all(|finalizer| followed.contains(finalizer))
    });
    same.cloned().or(Some(followed)).filter(|finalizers| !finalizers.is_empty())
}

/// True if a user approved the deletion of resources with `Delete=confirm` after the deletion began.
pub fn is_deletion_approved(application: &Object) -> bool {
    let approved = application.annotation(annotation::DELETION_APPROVED).and_then(|time| time.parse().ok());
    let began = application.metadata.deletion_timestamp.as_ref();
    began.zip(approved).is_some_and(|(began, approved): (_, Timestamp)| approved >= began.0)
}
