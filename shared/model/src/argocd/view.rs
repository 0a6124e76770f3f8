//! The pieces that all views of Argo CD's objects are made of.

use jiff::Timestamp;
use serde_json::Value;

/// Declares a type that borrows one JSON object and reads its fields by name.
macro_rules! view {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $name<'a>(&'a serde_json::Value);

        impl<'a> $name<'a> {
            /// Reads `json` as this type. Fields that are absent, or have another type, read as empty.
            pub fn new(json: &'a serde_json::Value) -> Self {
                Self(json)
            }

            /// Returns the JSON with all its fields, to pass it on or to compare it as a whole.
            pub fn json(self) -> &'a serde_json::Value {
                self.0
            }
        }
    };
}

pub(super) use view;

/// Returns a string, or an empty one for any other JSON. Argo CD omits empty strings, so both mean the same.
pub(super) fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
}

/// Returns the entries of an array, or none for any other JSON.
pub(super) fn list(json: &Value) -> &[Value] {
    json.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the strings in an array, and skips its other entries.
pub(super) fn texts(json: &Value) -> impl Iterator<Item = &str> + Clone {
    list(json).iter().filter_map(Value::as_str)
}

/// Returns the JSON if it is an object.
pub(super) fn object(json: &Value) -> Option<&Value> {
    json.is_object().then_some(json)
}

/// Returns the time in a string of RFC 3339.
pub(super) fn time(json: &Value) -> Option<Timestamp> {
    json.as_str()?.parse().ok()
}
