//! Compact storage of `metadata.managedFields`.
//!
//! Objects of one kind that the same program wrote mostly have identical field sets. All servers in the process share
//! the texts of these sets.

use super::set::{Set, Unreadable};
use crate::json::{self, parse_own, timestamp};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use std::cmp::Ordering;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock, Weak};

/// Type of the request by which a manager gained its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Operation {
    Apply,
    Update,
}

impl Operation {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Manager {
    pub(crate) name: Arc<str>,
    pub(crate) operation: Operation,
    pub(crate) api_version: Arc<str>,
    pub(crate) subresource: Arc<str>,
}

impl Manager {
    /// Compares the identity of two managers. For applies, the API version does not matter.
    pub(super) fn is(&self, other: &Self) -> bool {
        self.operation == other.operation
            && self.name == other.name
            && self.subresource == other.subresource
            && (self.operation == Operation::Apply || self.api_version == other.api_version)
    }

    /// The manager as named in conflict messages.
    pub(super) fn shown(&self) -> String {
        let mut text = Value::from(&*self.name).to_string();
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {}", Value::from(&*self.subresource)));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }
}

/// The text of a field set, shared by all entries with the same set.
#[derive(Debug)]
struct Text {
    digest: u64,
    text: Box<str>,
}

type Texts = HashMap<u64, Weak<Text>>;

static TEXTS: LazyLock<Mutex<Texts>> = LazyLock::new(Mutex::default);

impl Text {
    fn shared(text: &str) -> Arc<Self> {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        let digest = hasher.finish();
        let mut texts = TEXTS.lock();
        match texts.get(&digest).and_then(Weak::upgrade) {
            Some(known) if &*known.text == text => {
                // Unlock first: dropping the last reference to a text takes this lock again.
                drop(texts);
                known
            }
            // Hash collision: the new text is not shared.
            Some(other) => {
                drop(texts);
                drop(other);
                Arc::new(Self { digest, text: text.into() })
            }
            None => {
                let new = Arc::new(Self { digest, text: text.into() });
                texts.insert(digest, Arc::downgrade(&new));
                new
            }
        }
    }
}

impl Drop for Text {
    fn drop(&mut self) {
        let mut texts = TEXTS.lock();
        if texts.get(&self.digest).is_some_and(|weak| weak.strong_count() == 0) {
            texts.remove(&self.digest);
        }
    }
}

#[derive(Debug, Clone)]
struct Entry {
    manager: Manager,
    /// In Unix seconds.
    time: Option<i64>,
    fields: Arc<Text>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Managed(Option<Arc<[Entry]>>);

/// An entry with its field set in parsed form.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Owner {
    pub(super) manager: Manager,
    pub(super) time: Option<i64>,
    pub(super) set: Set,
}

/// Ignores the times.
impl PartialEq for Managed {
    fn eq(&self, other: &Self) -> bool {
        let same = |(a, b): (&Entry, &Entry)| a.manager == b.manager && a.fields.text == b.fields.text;
        self.entries().len() == other.entries().len() && self.entries().iter().zip(other.entries()).all(same)
    }
}

fn shared(text: &str) -> Arc<str> {
    static COMMON: LazyLock<Vec<Arc<str>>> = LazyLock::new(|| {
        ["", "status", "v1", "argoproj.io/v1alpha1", "unknown", "apps/v1"].map(Arc::from).to_vec()
    });
    COMMON.iter().find(|known| ***known == *text).cloned().unwrap_or_else(|| text.into())
}

impl Manager {
    pub(crate) fn new(operation: Operation, name: &str, api_version: &str, subresource: &str) -> Self {
        let name = if name.is_empty() { "unknown" } else { name };
        Self {
            operation,
            name: shared(name),
            api_version: shared(api_version),
            subresource: shared(subresource),
        }
    }
}

impl Managed {
    fn entries(&self) -> &[Entry] {
        self.0.as_deref().unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries().is_empty()
    }

    /// Approximate size in bytes.
    pub(crate) fn len(&self) -> usize {
        size_of_val(self.entries())
    }

    /// About the number of bytes that [`Self::write`] appends.
    pub(crate) fn text_len(&self) -> usize {
        self.entries().iter().map(|entry| entry.fields.text.len() + 192).sum()
    }

    pub(super) fn owners(&self) -> Result<Vec<Owner>, Unreadable> {
        let owner = |entry: &Entry| {
            let fields: Value = parse_own(entry.fields.text.as_bytes()).map_err(|_| Unreadable)?;
            Ok(Owner { manager: entry.manager.clone(), time: entry.time, set: Set::parse(&fields)? })
        };
        self.entries().iter().map(owner).collect()
    }

    /// Sorts the entries like the API.
    pub(super) fn of(mut owners: Vec<Owner>) -> Self {
        if owners.is_empty() {
            return Self::default();
        }
        owners.sort_by(|a, b| {
            let key = |owner: &Owner| (owner.manager.operation, owner.time.unwrap_or_default());
            key(a)
                .cmp(&key(b))
                .then_with(|| a.manager.name.cmp(&b.manager.name))
                .then_with(|| a.manager.api_version.cmp(&b.manager.api_version))
                .then_with(|| a.manager.subresource.cmp(&b.manager.subresource))
                .then(Ordering::Equal)
        });
        let entry = |owner: Owner| Entry {
            manager: owner.manager,
            time: owner.time,
            fields: Text::shared(&owner.set.encode()),
        };
        Self(Some(owners.into_iter().map(entry).collect()))
    }

    /// Parses the `managedFields` that a client sent. An empty list or `[{}]` removes all managers; `None` means that
    /// the field is invalid.
    pub(crate) fn given(value: &Value) -> Option<Self> {
        let list = value.as_array()?;
        let is_reset = match list.as_slice() {
            [] => true,
            [only] => only.as_object().is_some_and(Map::is_empty),
            _ => false,
        };
        if is_reset {
            return Some(Self::default());
        }
        list.iter().map(owner).collect::<Option<Vec<_>>>().map(Self::of)
    }

    /// Writes the field as a member of `metadata`, with a trailing comma. Writes nothing if there are no managers.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        if self.is_empty() {
            return;
        }
        out.extend_from_slice(b"\"managedFields\":[");
        for (index, entry) in self.entries().iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            let manager = &entry.manager;
            let time = entry.time.and_then(|time| Timestamp::from_second(time).ok()).map(timestamp);
            let texts = [
                (r#"{"manager":"#, Some(&*manager.name)),
                (r#","operation":"#, Some(manager.operation.word())),
                (r#","apiVersion":"#, Some(&*manager.api_version)),
                (r#","time":"#, time.as_deref()),
                (r#","fieldsType":"#, Some("FieldsV1")),
            ];
            for (name, text) in texts.into_iter().filter_map(|(name, text)| Some((name, text?))) {
                out.extend_from_slice(name.as_bytes());
                json::push(out, text);
            }
            out.extend_from_slice(br#","fieldsV1":"#);
            out.extend_from_slice(entry.fields.text.as_bytes());
            if !manager.subresource.is_empty() {
                out.extend_from_slice(br#","subresource":"#);
                json::push(out, &*manager.subresource);
            }
            out.push(b'}');
        }
        out.extend_from_slice(b"],");
    }

    pub(crate) fn to_value(&self) -> Value {
        let mut text = b"{".to_vec();
        self.write(&mut text);
        text.extend_from_slice(b"\"\":0}");
        let value = parse_own(&text).unwrap_or_default();
        value.get("managedFields").cloned().unwrap_or_else(|| json!([]))
    }
}

fn owner(entry: &Value) -> Option<Owner> {
    let text = |field: &str| entry[field].as_str().unwrap_or_default();
    let operation = match text("operation") {
        "Apply" => Operation::Apply,
        "Update" => Operation::Update,
        _ => return None,
    };
    if text("apiVersion").is_empty() || text("fieldsType") != "FieldsV1" {
        return None;
    }
    let time = match &entry["time"] {
        Value::Null => None,
        time => Some(time.as_str()?.parse::<Timestamp>().ok()?.as_second()),
    };
    let set = match &entry["fieldsV1"] {
        Value::Null => Set::default(),
        fields => Set::parse(fields).ok()?,
    };
    let manager = Manager {
        operation,
        name: shared(text("manager")),
        api_version: shared(text("apiVersion")),
        subresource: shared(text("subresource")),
    };
    Some(Owner { manager, time, set })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(manager: &str, operation: &str, time: &str, fields: Value) -> Value {
        json!({
            "manager": manager, "operation": operation, "apiVersion": "v1", "time": time,
            "fieldsType": "FieldsV1", "fieldsV1": fields,
        })
    }

    #[test]
    fn entries_are_sorted_as_in_kubernetes() {
        let late = entry("a", "Update", "2026-01-02T00:00:01Z", json!({"f:a": {}}));
        let early = entry("b", "Update", "2026-01-02T00:00:00Z", json!({"f:b": {".": {}, "f:c": {}}}));
        let mut applied = entry("c", "Apply", "2026-01-02T00:00:02Z", json!({}));
        applied["subresource"] = "status".into();
        let managed = Managed::given(&json!([late, early, applied])).unwrap();
        assert_eq!(managed.to_value(), json!([applied, early, late]));
        assert!(Managed::given(&json!([])).unwrap().is_empty());
        assert!(Managed::given(&json!([{}])).unwrap().is_empty());
        assert!(Managed::given(&Value::Null).is_none());
        assert!(Managed::given(&json!([{"manager": "x"}])).is_none());
        assert_eq!(Managed::default().to_value(), json!([]));
    }

    #[test]
    fn equal_field_sets_share_memory() {
        let fields = json!({"f:a-field-that-no-other-test-has": {}});
        let one =
            Managed::given(&json!([entry("a", "Update", "2026-01-02T00:00:00Z", fields.clone())])).unwrap();
        let other = Managed::given(&json!([entry("b", "Update", "2026-01-02T00:00:00Z", fields)])).unwrap();
        let text = |managed: &Managed| managed.entries()[0].fields.clone();
        assert!(Arc::ptr_eq(&text(&one), &text(&other)));
        let digest = text(&one).digest;
        assert!(TEXTS.lock().contains_key(&digest));
        drop((one, other));
        assert!(!TEXTS.lock().contains_key(&digest));
    }
}
