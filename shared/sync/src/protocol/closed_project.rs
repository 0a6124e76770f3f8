//! AppProjects with which Argo CD deploys nothing, but deletes everything. No I/O.

use serde_json::{Value, json};
use tiphys_core::model::Object;
use tiphys_core::model::object::ObjectExt as _;

/// Denies all sources, also those that a global project allows.
const NO_SOURCES: &str = "!**";

/// The content of an AppProject that was deleted while Applications use it. The agent replaces it by what its copy allows.
pub fn deleted() -> Value {
    json!({
        "sourceRepos": [NO_SOURCES],
        "sourceNamespaces": ["*"],
        "destinations": [{ "name": "*", "server": "*", "namespace": "*" }],
        "clusterResourceWhitelist": [{ "group": "*", "kind": "*" }],
    })
}

/// Denies the sources and nothing else: Argo CD deletes only objects that the project allows. A sync window would not do: up
/// to Argo CD 3.5, a sync that waits for one can neither be terminated nor deleted with its Application.
pub fn close(spec: &mut Value) {
    spec["sourceRepos"] = json!([NO_SOURCES]);
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("syncWindows");
    }
}

pub fn is_closed(project: &Object) -> bool {
    let sources = project.at(&["spec", "sourceRepos"]).and_then(Value::as_array);
    sources.is_some_and(|sources| sources.iter().any(|source| source == NO_SOURCES))
}
