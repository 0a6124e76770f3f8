//! The form of an Application's spec that Argo CD prefers.
//!
//! Before each comparison, Argo CD's application controller writes specs in this form (`NormalizeApplicationSpec`). A copy
//! in another form would be changed by Argo CD, reverted by the agent, and compared once more.

use serde_json::{Map, Value, json};

/// Argo CD ignores these fields when it decides whether `kustomize` is empty, so one that sets only these is removed.
const KUSTOMIZE_DETAILS: [&str; 5] = [
    "forceCommonLabels",
    "forceCommonAnnotations",
    "commonAnnotationsEnvsubst",
    "labelWithoutSelector",
    "labelIncludeTemplates",
];

/// Changes an Application's spec as Argo CD would: sets the default project, and removes settings that are empty.
pub fn normalize(spec: &mut Map<String, Value>) {
    if spec.get("project").is_none_or(is_empty) {
        spec.insert("project".to_owned(), json!("default"));
    }
    // Unlike in sources, an empty object is a value here: `automated: {}` turns automated syncs on.
    remove_if(spec, "syncPolicy", |policy| {
        policy.iter().all(|(field, value)| value.is_null() || (field == "syncOptions" && is_empty(value)))
    });
    match spec.get_mut("sources") {
        Some(Value::Array(sources)) if !sources.is_empty() => {
            for source in sources.iter_mut().filter_map(Value::as_object_mut) {
                normalize_source(source);
            }
        }
        _ => {
            if let Some(Value::Object(source)) = spec.get_mut("source") {
                normalize_source(source);
            }
        }
    }
}

/// Removes `helm`, `directory` and `kustomize` from a source if Argo CD takes them for empty.
pub fn normalize_source(source: &mut Map<String, Value>) {
    // An empty `valuesObject` counts as a value.
    remove_if(source, "helm", |helm| {
        helm.iter().all(|(field, value)| is_empty(value) && (field != "valuesObject" || value.is_null()))
    });
    remove_if(source, "directory", |directory| {
        directory.iter().all(|(field, value)| match value.as_object() {
            Some(jsonnet) if field == "jsonnet" => jsonnet.values().all(is_empty),
            _ => is_empty(value),
        })
    });
    remove_if(source, "kustomize", |kustomize| {
        kustomize.iter().all(|(field, value)| KUSTOMIZE_DETAILS.contains(&field.as_str()) || is_empty(value))
    });
}

/// Removes the field `name` if it is no object, or an object for which `is_default` returns true.
fn remove_if(fields: &mut Map<String, Value>, name: &str, is_default: impl Fn(&Map<String, Value>) -> bool) {
    if fields.get(name).is_some_and(|value| value.as_object().is_none_or(is_default)) {
        fields.remove(name);
    }
}

/// Returns true for a value that Argo CD's Go types cannot tell from a missing one.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The spec of an Application with these fields besides its project, in Argo CD's form.
    fn normalized(mut fields: Value) -> Value {
        fields["project"] = json!("shop");
        let spec = fields.as_object_mut().unwrap();
        normalize(spec);
        assert_eq!(spec.remove("project"), Some(json!("shop")));
        fields
    }

    #[test]
    fn fields_that_argo_cd_removes_are_not_written() {
        for empty in [
            json!({"syncPolicy": {}}),
            json!({"syncPolicy": {"syncOptions": [], "automated": null}}),
            json!({"source": {"directory": {"recurse": false, "jsonnet": {"tlas": []}}}}),
            json!({"source": {"helm": {"values": "", "parameters": [], "skipCrds": false}}}),
            json!({"source": {"kustomize": {"images": [], "forceCommonLabels": true}}}),
            json!({"source": {"helm": {}, "kustomize": {}, "directory": {}}}),
        ] {
            let rest = if empty.get("source").is_some() { json!({"source": {}}) } else { json!({}) };
            assert_eq!(normalized(empty.clone()), rest, "{empty}");
        }
        let sources = json!({"sources": [{"ref": "values", "helm": {}}, {"path": "a", "directory": {}}]});
        assert_eq!(normalized(sources), json!({"sources": [{"ref": "values"}, {"path": "a"}]}));
    }

    #[test]
    fn fields_that_argo_cd_keeps_are_unchanged() {
        for kept in [
            json!({"syncPolicy": {"automated": {}}}),
            json!({"syncPolicy": {"retry": {}}}),
            json!({"syncPolicy": {"managedNamespaceMetadata": {}}}),
            json!({"source": {"directory": {"recurse": false, "include": "*.yaml"}}}),
            json!({"source": {"directory": {"jsonnet": {"tlas": [{"name": "a", "value": ""}]}}}}),
            json!({"source": {"helm": {"valuesObject": {}}}}),
            json!({"source": {"helm": {"valuesObject": {"enabled": false}}}}),
            json!({"source": {"kustomize": {"commonLabels": {"a": ""}}}}),
        ] {
            assert_eq!(normalized(kept.clone()), kept);
        }
    }

    #[test]
    fn application_without_project_uses_default() {
        for mut spec in [json!({}), json!({"project": ""})] {
            normalize(spec.as_object_mut().unwrap());
            assert_eq!(spec, json!({"project": "default"}));
        }
    }
}
