//! Converts between the JSON and the protobuf form of Argo CD's types, by a table of their fields.

use bytes::Buf as _;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use serde_json::{Map, Value};
use tiphys_model::go_json;

/// How many levels of nested messages `decode` searches to find out that an unknown field holds only zero values. A field that
/// is nested deeper counts as set, which is no error.
const MAX_DEPTH: usize = 8;

/// One field of a message: its number in protobuf, its name in JSON, and its type.
#[derive(Clone, Copy, Debug)]
pub struct Field(pub u32, pub &'static str, pub Type);

#[derive(Clone, Copy, Debug)]
pub enum Type {
    Text,
    Flag,
    Integer,
    /// Kubernetes' `RawExtension`.
    Json,
    /// Kubernetes' `IntOrString`.
    IntOrText,
    Message(&'static [Field]),
    /// A nested message in protobuf whose fields stand among those of its parent in JSON, like an embedded struct in Go.
    Inline(&'static [Field]),
    List(&'static Self),
    /// A map from strings to values of this type.
    Map(&'static Self),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("this release of Tiphys does not know the field {0}")]
    UnknownField(String),
    #[error("the field {0} has a value of the wrong type")]
    WrongType(String),
    #[error("the message is not valid protobuf")]
    Malformed,
}

/// Encodes a JSON object as the protobuf message with these `fields`. `path` names the object in errors.
///
/// # Errors
/// A field that the table lacks is an error, unless it is empty: without it, the repo-server would render other manifests.
pub fn encode(fields: &[Field], value: &Value, path: &str) -> Result<Vec<u8>, Error> {
    let object = value.as_object().ok_or_else(|| Error::WrongType(path.to_owned()))?;
    match object.iter().find(|(name, value)| !has_field(fields, name) && !is_empty(value)) {
        Some((name, _)) => Err(Error::UnknownField(format!("{path}.{name}"))),
        None => encode_known(fields, object, path),
    }
}

pub(crate) fn has_field(fields: &[Field], name: &str) -> bool {
    fields.iter().any(|Field(_, own, kind)| match kind {
        Type::Inline(inner) => has_field(inner, name),
        _ => *own == name,
    })
}

fn is_empty(value: &Value) -> bool {
    matches!(value, Value::Null | Value::Bool(false))
        || value.as_str() == Some("")
        || value.as_array().is_some_and(Vec::is_empty)
}

/// Encodes those values of `object` that `fields` lists, and ignores the others.
fn encode_known(fields: &[Field], object: &Map<String, Value>, path: &str) -> Result<Vec<u8>, Error> {
    let mut out = Vec::new();
    let given = || object.iter().filter(|(_, value)| !value.is_null());
    for &Field(number, name, kind) in fields {
        if let Type::Inline(inner) = kind {
            if given().any(|(name, _)| has_field(inner, name)) {
                put_bytes(number, &encode_known(inner, object, path)?, &mut out);
            }
        } else if let Some(value) = object.get(name).filter(|value| !value.is_null()) {
            encode_field(number, kind, value, &format!("{path}.{name}"), &mut out)?;
        }
    }
    Ok(out)
}

/// Appends a JSON value to `out` as the protobuf field `number`. A list or a map repeats the field for each of its entries.
fn encode_field(number: u32, kind: Type, value: &Value, path: &str, out: &mut Vec<u8>) -> Result<(), Error> {
    let wrong = || Error::WrongType(path.to_owned());
    let mut inner = Vec::new();
    match (kind, value) {
        (Type::Text, Value::String(text)) => put_bytes(number, text.as_bytes(), out),
        (Type::Flag, Value::Bool(is_set)) => put_number(number, u64::from(*is_set), out),
        (Type::Integer, _) => put_number(number, value.as_i64().ok_or_else(wrong)?.cast_unsigned(), out),
        (Type::Json, _) => {
            // A `RawExtension` has its JSON text in field 1.
            put_bytes(1, go_json::to_string(value).as_bytes(), &mut inner);
            put_bytes(number, &inner, out);
        }
        (Type::IntOrText, Value::String(text)) => {
            // An `IntOrString` has its type in field 1 (0 for a number, 1 for a string), and its value in field 2 or 3.
            put_number(1, 1, &mut inner);
            put_bytes(3, text.as_bytes(), &mut inner);
            put_bytes(number, &inner, out);
        }
        (Type::IntOrText, _) => {
            encode_field(2, Type::Integer, value, path, &mut inner)?;
            put_bytes(number, &inner, out);
        }
        (Type::Message(fields), _) => put_bytes(number, &encode(fields, value, path)?, out),
        (Type::List(kind), Value::Array(items)) => {
            for item in items {
                encode_field(number, *kind, item, path, out)?;
            }
        }
        (Type::Map(kind), Value::Object(entries)) => {
            for (key, value) in entries {
                inner.clear();
                put_bytes(1, key.as_bytes(), &mut inner);
                encode_field(2, *kind, value, path, &mut inner)?;
                put_bytes(number, &inner, out);
            }
        }
        (Type::Text | Type::Flag | Type::Inline(_) | Type::List(_) | Type::Map(_), _) => return Err(wrong()),
    }
    Ok(())
}

fn put_number(number: u32, value: u64, out: &mut Vec<u8>) {
    encode_key(number, WireType::Varint, out);
    encode_varint(value, out);
}

fn put_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// The value of a protobuf field whose type is not known yet.
#[derive(Clone, Copy, Debug)]
enum Raw<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl Raw<'_> {
    /// Returns true if the value is zero, empty, or a message of such values down to `depth` levels. Argo CD writes every field
    /// that is not a pointer, so even an unset message can have content.
    fn is_unset(self, depth: usize) -> bool {
        match self {
            Self::Number(number) => number == 0,
            Self::Bytes(bytes) => {
                depth > 0 && split(bytes).is_ok_and(|all| all.iter().all(|(_, raw)| raw.is_unset(depth - 1)))
            }
        }
    }
}

/// Splits a protobuf message into the numbers and raw values of its fields.
fn split(mut bytes: &[u8]) -> Result<Vec<(u32, Raw<'_>)>, Error> {
    let mut fields = Vec::new();
    while bytes.has_remaining() {
        let (number, wire_type) = decode_key(&mut bytes).map_err(|_| Error::Malformed)?;
        let mut varint = || decode_varint(&mut bytes).map_err(|_| Error::Malformed);
        let length = match wire_type {
            WireType::Varint => {
                fields.push((number, Raw::Number(varint()?)));
                continue;
            }
            WireType::LengthDelimited => usize::try_from(varint()?).map_err(|_| Error::Malformed)?,
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::StartGroup | WireType::EndGroup => return Err(Error::Malformed),
        };
        fields.push((number, Raw::Bytes(bytes.split_off(..length).ok_or(Error::Malformed)?)));
    }
    Ok(fields)
}

/// Decodes a protobuf message to a JSON form for comparisons, which is the same for all encoders. Unset fields are left out, and
/// unknown fields appear under their numbers.
///
/// # Errors
/// [`Error::Malformed`]
pub fn decode(fields: &[Field], bytes: &[u8]) -> Result<Map<String, Value>, Error> {
    let mut object = Map::new();
    for (number, raw) in split(bytes)? {
        let (name, value) = match fields.iter().find(|Field(known, ..)| *known == number) {
            None if raw.is_unset(MAX_DEPTH) => continue,
            None => (number.to_string(), format!("{raw:?}").into()),
            Some(&Field(_, name, kind)) => (name.to_owned(), decode_field(kind, raw)?),
        };
        // Lists and maps arrive as one field for each entry.
        match (object.get_mut(&name), value) {
            (Some(Value::Array(items)), Value::Array(more)) => items.extend(more),
            (Some(Value::Object(entries)), Value::Object(more)) => entries.extend(more),
            (_, value) if is_empty(&value) || value == 0 || value.as_object().is_some_and(Map::is_empty) => {}
            (_, value) => {
                object.insert(name, value);
            }
        }
    }
    Ok(object)
}

/// Converts one occurrence of a field to JSON. For a list or a map, the result has a single entry. Embedded JSON becomes canonical
/// text.
fn decode_field(kind: Type, raw: Raw<'_>) -> Result<Value, Error> {
    const JSON: &[Field] = &[Field(1, "raw", Type::Text)];
    const INT_OR_TEXT: &[Field] = &[Field(2, "integer", Type::Integer), Field(3, "text", Type::Text)];
    Ok(match (kind, raw) {
        (Type::Flag, Raw::Number(number)) => (number != 0).into(),
        (Type::Integer, Raw::Number(number)) => number.cast_signed().into(),
        (Type::Text, Raw::Bytes(bytes)) => String::from_utf8_lossy(bytes).into(),
        (Type::Json, Raw::Bytes(bytes)) => match decode(JSON, bytes)?.get("raw").and_then(Value::as_str) {
            Some(text) => {
                go_json::to_string(&serde_json::from_str(text).map_err(|_| Error::Malformed)?).into()
            }
            None => Value::Null,
        },
        (Type::IntOrText, Raw::Bytes(bytes)) => decode(INT_OR_TEXT, bytes)?.into(),
        (Type::Message(fields) | Type::Inline(fields), Raw::Bytes(bytes)) => decode(fields, bytes)?.into(),
        (Type::List(kind), _) => vec![decode_field(*kind, raw)?].into(),
        (Type::Map(kind), Raw::Bytes(bytes)) => {
            let mut entry = decode(&[Field(1, "key", Type::Text), Field(2, "value", *kind)], bytes)?;
            let key = entry.get("key").and_then(Value::as_str).unwrap_or_default().to_owned();
            Map::from_iter([(key, entry.remove("value").unwrap_or_default())]).into()
        }
        _ => return Err(Error::Malformed),
    })
}
