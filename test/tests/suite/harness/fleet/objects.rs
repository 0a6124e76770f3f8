//! Test objects, and helpers to change and read them.

use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};

pub(crate) fn application(name: &str, revision: &str) -> DynamicObject {
    serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
        "metadata": {"name": name, "labels": {"team": "blue"}},
        "spec": {
            "project": "default",
            "source": {"repoURL": "https://git.example.com/app.git", "path": "deploy", "targetRevision": revision},
            "destination": {"name": "somewhere", "namespace": "guests"},
        },
    }))
    .unwrap()
}

/// An AppProject that permits all sources, namespaces and clusters.
pub(crate) fn open_project(name: &str) -> DynamicObject {
    serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": name},
        "spec": {"sourceRepos": ["*"], "sourceNamespaces": ["*"], "destinations": [{"name": "*", "namespace": "*"}]},
    }))
    .unwrap()
}

pub(crate) async fn merge(api: &Api<DynamicObject>, name: &str, patch: Value) -> DynamicObject {
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await.unwrap()
}

/// Deletes an object with background propagation.
pub(crate) async fn delete(api: &Api<DynamicObject>, name: &str) {
    api.delete(name, &DeleteParams::background()).await.unwrap();
}

pub(crate) fn revision(object: &DynamicObject) -> &str {
    object.data["spec"]["source"]["targetRevision"].as_str().unwrap_or_default()
}

/// The UID of the original that a copy belongs to.
pub(crate) fn source_uid(object: &DynamicObject) -> &str {
    object.annotations().get("argocd.argoproj.io/source-uid").map(String::as_str).unwrap_or_default()
}
