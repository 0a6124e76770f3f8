//! Deletions that one side has seen in the responses of its API server.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use tokio::time::Instant;

/// UIDs of the objects in list and watch responses.
#[derive(Debug, Default)]
pub(super) struct Heard {
    /// Existing objects with the time at which each first appeared, by path and selectors of the request.
    there: BTreeMap<String, BTreeMap<String, Instant>>,
    gone: BTreeSet<String>,
    /// When the principal sent the last write of its record of originals that it knows to have succeeded.
    recorded_at: Option<Instant>,
    /// Objects that a list lacked before the principal had recorded them, and whose deletion no watch had shown.
    vanished_unrecorded: BTreeSet<String>,
}

impl Heard {
    /// Records a list response. Objects missing since the previous response to the same request are gone.
    pub(super) fn list(&mut self, what: &str, answer: &[u8]) {
        let Ok(list) = serde_json::from_slice::<List>(answer) else { return };
        let listed: BTreeSet<String> = list.items.into_iter().filter_map(|item| item.metadata.uid).collect();
        let there = self.there.entry(what.to_owned()).or_default();
        for (uid, appeared) in there.extract_if(.., |uid, _| !listed.contains(uid)) {
            if self.recorded_at.is_none_or(|recorded| recorded <= appeared) {
                self.vanished_unrecorded.insert(uid.clone());
            }
            self.gone.insert(uid);
        }
        for uid in listed {
            there.entry(uid).or_insert_with(Instant::now);
        }
    }

    /// Records part of a watch response: complete events, one per line.
    pub(super) fn watch(&mut self, what: &str, part: &[u8]) {
        for line in part.split(|byte| *byte == b'\n') {
            let Ok(event) = serde_json::from_slice::<WatchEvent>(line) else { continue };
            let Some(uid) = event.object.metadata.uid else { continue };
            let there = self.there.entry(what.to_owned()).or_default();
            if event.verb == "DELETED" {
                there.remove(&uid);
                self.gone.insert(uid);
            } else {
                there.entry(uid).or_insert_with(Instant::now);
            }
        }
    }

    pub(super) fn recorded_at(&self) -> Option<Instant> {
        self.recorded_at
    }

    /// Records the success of a write of the record of originals, which covers the objects that appeared before `sent`.
    pub(super) fn record_written(&mut self, sent: Instant) {
        self.recorded_at = Some(sent);
    }

    pub(super) fn has_vanished_unrecorded(&self, uid: &str) -> bool {
        self.vanished_unrecorded.contains(uid)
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
