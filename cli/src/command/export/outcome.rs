//! Predicts the effect of applying an object from the result of a dry run.

use kube::api::DynamicObject;
use tiphys_kube::private_key::is_private_key;

/// The effect that applying an object would have on the target cluster, as a dry run predicts it: the object is new, stays the
/// same, or is changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The object does not exist yet.
    New,
    /// The object exists with the same content.
    Same,
    /// The object exists with other content.
    Changed {
        /// The names of the entries with private keys that would be replaced, if the object is a Secret.
        keys: Vec<String>,
    },
}

/// Predicts the effect of applying an object, by comparing the `existing` one, which is `None` if the target lacks it, with the
/// one that a dry run has returned as `applied`.
pub(super) fn compare(existing: Option<&DynamicObject>, applied: &DynamicObject) -> Outcome {
    let Some(existing) = existing else { return Outcome::New };
    if content(existing) == content(applied) {
        return Outcome::Same;
    }
    let is_secret = existing.types.as_ref().is_some_and(|types| types.kind == "Secret");
    let mut keys = Vec::new();
    if is_secret && let Some(entries) = existing.data["data"].as_object() {
        for (name, value) in entries {
            if is_private_key(name) && applied.data["data"][name.as_str()] != *value {
                keys.push(name.clone());
            }
        }
    }
    Outcome::Changed { keys }
}

/// Returns the object without the fields that every write changes.
fn content(object: &DynamicObject) -> DynamicObject {
    let mut content = object.clone();
    content.metadata.managed_fields = None;
    content.metadata.resource_version = None;
    content.metadata.generation = None;
    content
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn secret(version: &str, data: Value) -> DynamicObject {
        serde_json::from_value(json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "ca", "resourceVersion": version, "managedFields": [{"manager": version}]},
            "data": data,
        }))
        .unwrap()
    }

    #[test]
    fn same_data_with_new_resource_version_is_same() {
        let (there, then) = (secret("1", json!({"tls.key": "a"})), secret("2", json!({"tls.key": "a"})));
        assert_eq!(compare(Some(&there), &then), Outcome::Same);
        assert_eq!(compare(None, &then), Outcome::New);
    }

    #[test]
    fn only_replaced_private_keys_are_named() {
        let there = secret("1", json!({"tls.crt": "a", "tls.key": "a"}));
        let changed = |data: Value| compare(Some(&there), &secret("1", data));
        let keys = |keys: &[&str]| Outcome::Changed { keys: keys.iter().map(ToString::to_string).collect() };
        assert_eq!(changed(json!({"tls.crt": "b", "tls.key": "b"})), keys(&["tls.key"]));
        assert_eq!(changed(json!({"tls.crt": "b", "tls.key": "a"})), keys(&[]));
        assert_eq!(changed(json!({"tls.crt": "a"})), keys(&["tls.key"]));
        assert_eq!(changed(json!({"tls.crt": "a", "tls.key": "a", "jwt.key": "n"})), keys(&[]));
    }
}
