//! Deletions that one side has seen in the responses of its API server.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// UIDs of the objects in list and watch responses.
#[derive(Debug, Default)]
pub(super) struct Heard {
    /// Existing objects, by path and selectors of the request.
    there: BTreeMap<String, BTreeSet<String>>,
    gone: BTreeSet<String>,
}

impl Heard {
    /// Records a list response. Objects missing since the previous response to the same request are gone.
    pub(super) fn list(&mut self, what: &str, answer: &[u8]) {
        let Ok(list) = serde_json::from_slice::<List>(answer) else { return };
        let listed: BTreeSet<String> = list.items.into_iter().filter_map(|item| item.metadata.uid).collect();
        let before = self.there.insert(what.to_owned(), listed.clone()).unwrap_or_default();
        self.gone.extend(before.difference(&listed).cloned());
    }

    /// Records part of a watch response: complete events, one per line.
    pub(super) fn watch(&mut self, what: &str, part: &[u8]) {
        for line in part.split(|byte| *byte == b'\n') {
            let Ok(event) = serde_json::from_slice::<WatchEvent>(line) else { continue };
            let Some(uid) = event.object.metadata.uid else { continue };
            if event.verb == "DELETED" {
                self.gone.insert(uid);
            } else {
                self.there.entry(what.to_owned()).or_default().insert(uid);
            }
        }
    }

    pub(super) fn is_gone(&self, uid: &str) -> bool {
        self.gone.contains(uid)
    }
}

/// A list response. Every response of a run is parsed, so these types skip all but the UIDs.
#[derive(Deserialize)]
struct List {
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct WatchEvent {
    #[serde(rename = "type")]
    verb: String,
    object: Item,
}

#[derive(Deserialize)]
struct Item {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    uid: Option<String>,
}
