//! JSON as this server writes it. What it accepts, it can read again.

use jiff::Timestamp;
use serde::{Deserialize as _, Serialize};
use serde_json::{Deserializer, Value};

/// Maximum depth of an object. The parser has the same limit for request bodies, and a patch can deepen an object further.
pub(crate) const MAX_DEPTH: usize = 127;

/// Parses text that this server wrote. Its depth is limited already: the fields around an object and the owners of its
/// fields add a few levels to [`MAX_DEPTH`].
pub(crate) fn parse_own(text: &[u8]) -> serde_json::Result<Value> {
    let mut parser = Deserializer::from_slice(text);
    parser.disable_recursion_limit();
    let value = Value::deserialize(&mut parser)?;
    parser.end()?;
    Ok(value)
}

/// Appends JSON. Formatting a [`Value`] would be slower.
pub(crate) fn push(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    // Writing texts and JSON values to memory cannot fail.
    let _ = serde_json::to_writer(out, value);
}

/// Recursion is safe here: parser and patches limit the depth of each document.
pub(crate) fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Formats a time as the API does, in whole seconds.
pub(crate) fn timestamp(at: Timestamp) -> String {
    // Cannot fail: the rounded timestamp is always in range.
    Timestamp::from_second(at.as_second()).unwrap_or(at).to_string()
}
