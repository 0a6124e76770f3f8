//! Kubernetes objects with typed metadata. All other fields are kept as JSON.

mod json;

use std::borrow::Cow;
use std::fmt;

use kube_core::{ApiResource, DynamicResourceScope, ObjectMeta, TypeMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::packed_json::PackedJson;
use super::resource::ResourceKey;

/// The annotation in which every copy has the UID of its original.
pub const SOURCE_UID: &str = "argocd.argoproj.io/source-uid";
/// The annotation with the namespace, name and UID, separated by slashes, that an original had before it was moved from
/// another control plane to its present one. The copies on clusters still refer to that UID.
pub const FIRST_UID: &str = "tiphys.io/first-uid";

const STATUS: &str = "status";

/// A Kubernetes object of any kind. Fields that Tiphys does not know are kept, but `managedFields` are dropped.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Object {
    pub types: Option<TypeMeta>,
    pub metadata: ObjectMeta,
    /// All top-level fields except `apiVersion`, `kind`, `metadata` and `status`, such as `spec`.
    pub data: Value,
    /// The status, as compressed text. [`ObjectExt::at`] and [`Self::parse_status`] read parts of it.
    pub status: Option<PackedJson>,
}

impl Object {
    pub fn new(name: &str, resource: &ApiResource) -> Self {
        let types = TypeMeta { api_version: resource.api_version.clone(), kind: resource.kind.clone() };
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        Self { types: Some(types), metadata, ..Self::default() }
    }

    /// Parses the part of the status at `path`. Unlike [`ObjectExt::at`], this does not keep the result in memory, so
    /// it suits large parts.
    pub fn parse_status(&self, path: &[&str]) -> Option<Value> {
        self.status.as_ref()?.parse(path)
    }

    /// Parses the status, lets `edit` change it, and stores it again. If it is absent or no JSON object, `edit` gets an
    /// empty object.
    pub fn edit_status(&mut self, edit: impl FnOnce(&mut Value)) {
        let mut status = self.parse_status(&[]).filter(Value::is_object).unwrap_or_else(|| Map::new().into());
        edit(&mut status);
        self.set_field(STATUS, Some(status));
    }
}

impl kube_core::Resource for Object {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The UID that a resource has on the side that owns it. All copies of the resource refer to this UID.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(transparent)]
pub struct SourceUid(pub String);

impl fmt::Display for SourceUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Shortcuts for reading and changing the fields of an [`Object`].
pub trait ObjectExt {
    /// Returns the name, or an empty string if it is absent.
    fn name(&self) -> &str;
    /// Returns the namespace, or an empty string if it is absent.
    fn namespace(&self) -> &str;
    /// Returns the UID that this object has on its own API server, or an empty string if it is absent.
    fn uid(&self) -> &str;
    /// Returns the resource version, or an empty string if it is absent.
    fn resource_version(&self) -> &str;
    fn annotation(&self, key: &str) -> Option<&str>;
    fn label(&self, key: &str) -> Option<&str>;
    fn annotate(&mut self, key: &str, value: impl Into<String>);
    fn is_deleting(&self) -> bool;
    /// Returns a top-level field other than `apiVersion`, `kind` and `metadata`. `null` counts as absent. Do not use it for
    /// the status, all of which would then stay parsed in memory.
    fn field(&self, name: &str) -> Option<&Value>;
    /// Sets a top-level field other than the metadata, or removes it if `value` is `None`.
    fn set_field(&mut self, name: &str, value: Option<Value>);
    /// Returns the nested field at `path`, such as `["spec", "project"]`. `null` counts as absent. A part of the status
    /// stays parsed in memory from then on, which [`Object::parse_status`] avoids.
    fn at(&self, path: &[&str]) -> Option<&Value>;
    /// Returns the UID of the original from the annotation `source-uid`, or `None` if that is missing or empty, which means
    /// that this object is not a copy.
    fn source_uid(&self) -> Option<SourceUid>;
    /// Returns the UID of the original if this object is a copy, and otherwise its own UID.
    fn origin_uid(&self) -> SourceUid;
    /// Returns the UID that this original had at its first control plane, or `None` if it was not moved from another one.
    /// It is also `None` if the annotation came with a manifest that was applied under another name or namespace.
    fn first_uid(&self) -> Option<SourceUid>;
    /// Records this object's UID in an annotation for [`Self::first_uid`], unless an earlier one is recorded. Call it
    /// before the object is brought to another control plane.
    fn remember_first_uid(&mut self);
    fn key<K>(&self, kind: K) -> ResourceKey<K>;
    /// Removes all metadata except name, namespace, labels, annotations and finalizers, so that the object can be created
    /// on another API server. Owner references are removed, too.
    fn remove_server_fields(&mut self);
}

impl ObjectExt for Object {
    fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    fn resource_version(&self) -> &str {
        self.metadata.resource_version.as_deref().unwrap_or_default()
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(key).map(String::as_str)
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.metadata.labels.as_ref()?.get(key).map(String::as_str)
    }

    fn annotate(&mut self, key: &str, value: impl Into<String>) {
        self.metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.into());
    }

    fn is_deleting(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    fn field(&self, name: &str) -> Option<&Value> {
        self.at(&[name])
    }

    fn set_field(&mut self, name: &str, value: Option<Value>) {
        if name == STATUS {
            self.status = value.filter(|value| !value.is_null()).as_ref().map(PackedJson::new);
            return;
        }
        if !self.data.is_object() {
            self.data = Value::Object(Map::new());
        }
        if let Value::Object(fields) = &mut self.data {
            match value {
                Some(value) => fields.insert(name.to_owned(), value),
                None => fields.remove(name),
            };
        }
    }

    fn at(&self, path: &[&str]) -> Option<&Value> {
        match path {
            [STATUS, inside @ ..] => self.status.as_ref()?.at(inside),
            _ => {
                let found = path.iter().try_fold(&self.data, |value, step| value.get(step));
                found.filter(|value| !value.is_null())
            }
        }
    }

    fn source_uid(&self) -> Option<SourceUid> {
        self.annotation(SOURCE_UID).filter(|uid| !uid.is_empty()).map(|uid| SourceUid(uid.to_owned()))
    }

    fn origin_uid(&self) -> SourceUid {
        self.source_uid().unwrap_or_else(|| SourceUid(self.uid().to_owned()))
    }

    fn first_uid(&self) -> Option<SourceUid> {
        // The annotation is `NAMESPACE/NAME/UID`, and counts only if namespace and name are those of this object.
        let annotation = self.annotation(FIRST_UID)?;
        let after_namespace = annotation.strip_prefix(self.namespace())?.strip_prefix('/')?;
        let uid = after_namespace.strip_prefix(self.name())?.strip_prefix('/')?;
        Some(SourceUid(uid.to_owned()))
    }

    fn remember_first_uid(&mut self) {
        if self.first_uid().is_none() && !self.uid().is_empty() {
            let first = format!("{}/{}/{}", self.namespace(), self.name(), self.uid());
            self.annotate(FIRST_UID, first);
        }
    }

    fn key<K>(&self, kind: K) -> ResourceKey<K> {
        ResourceKey::new(kind, self.namespace(), self.name())
    }

    fn remove_server_fields(&mut self) {
        let metadata = std::mem::take(&mut self.metadata);
        self.metadata = ObjectMeta {
            name: metadata.name,
            namespace: metadata.namespace,
            labels: metadata.labels,
            annotations: metadata.annotations,
            finalizers: metadata.finalizers,
            ..ObjectMeta::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn first_uid_is_kept_by_copies_but_not_by_clones() {
        let mut original: Object =
            serde_json::from_value(json!({"metadata": {"name": "a", "namespace": "edge-1", "uid": "1"}}))
                .unwrap();
        assert_eq!(original.first_uid(), None);
        original.remember_first_uid();
        original.metadata.uid = Some("2".to_owned());
        original.remember_first_uid();
        assert_eq!(original.first_uid(), Some(SourceUid("1".to_owned())));
        original.metadata.name = Some("b".to_owned());
        assert_eq!(original.first_uid(), None);
    }
}
