//! Code that exists only for earlier releases of Tiphys: for peers that still run one, and for objects that one has written.
//!
//! A commit stands for a build of 0.1.0, because those builds all share that version. Accommodations of later releases name a
//! version.
//!
//! Each item names the newest build that needs it. These further accommodations are only a line or two in their place:
//!
//! | place | accommodation | needed by |
//! |---|---|---|
//! | `sync::operations::valid_id` | An ID is also valid if it has the digest of the operation with its empty fields. | c12f8e6 |
//! | `sync::backup::Backup` | `is_same_application` is optional. If it is missing, `give_back` compares the specs itself. | c12f8e6 |
//! | `pause::Record` | `after` is optional. If it is missing, the command counts as given after all lower versions. | c12f8e6 |
//! | `pause::windows::replace_windows` | An agent removes the sync windows that a principal has added for a pause. | 40fe948 |
//!
//! The functions take plain arguments, so that this module imports nothing from those that call it.

use tiphys_model::Object;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;

/// Returns the ID of an Application's operation from the annotation in which 70f95f1 stores it at the control plane.
pub(crate) fn annotated_operation_id(application: &Object) -> Option<&str> {
    application.annotation(annotation::OPERATION_REQUESTED)
}

/// Removes the annotation in which 70f95f1 has stored the ID of an operation, once that operation is no longer requested.
pub(crate) fn remove_annotated_operation_id(application: &mut Object) {
    if let Some(annotations) = &mut application.metadata.annotations {
        annotations.remove(annotation::OPERATION_REQUESTED);
    }
}

/// Appends `exact_digest`, the digest of an operation including its empty fields, to the operation's ID.
///
/// A principal of c12f8e6, which may run beside this one during an upgrade, accepts only IDs that end with this digest.
pub(crate) fn with_exact_digest(id: &str, exact_digest: &str) -> String {
    format!("{id}.{exact_digest}")
}

/// Returns the ID that c12f8e6 derives for the operation for which this release derives `id`. That ID ends with the digest of the
/// operation including its empty fields, in the place of `content_digest`.
///
/// Returns `None` if `id` does not end with `content_digest`, and so was not derived.
pub(crate) fn derived_operation_id(
    id: &str,
    content_digest: &str,
    exact_digest: impl FnOnce() -> String,
) -> Option<String> {
    let start = id.strip_suffix(content_digest)?;
    Some(format!("{start}{}", exact_digest()))
}

/// This text is hashed into the checksum of an AppProject's copy, so that the checksums written by c12f8e6 do not match.
///
/// That build does not check which fields of a project the API server drops. Its copies thus look changed, and the control plane
/// sends the projects again.
pub(crate) const PROJECT_CHECKSUM_SALT: &[u8] = b"fits";

/// Returns true if a copy's `recorded` digest shows that 70f95f1 has written it, and that it has not changed since.
///
/// That build copies the finalizers of all operators, which nothing on the cluster would remove, and its digest covers them.
/// `with_all_finalizers` is that digest of the copy, and `of_this_release` computes the digest that covers only Argo CD's.
pub(crate) fn has_copied_all_finalizers<D: PartialEq>(
    recorded: Option<D>,
    with_all_finalizers: D,
    of_this_release: impl FnOnce() -> D,
) -> bool {
    recorded.is_some_and(|recorded| recorded == with_all_finalizers)
        && with_all_finalizers != of_this_release()
}

/// Returns true if the pin of a dependent on a scout is taken for the commit of its dependencies. An agent of b02cfb56 does not say
/// whose pin a status is about, and reports only its `wait`.
pub(crate) fn may_follow_dependencies(wait: Option<&str>) -> bool {
    wait.is_none()
}
