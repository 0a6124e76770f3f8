//! `/openapi/v2` in protobuf, as in `openapiv2/OpenAPIv2.proto` of github.com/google/gnostic-models.
//!
//! Argo CD builds types for server-side apply from it. It has only the definitions of custom resources, because clients
//! know the built-in kinds, and only what decides how fields are merged. It has no paths: without them, kubectl patches
//! with its compiled-in rules.

use serde_json::{Map, Value};

use super::operation::Dialect;
use super::{ResourceDoc, add_schemas, meta};

pub(crate) fn v2_document(version: &str, resources: &[ResourceDoc]) -> Vec<u8> {
    let mut definitions = meta::schemas(Dialect::V2);
    for doc in resources.iter().filter(|doc| doc.schema.is_some()) {
        add_schemas(doc, Dialect::V2, &mut definitions);
    }
    let info = [field(1, b"Kubernetes"), field(2, version.as_bytes())].concat();
    [field(1, b"2.0"), field(2, &info), field(9, &named(&definitions))].concat()
}

/// A field with a length: a text or a message.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(content.len() + 8);
    let mut put = |mut number: usize| {
        while number > 0x7f {
            bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        bytes.push(number as u8);
    };
    put(usize::from(number) << 3 | 2);
    put(content.len());
    bytes.extend_from_slice(content);
    bytes
}

/// `Definitions` or `Properties`: both have a list of named schemas.
fn named(schemas: &Map<String, Value>) -> Vec<u8> {
    let entry = |(name, value): (&String, &Value)| {
        field(1, &[field(1, name.as_bytes()), field(2, &schema(value))].concat())
    };
    schemas.iter().flat_map(entry).collect()
}

fn schema(value: &Value) -> Vec<u8> {
    let part = |(key, value): (&String, &Value)| match (key.as_str(), value) {
        ("$ref", Value::String(target)) => field(1, target.as_bytes()),
        ("additionalProperties", Value::Object(_)) => field(21, &field(1, &schema(value))),
        ("type", Value::String(name)) => field(22, &field(1, name.as_bytes())),
        ("items", Value::Object(_)) => field(23, &field(1, &schema(value))),
        ("properties", Value::Object(fields)) => field(25, &named(fields)),
        // YAML, of which JSON is a part.
        (key, value) if key.starts_with("x-kubernetes-") => {
            let value = field(2, value.to_string().as_bytes());
            field(31, &[field(1, key.as_bytes()), field(2, &value)].concat())
        }
        _ => Vec::new(),
    };
    value.as_object().into_iter().flatten().flat_map(part).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn schema_is_encoded_with_merge_rules() {
        let value = json!({
            "type": "array", "description": "not needed", "x-kubernetes-list-type": "set",
            "items": {"$ref": "#/definitions/a"},
        });
        let expected = [
            &b"\xba\x01\x13\x0a\x11\x0a\x0f#/definitions/a"[..],
            b"\xb2\x01\x07\x0a\x05array",
            b"\xfa\x01\x21\x0a\x16x-kubernetes-list-type\x12\x07\x12\x05\"set\"",
        ];
        assert_eq!(schema(&value), expected.concat());
    }

    #[test]
    fn length_over_127_takes_two_bytes() {
        assert_eq!(field(1, &[0; 300])[..3], [0x0a, 0xac, 0x02]);
    }
}
