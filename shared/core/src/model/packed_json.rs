//! A JSON value that is kept as compressed text, and parsed only where somebody looks inside.
//!
//! An ordinary status of an Application has 12 kB as text, 74 kB as a tree of `serde_json::Value`, and about 2 kB here.
//! Most statuses are only compared and passed on.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use serde::de::DeserializeSeed as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};
use serde_json::Value;
use serde_json::value::RawValue;

use super::go_json;

/// Values that were read lately, each with the checksum of its text, which also chooses its place. A status that is written
/// comes back twice, in the response and in the watch, and is recognised faster than it could be checked and compressed.
static RECENT: [Mutex<(u32, Weak<Content>)>; 64] = [const { Mutex::new((0, Weak::new())) }; _];

/// Immutable, and cheap to clone and to compare. Only `serde_json` can serialise it.
#[derive(Clone)]
pub struct PackedJson(Arc<Content>);

struct Content {
    /// The text in [`go_json`]'s form, as an LZ4 block after its length. Equal values have equal bytes.
    bytes: Box<[u8]>,
    parts: OnceLock<Box<Part>>,
}

/// A part that was looked at, in a list that only grows, so that parts can be borrowed.
struct Part {
    path: Vec<String>,
    value: Option<Value>,
    next: OnceLock<Box<Self>>,
}

impl PackedJson {
    pub fn new(value: &Value) -> Self {
        Self::of_text(&go_json::to_string(value))
    }

    /// `None` unless `text` is known to have [`go_json`]'s form.
    pub(super) fn without_parsing(text: &str) -> Option<Self> {
        let checksum = crc32fast::hash(text.as_bytes());
        let place = &RECENT[checksum as usize % RECENT.len()];
        let recent = Some(place.lock()).filter(|it| it.0 == checksum).and_then(|it| it.1.upgrade());
        recent.map(Self).filter(|recent| recent.text() == text).or_else(|| {
            let packed = go_json::has_form(text).then(|| Self::of_text(text))?;
            *place.lock() = (checksum, Arc::downgrade(&packed.0));
            Some(packed)
        })
    }

    fn of_text(text: &str) -> Self {
        // A copy of the permission size: the compressor's buffer is larger than the text.
        let bytes = lz4_flex::compress_prepend_size(text.as_bytes()).as_slice().into();
        Self(Arc::new(Content { bytes, parts: OnceLock::new() }))
    }

    /// The text as Go's encoder writes it.
    #[expect(clippy::expect_used, reason = "the bytes are private, and were made of a string")]
    pub fn text(&self) -> String {
        let bytes = lz4_flex::decompress_size_prepended(&self.0.bytes).expect("compressed by this type");
        String::from_utf8(bytes).expect("made of a string")
    }

    /// Parses the part at `path`, and nothing beside it. `null` counts as absent.
    pub fn parse(&self, path: &[&str]) -> Option<Value> {
        serde_json::from_str(part(&self.text(), path)?).ok()
    }

    /// True if [`Self::parse`] would find a part.
    pub fn has(&self, path: &[&str]) -> bool {
        part(&self.text(), path).is_some()
    }

    /// Like [`Self::parse`], but keeps the part as long as this value exists. For small parts.
    pub fn at(&self, path: &[&str]) -> Option<&Value> {
        let mut slot = &self.0.parts;
        loop {
            let part = slot.get_or_init(|| {
                let steps = path.iter().map(|&step| step.to_owned()).collect();
                Box::new(Part { path: steps, value: self.parse(path), next: OnceLock::new() })
            });
            if part.path == path {
                return part.value.as_ref();
            }
            slot = &part.next;
        }
    }
}

/// The text of the part at `path`, unless that is `null`.
fn part<'a>(text: &'a str, path: &[&str]) -> Option<&'a str> {
    let part = path.iter().try_fold(text, |text, step| {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
        fields.get(*step).map(|field| field.get())
    });
    part.filter(|part| *part != "null")
}

impl PartialEq for PackedJson {
    fn eq(&self, other: &Self) -> bool {
        self.0.bytes == other.0.bytes
    }
}

impl fmt::Debug for PackedJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

impl Serialize for PackedJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_json::from_str::<&RawValue>(&self.text()).map_err(ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PackedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut text = String::new();
        go_json::Writer(&mut text).deserialize(deserializer)?;
        Ok(Self::of_text(&text))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn value() -> impl Strategy<Value = Value> {
        let text = || "[ab<\"\\\\,:{}\n\u{2028}…]{0,3}";
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<i32>().prop_map(|whole| Value::from(f64::from(whole) + 0.25)),
            text().prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 40, 5, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::vec((text(), inner), 0..5).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn packed_value_behaves_as_its_tree(value in value(), other in value()) {
            let packed: PackedJson = serde_json::from_str(&format!("{value:#}")).unwrap();
            prop_assert_eq!(&packed, &PackedJson::new(&value));
            prop_assert_eq!(packed == PackedJson::new(&other), value == other);
            prop_assert_eq!(&serde_json::to_value(&packed).unwrap(), &value);
            for name in value.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).chain(["a", "a"]) {
                prop_assert_eq!(packed.at(&[name]), value.get(name).filter(|it| !it.is_null()));
                let inner = value.get(name).and_then(|it| it.get("b")).filter(|it| !it.is_null());
                prop_assert_eq!(packed.at(&[name, "b"]), inner);
                prop_assert_eq!(packed.has(&[name, "b"]), inner.is_some());
            }
        }
    }

    #[test]
    fn texts_with_the_same_checksum_are_told_apart() {
        let texts = [r#""plumless""#, r#""buckeroo""#];
        assert_eq!(crc32fast::hash(texts[0].as_bytes()), crc32fast::hash(texts[1].as_bytes()));
        let packed = texts.map(|text| PackedJson::without_parsing(text).unwrap());
        assert_eq!(packed.map(|it| it.text()), texts);
    }

    #[test]
    fn list_of_resources_is_smaller_than_its_text() {
        let resource = |n| json!({"kind": "Deployment", "name": format!("web-{n}"), "status": "Synced"});
        let packed = PackedJson::new(&(0..30).map(resource).collect());
        assert!(packed.0.bytes.len() < packed.text().len() / 3);
    }
}
