//! Closed AppProjects: Argo CD deploys nothing with such a project, but can still delete its Applications' workloads.

use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::argocd::ProjectSpec;

/// The pattern in `sourceRepos` that denies all repositories, including those that a global project allows.
const NO_SOURCES: &str = "!**";

/// Returns the spec that stands in for an AppProject that was deleted while Applications use it. It denies all sources but allows
/// all destinations, so that workloads can still be deleted. The agent narrows it to the permissions of its existing copy.
pub fn deleted() -> Value {
    json!({
        "sourceRepos": [NO_SOURCES],
        "sourceNamespaces": ["*"],
        "destinations": [{ "name": "*", "server": "*", "namespace": "*" }],
        "clusterResourceWhitelist": [{ "group": "*", "kind": "*" }],
    })
}

/// Closes an AppProject's spec by denying all sources. Other permissions stay, because Argo CD deletes only objects that
/// the project allows.
///
/// Sync windows are removed: up to Argo CD 3.5, a sync that waits for one can neither be terminated nor deleted with its
/// Application.
pub fn close(spec: &mut Value) {
    spec["sourceRepos"] = json!([NO_SOURCES]);
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("syncWindows");
    }
}

pub fn is_closed(project: &Object) -> bool {
    ProjectSpec::of(project).source_repos().any(|pattern| pattern == NO_SOURCES)
}
