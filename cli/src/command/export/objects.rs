//! Selects and cleans the objects to export, and orders them, without I/O.

use kube::api::DynamicObject;
use kube::discovery::ApiResource;
use serde_json::Value;
use tiphys_admin::held_deletion;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};

use crate::daemon::embedded::API_CA;
use crate::operator::names::RECORDED_OPTIONS as OPTIONS;
use crate::operator::outside_pods::LABEL as ADDRESS;

/// A group of kinds. The groups are created at the target in this order: CRDs, namespaces, the kinds of Argo CD and Tiphys, and
/// all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Crd,
    Namespace,
    /// The kinds of Argo CD and Tiphys, such as Applications, AppProjects and rollouts. They must exist before the Secrets with
    /// the certificates and keys that let agents connect.
    Declared,
    /// All other kinds, such as Secrets and ConfigMaps.
    Rest,
}

/// Returns the stage in which objects of a kind are created, or `None` for kinds that are not exported, such as Events
/// and Leases.
pub(super) fn stage(resource: &ApiResource) -> Option<Stage> {
    match (resource.group.as_str(), resource.plural.as_str()) {
        ("apiextensions.k8s.io", "customresourcedefinitions") => Some(Stage::Crd),
        ("", "namespaces") => Some(Stage::Namespace),
        ("" | "events.k8s.io", "events") | ("coordination.k8s.io", "leases") | ("", "nodes") => None,
        ("argoproj.io" | "tiphys.io", _) => Some(Stage::Declared),
        _ => Some(Stage::Rest),
    }
}

/// Returns true if an object must not be exported, because every cluster has it, or because it only describes this
/// embedded control plane.
fn is_local(object: &DynamicObject, name: &str, resource: &ApiResource, stage: Stage) -> bool {
    if stage == Stage::Namespace {
        return ["default", "kube-node-lease", "kube-public", "kube-system"].contains(&name);
    }
    let (ca_namespace, ca_name) = API_CA;
    match resource.plural.as_str() {
        "secrets" => object.metadata.namespace.as_deref() == Some(ca_namespace) && name == ca_name,
        "configmaps" => {
            [held_deletion::CONFIG_MAP, held_deletion::KNOWN_ORIGINALS, OPTIONS].contains(&name)
                || object.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ADDRESS))
        }
        _ => false,
    }
}

/// Returns the object without the fields that an API server sets, or `None` if it is being deleted or is not exported. An object
/// of a synchronised kind gets a record of its first UID, so that its copies on the clusters still belong to it.
///
/// `has_status` is true if its kind has a status subresource, so that a status could not be created with the object.
pub(super) fn for_export(
    mut object: DynamicObject,
    resource: &ApiResource,
    has_status: bool,
) -> Option<DynamicObject> {
    let stage = stage(resource)?;
    let name = object.metadata.name.as_deref()?;
    if is_local(&object, name, resource, stage) || object.metadata.deletion_timestamp.is_some() {
        return None;
    }

    object.types =
        Some(kube::api::TypeMeta { api_version: resource.api_version.clone(), kind: resource.kind.clone() });
    let mut moved = Object { metadata: object.metadata, ..Object::default() };
    // The copies on the agents' clusters refer to the present UID, which the target will not keep.
    if Kind::of(&resource.group, &resource.plural, &moved).is_some() {
        moved.remember_first_uid();
    }
    moved.remove_server_fields();
    object.metadata = moved.metadata;

    if stage == Stage::Crd {
        object.metadata.finalizers = None;
    }
    if let Value::Object(fields) = &mut object.data {
        if has_status || stage < Stage::Declared {
            fields.remove("status");
        }
        if stage == Stage::Namespace {
            fields.remove("spec");
        }
    }
    Some(object)
}

/// Returns true if the API server has begun to serve the CRD.
pub(super) fn is_established(crd: &DynamicObject) -> bool {
    let conditions = crd.data["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Established" && condition["status"] == "True")
}

#[cfg(test)]
mod tests {
    use kube::api::GroupVersionKind;
    use serde_json::json;

    use super::*;

    fn object(value: Value) -> DynamicObject {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn applications_are_created_before_secrets() {
        let stage_of = |group, version, kind| {
            stage(&ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))).unwrap()
        };
        for kind in ["Application", "AppProject"] {
            assert!(stage_of("argoproj.io", "v1alpha1", kind) < stage_of("", "v1", "Secret"));
            assert!(stage_of("argoproj.io", "v1alpha1", kind) > stage_of("", "v1", "Namespace"));
        }
    }

    #[test]
    fn server_fields_are_removed_except_first_uid() {
        let application =
            ApiResource::from_gvk(&GroupVersionKind::gvk("argoproj.io", "v1alpha1", "Application"));
        let there = object(json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
            "metadata": {
                "name": "a", "namespace": "edge-1", "uid": "u", "resourceVersion": "7", "generation": 2,
                "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"team": "x"}, "finalizers": ["f.example.com/x"],
                "managedFields": [{"manager": "m"}],
                "ownerReferences": [{"apiVersion": "v1", "kind": "ApplicationSet", "name": "s", "uid": "o"}],
            },
            "spec": {"project": "default"}, "status": {"sync": {"status": "Synced"}},
        }));
        let taken = serde_json::to_value(for_export(there.clone(), &application, false).unwrap()).unwrap();
        assert_eq!(
            taken,
            json!({
                "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
                "metadata": {"name": "a", "namespace": "edge-1", "labels": {"team": "x"}, "finalizers": ["f.example.com/x"],
                    "annotations": {"tiphys.io/first-uid": "edge-1/a/u"}},
                "spec": {"project": "default"}, "status": {"sync": {"status": "Synced"}},
            })
        );
        assert_eq!(for_export(there, &application, true).unwrap().data.get("status"), None);
    }

    #[test]
    fn crds_precede_namespaces_and_contents() {
        let of = |group: &str, kind: &str| {
            stage(&ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind)))
        };
        let crd = of("apiextensions.k8s.io", "CustomResourceDefinition");
        assert!(crd < of("", "Namespace") && of("", "Namespace") < of("", "Secret"));
        assert_eq!((of("", "Event"), of("coordination.k8s.io", "Lease")), (None, None));
    }

    #[test]
    fn system_objects_and_deleted_ones_are_skipped() {
        let namespaces = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Namespace"));
        let secrets = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Secret"));
        let named =
            |name: &str| object(json!({"metadata": {"name": name}, "spec": {"finalizers": ["kubernetes"]}}));
        assert_eq!(for_export(named("kube-system"), &namespaces, true), None);
        let taken = for_export(named("edge-1"), &namespaces, true).unwrap();
        assert_eq!(taken.data.get("spec"), None);
        let own = object(json!({"metadata": {"name": API_CA.1, "namespace": API_CA.0}}));
        assert_eq!(for_export(own, &secrets, false), None);
        let mut going = named("s");
        going.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(tiphys_core::process::clock::now()));
        assert_eq!(for_export(going, &secrets, false), None);
    }
}
