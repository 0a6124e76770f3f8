//! Removes events an hour after they were last seen, like a real API server.
//!
//! The creation of events triggers the removal, so no background task is needed.

use crate::Inner;
use crate::store::{Change, Write};
use jiff::Timestamp;
use serde_json::Value;

const STORAGE: &str = "/events";
/// In seconds after the event was last seen.
const LIFETIME: i64 = 3600;
/// Number of new events between two sweeps.
const PERIOD: u32 = 64;

pub(crate) fn after_write(server: &Inner, storage: &str, change: &Change) {
    if storage != STORAGE || change.before.is_some() {
        return;
    }
    let count = server.events.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    if count % PERIOD == PERIOD - 1 {
        sweep(server);
    }
}

fn sweep(server: &Inner) {
    let snapshot = server.store.newest();
    let limit = server.now().as_second() - LIFETIME;
    let prefix = format!("{STORAGE}/");
    for stored in snapshot.range(&prefix, None) {
        if last_seen(&stored.to_value()).is_some_and(|seen| seen < limit) {
            // The commit fails if the event was updated meanwhile. It is kept then.
            let _ = server.store.commit(&stored.key, Some(stored.revision), Write::Remove);
        }
    }
}

/// The latest timestamp in an event.
fn last_seen(event: &Value) -> Option<i64> {
    let times = [
        &event["metadata"]["creationTimestamp"],
        &event["lastTimestamp"],
        &event["eventTime"],
        &event["series"]["lastObservedTime"],
    ];
    times.into_iter().filter_map(|time| Some(time.as_str()?.parse::<Timestamp>().ok()?.as_second())).max()
}
