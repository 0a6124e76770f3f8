//! Copies the listed fields of a JSON value, and nothing else.

use serde_json::{Map, Value, json};
use tiphys_model::causes::known_causes;
use tiphys_model::text::without_credentials;

/// The fields that an excerpt has: the path of an object, with dots between its parts, and the names of its fields. A path passes
/// through arrays, and applies to each of their items.
pub(super) type Fields = [(&'static str, &'static [&'static str])];

/// Stands for a value that is left out.
pub(super) const OMITTED: &str = "***";
/// The fields with these names are free text. If they are listed, they become their [`known_causes`].
const TEXTS: [&str; 2] = ["error", "message"];
/// The labels with these prefixes keep their values.
const KNOWN_LABELS: [&str; 5] = [
    "app.kubernetes.io/",
    "argocd-agent.argoproj-labs.io/",
    "argocd.argoproj.io/",
    "kubernetes.io/",
    "tiphys.io/",
];
/// The longest name of a Kubernetes object.
const MAX_NAME_BYTES: usize = 253;

pub(super) fn excerpt(value: &Value, fields: &Fields) -> Value {
    excerpt_at("", value, fields)
}

fn excerpt_at(path: &str, value: &Value, fields: &Fields) -> Value {
    let object = match value {
        Value::Object(object) => object,
        Value::Array(items) => return items.iter().map(|item| excerpt_at(path, item, fields)).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return Value::Null,
    };
    let mut kept = Map::new();
    for (key, value) in object {
        let below = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        let is_listed = fields.iter().any(|(parent, names)| *parent == path && names.contains(&key.as_str()));
        if is_listed && TEXTS.contains(&key.as_str()) {
            kept.insert(key.clone(), json!(known_causes(value.as_str().unwrap_or_default())));
        } else if is_listed {
            kept.insert(key.clone(), field(value));
        } else if fields.iter().any(|(parent, _)| is_within(parent, &below)) {
            kept.insert(key.clone(), excerpt_at(&below, value, fields));
        }
    }
    Value::Object(kept)
}

fn is_within(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the value of a listed field. An object is taken for a set of labels.
fn field(value: &Value) -> Value {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
        Value::String(text) => name(text).into(),
        Value::Array(items) => items.iter().map(field).collect(),
        Value::Object(labels) => labels.iter().map(|(key, value)| (name(key), label(key, value))).collect(),
    }
}

fn label(key: &str, value: &Value) -> Value {
    if KNOWN_LABELS.iter().any(|prefix| key.starts_with(prefix)) { field(value) } else { OMITTED.into() }
}

/// Returns a name, state or address as it may be shown. A field that should have one, and has a sentence, is omitted. So is the
/// query of a URL, unless it only names an agent.
pub(super) fn name(text: &str) -> String {
    if text.len() > MAX_NAME_BYTES || text.contains(char::is_whitespace) {
        return OMITTED.to_owned();
    }
    let text = without_credentials(text);
    match text.split_once('?') {
        Some((url, query)) if !query.starts_with("agentName=") || query.contains('&') => {
            format!("{url}?{OMITTED}")
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_has_only_listed_fields() {
        let fields: &Fields = &[("", &["labels"]), ("status.conditions", &["type", "message"])];
        let condition =
            json!({"type": "SyncError", "message": "hunter2: connection refused", "new": "hunter2"});
        let whole = json!({
            "labels": {"tiphys.io/renew": "true", "own": "hunter2"},
            "stat": "hunter2",
            "status": {"conditions": [condition, "hunter2"], "summary": "hunter2"},
        });
        let expected = json!({
            "labels": {"tiphys.io/renew": "true", "own": "***"},
            "status": {"conditions": [{"type": "SyncError", "message": ["connection refused"]}, null]},
        });
        assert_eq!(excerpt(&whole, fields), expected);
    }

    #[test]
    fn name_has_no_sentence_password_or_query() {
        for (text, expected) in [
            ("https://proxy:9090?agentName=edge-1", "https://proxy:9090?agentName=edge-1"),
            ("https://ada:hunter2@edge?agentName=a&token=hunter2", "https://***@edge?***"),
            ("Healthy but hunter2", "***"),
        ] {
            assert_eq!(name(text), expected);
        }
    }
}
