//! Decides how the copy of a resource is written at the standby, without I/O.

use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::finalizers;
use tiphys_rules::sync::ownership::{self, Decision};

use crate::ha::standby::copied_kind::CopiedKind;

/// The state that a copy at the standby should have, according to its original at the active site: equal to it, being deleted,
/// gone, or unchanged because the original's fate is unknown.
pub(super) enum Wanted {
    /// The original exists, and the copy should be this object.
    Copy(Box<Object>),
    /// The original is being deleted, and waits for its finalizers.
    Deleting,
    /// The original is known to have been deleted.
    Deleted,
    /// The original is missing or unreadable, but is not known to have been deleted, so the copy stays as it is.
    Unknown,
}

/// How a copy that differs from its original is brought up to date: by replacing it or, if it is immutable, by deleting it first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Update {
    InPlace,
    /// The copy is deleted so that it can be created again, because Kubernetes has refused to change it.
    Recreate,
}

/// Returns the write that brings `existing`, the object at the standby, closer to the `wanted` state.
pub(super) fn decide(
    kind: CopiedKind,
    wanted: &Wanted,
    existing: Option<&Object>,
    update: Update,
) -> Decision {
    match (wanted, existing) {
        (Wanted::Unknown, _) | (Wanted::Deleting | Wanted::Deleted, None) => Decision::Nothing,
        (Wanted::Copy(copy), None) => Decision::Create(copy.clone()),
        // Another client has deleted the copy at this site. That deletion is completed, and then it is created again.
        (Wanted::Copy(_), Some(existing)) if existing.is_deleting() => delete_without_finalizers(existing),
        (Wanted::Copy(copy), Some(existing)) if kind.copy(existing) == **copy => Decision::Nothing,
        (Wanted::Copy(_), Some(_)) if update == Update::Recreate => Decision::Delete,
        (Wanted::Copy(copy), Some(existing)) => {
            let mut next = copy.clone();
            next.metadata.uid.clone_from(&existing.metadata.uid);
            next.metadata.resource_version.clone_from(&existing.metadata.resource_version);
            Decision::Replace(next)
        }
        // The finalizers stay: if this site is promoted before the deletion is complete, it goes on here.
        (Wanted::Deleting, Some(existing)) if existing.is_deleting() => Decision::Nothing,
        (Wanted::Deleting, Some(_)) => Decision::Delete,
        (Wanted::Deleted, Some(existing)) => delete_without_finalizers(existing),
    }
}

/// Returns the decision to remove an object's finalizers and delete it. The active site has waited for them already.
///
/// Only `orphan` stays. Kubernetes removes that itself when it has released the Applications of an ApplicationSet.
fn delete_without_finalizers(existing: &Object) -> Decision {
    let mut last = existing.clone();
    finalizers::retain(&mut last, |finalizer| finalizer == "orphan");
    ownership::delete_copy(existing, last)
}
