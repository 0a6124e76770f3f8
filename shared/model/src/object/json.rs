//! Reads and writes an [`Object`] in one pass. With `#[serde(flatten)]`, serde would build a tree of each document first, and
//! then copy it.

use std::fmt;

use kube_core::{ObjectMeta, TypeMeta};
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IgnoredAny, IntoDeserializer as _, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::{Object, STATUS};
use crate::packed_json::PackedJson;

/// The text that precedes the status in the compact JSON of an object.
const BEFORE_STATUS: &str = r#","status":"#;
/// The size of an ordinary Application without its status, in bytes. It is used to size a buffer.
const USUAL_REST: usize = 2048;

impl Object {
    /// Gives the same result as [`serde_json::from_str`], but faster: a status in the usual form is stored without parsing.
    pub fn from_json(text: &str) -> serde_json::Result<Self> {
        match Self::with_unparsed_status(text) {
            Some(object) => Ok(object),
            None => serde_json::from_str(text),
        }
    }

    /// Cuts the status off the end of `text`, where API servers and Tiphys write it, and parses only the rest. Returns
    /// `None` if that shortcut does not apply.
    fn with_unparsed_status(text: &str) -> Option<Self> {
        let (rest, status) = text.trim_ascii_end().strip_suffix('}')?.split_once(BEFORE_STATUS)?;
        if status == "null" {
            return None;
        }
        let status = PackedJson::without_parsing(status)?;
        // If the `status` that was found is a nested field, this text is not valid JSON.
        let rest = serde_json::from_str(&[rest, BEFORE_STATUS, "null}"].concat()).ok()?;
        Some(Self { status: Some(status), ..rest })
    }

    /// Gives the same result as [`serde_json::to_vec`], but faster: the status is appended without being parsed.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        let status = self.status.as_ref().map(PackedJson::text);
        let mut json = Vec::with_capacity(status.as_ref().map_or(0, String::len) + USUAL_REST);
        self.serialize_with(None, &mut serde_json::Serializer::new(&mut json))?;
        if let Some(status) = status {
            // The closing brace is removed, and written again after the status.
            json.pop();
            for part in [BEFORE_STATUS, &status, "}"] {
                json.extend_from_slice(part.as_bytes());
            }
        }
        Ok(json)
    }

    /// Serialises this object with `status` in the place of its own, so that [`Self::to_json`] can leave the status out.
    fn serialize_with<S: Serializer>(
        &self,
        status: Option<&PackedJson>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        debug_assert!(self.data.get(STATUS).is_none(), "the status has a field of its own");
        let mut fields = serializer.serialize_map(None)?;
        if let Some(types) = &self.types {
            fields.serialize_entry("apiVersion", &types.api_version)?;
            fields.serialize_entry("kind", &types.kind)?;
        }
        fields.serialize_entry("metadata", &self.metadata)?;
        for (name, value) in self.data.as_object().into_iter().flatten() {
            fields.serialize_entry(name, value)?;
        }
        if let Some(status) = status {
            fields.serialize_entry(STATUS, status)?;
        }
        fields.end()
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_with(self.status.as_ref(), serializer)
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectReader)
    }
}

struct ObjectReader;

impl<'de> Visitor<'de> for ObjectReader {
    type Value = Object;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a Kubernetes object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Object, A::Error> {
        let mut api_version = None;
        let mut kind = None;
        let mut metadata = ObjectMeta::default();
        let mut status = None;
        let mut data = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            match name.as_str() {
                "apiVersion" => api_version = fields.next_value()?,
                "kind" => kind = fields.next_value()?,
                "metadata" => metadata = fields.next_value_seed(MetadataReader)?,
                STATUS => status = fields.next_value()?,
                _ => {
                    data.insert(name, fields.next_value()?);
                }
            }
        }
        let types = api_version.zip(kind).map(|(api_version, kind)| TypeMeta { api_version, kind });
        Ok(Object { types, metadata, data: Value::Object(data), status })
    }
}

struct MetadataReader;

impl<'de> DeserializeSeed<'de> for MetadataReader {
    type Value = ObjectMeta;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<ObjectMeta, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MetadataReader {
    type Value = ObjectMeta;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("metadata")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<ObjectMeta, A::Error> {
        ObjectMeta::deserialize(MapAccessDeserializer::new(WithoutManagedFields(fields)))
    }
}

/// Passes on the fields of the metadata, except `managedFields`. These are useless to a peer, and can be larger than the
/// rest of the object. An API server keeps its own when a write has none.
struct WithoutManagedFields<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for WithoutManagedFields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(name) = self.0.next_key::<String>()? {
            if name != "managedFields" {
                return seed.deserialize(name.into_deserializer()).map(Some);
            }
            self.0.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn object_keeps_all_but_its_managed_fields() {
        let mut document = json!({
            "apiVersion": "v1", "kind": "A", "metadata": {"name": "a", "managedFields": [{"manager": "m"}], "uid": "u"},
            "spec": {"n": 1}, "status": {"message": "a -> b"}, "unknown": [null],
        });
        let object: Object = serde_json::from_str(&document.to_string()).unwrap();
        document["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(serde_json::from_slice::<Value>(&serde_json::to_vec(&object).unwrap()).unwrap(), document);
        assert_eq!(serde_json::from_value::<Object>(document).unwrap(), object);
    }

    #[test]
    fn shortcuts_for_the_status_give_what_serde_gives() {
        for (text, is_unparsed) in [
            (r#"{"metadata":{"name":"a"},"spec":{},"status":{"a":1,"status":{}}}"#, true),
            ("{\"status\":{\"a\":1},\"status\":[]}\n", true),
            (r#"{"metadata":{},"status":{"b":1,"a":1.50}}"#, false),
            (r#"{"metadata":{},"status":null}"#, false),
            (r#"{"metadata":{},"status":{},"unknown":{}}"#, false),
            (r#"{"spec":{"a":1,"status":{}},"status":{"a":1}}"#, false),
            (r#"{"spec":{"a":1,"status":{}}}"#, false),
            (r#"{"spec":{"a":1,"status":{}}"#, false),
            (r#"{"metadata":1,"status":{}}"#, false),
            (r#"{,"status":{}}"#, false),
        ] {
            assert_eq!(Object::with_unparsed_status(text).is_some(), is_unparsed, "{text}");
            let object = Object::from_json(text).ok();
            assert_eq!(object, serde_json::from_str(text).ok(), "{text}");
            if let Some(object) = object {
                assert_eq!(object.to_json().unwrap(), serde_json::to_vec(&object).unwrap());
            }
        }
    }

    #[test]
    fn status_is_as_limited_in_depth_as_other_fields() {
        let deep =
            |field| format!(r#"{{"kind":"A","{field}":{}1{}}}"#, "[".repeat(10_000), "]".repeat(10_000));
        for field in ["spec", "status"] {
            let error = Object::from_json(&deep(field)).unwrap_err();
            assert!(error.to_string().starts_with("recursion limit"), "{error}");
        }
    }
}
