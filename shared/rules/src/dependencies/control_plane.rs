//! Reads from an original at the control plane what its agent does about its dependencies.

use std::collections::BTreeSet;

use tiphys_model::Object;
use tiphys_model::argocd::{Application, DEPENDENCY_ERROR, DEPENDENCY_WARNING, WAITING_FOR_DEPENDENCY};

use super::is_dependent;
use crate::pinning::{Revisions, Spec};
use crate::readiness::Status;

/// Returns the message of the condition about an Application's dependencies, if it has one.
pub fn message(original: &Object) -> Option<&str> {
    let kinds = [DEPENDENCY_ERROR, WAITING_FOR_DEPENDENCY, DEPENDENCY_WARNING];
    let condition = kinds.into_iter().find_map(|kind| Application::of(original).condition(kind))?;
    Some(condition.message())
}

/// Returns `spec`, which the agent has been sent, with the commits to which it has pinned that. Returns `None` unless the
/// Application is a dependent, and its last comparison was of such a pin.
pub fn as_pinned(original: &Object, spec: &Spec) -> Option<Spec> {
    if !is_dependent(original) {
        return None;
    }
    let status = Application::of(original).status();
    let compared = spec.with_sources(status.sync().compared_to()?.sources())?;
    let branches: BTreeSet<String> = spec.branches().flatten().collect();
    let has_other_branch = compared.branches().flatten().any(|branch| !branches.contains(&branch));
    (compared != *spec && spec.is_pinned_as(&compared) && !has_other_branch).then_some(compared)
}

/// Returns the commits that a pinned dependent on a rollout's scout stands for, since it does not follow its branches itself.
///
/// These are the commits of its pin. But one that waits may be behind the commits that the rollout knows, so it stands for those.
pub(crate) fn found_by_scout(
    original: &Object,
    spec: &Spec,
    status: &Status,
    known: &Revisions,
) -> Option<Revisions> {
    let pinned = as_pinned(original, spec)?;
    let has_condition = |kind: &str| Application::of(original).condition(kind).is_some();
    if !has_condition(WAITING_FOR_DEPENDENCY) && !has_condition(DEPENDENCY_ERROR) {
        return spec.resolve(status.revisions_of(&pinned)?);
    }
    let with_known = |branch: String| known.get(&branch).cloned().map(|revision| (branch, revision));
    spec.branches().flatten().map(with_known).collect()
}
