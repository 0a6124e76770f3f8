//! Reads from an original at the control plane what its agent does about its dependencies.

use tiphys_model::Object;
use tiphys_model::argocd::{Application, DEPENDENCY_ERROR, DEPENDENCY_WARNING, WAITING_FOR_DEPENDENCY};
use tiphys_model::object::ObjectExt as _;

use super::names;

/// Returns the message of the condition about an Application's dependencies, if it has one.
pub fn message(original: &Object) -> Option<&str> {
    let kinds = [DEPENDENCY_ERROR, WAITING_FOR_DEPENDENCY, DEPENDENCY_WARNING];
    let condition = kinds.into_iter().find_map(|kind| Application::of(original).condition(kind))?;
    Some(condition.message())
}

/// Returns true if one original names another as its dependency.
pub(crate) fn depends_on(dependent: &Object, dependency: &Object) -> bool {
    names(dependent).any(|name| {
        name.split_once('/').unwrap_or_else(|| (dependent.namespace(), name))
            == (dependency.namespace(), dependency.name())
    })
}
