//! Counts the syncs whose end this principal has written to an Application.
//!
//! Only one write can make that change, so each sync is counted by one of the replicas.

use std::collections::BTreeMap;

use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_model::argocd::{Application, OperationPhase, OperationTimes};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

/// How far the last sync of an Application has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LastSync {
    /// No sync is shown as ended. The time is the start of the running one, or else the creation of the Application.
    OpenSince(Timestamp),
    Ended(EndedSync),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedSync {
    pub(crate) phase: OperationPhase,
    is_dry_run: bool,
    started: Timestamp,
    finished: Timestamp,
}

impl LastSync {
    pub(crate) fn of(object: &Object) -> Self {
        let OperationTimes { phase, started, finished, is_dry_run, .. } =
            Application::of(object).overview().last_operation.clone();
        let phase = phase.filter(OperationPhase::has_ended);
        let (Some(phase), Some(finished)) = (phase, finished) else {
            let created = object.metadata.creation_timestamp.as_ref().map(|time| time.0);
            return Self::OpenSince(started.or(created).unwrap_or_default());
        };
        Self::Ended(EndedSync { phase, is_dry_run, started: started.unwrap_or(finished), finished })
    }

    /// Returns true if `sync` has ended since this state. An older sync comes back when the overlay no longer hides it.
    fn is_followed_by(&self, sync: &EndedSync) -> bool {
        match self {
            Self::OpenSince(time) => sync.finished >= *time,
            Self::Ended(former) => sync != former && sync.finished >= former.finished,
        }
    }
}

/// The syncs of one Application.
#[derive(Clone, Debug, Default)]
pub(super) struct Totals {
    /// The number of syncs by their phase, and by whether they were dry runs.
    pub(super) counts: BTreeMap<(String, bool), u64>,
    pub(super) seconds: u64,
    last: Option<EndedSync>,
}

#[derive(Debug, Default)]
pub(crate) struct SyncCounts(Mutex<BTreeMap<ResourceKey, Totals>>);

impl SyncCounts {
    /// Counts the sync that has ended between the state `before` a write and the `written` Application, if any, and returns it.
    pub(crate) fn count(&self, before: &LastSync, written: &Object) -> Option<EndedSync> {
        let LastSync::Ended(sync) = LastSync::of(written) else { return None };
        if !before.is_followed_by(&sync) {
            return None;
        }
        let mut all = self.0.lock();
        let totals = all.entry(written.key(Kind::Application)).or_default();
        // Argo CD's server clears the last sync when it requests another. If that request is withdrawn, the last one returns.
        if totals.last.as_ref() == Some(&sync) {
            return None;
        }
        *totals.counts.entry((sync.phase.as_str().to_owned(), sync.is_dry_run)).or_default() += 1;
        let seconds = sync.finished.duration_since(sync.started).as_secs();
        totals.seconds = totals.seconds.saturating_add_signed(seconds.max(0));
        totals.last = Some(sync.clone());
        Some(sync)
    }

    pub(crate) fn forget(&self, application: &ResourceKey) {
        self.0.lock().remove(application);
    }

    pub(super) fn of(&self, application: &Object) -> Option<Totals> {
        self.0.lock().get(&application.key(Kind::Application)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns an Application that was created at second 10. An empty `phase` stands for no sync.
    fn application((phase, started, finished): (&str, i64, i64)) -> Object {
        let time = |second| Timestamp::from_second(second).unwrap().to_string();
        let state = json!({"phase": phase, "startedAt": time(started), "finishedAt": time(finished)});
        let status = if phase.is_empty() { json!({}) } else { json!({"operationState": state}) };
        let metadata = json!({"name": "shop", "namespace": "argocd", "creationTimestamp": time(10)});
        serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap()
    }

    #[test]
    fn each_ended_sync_is_counted_once() {
        let none = ("", 0, 0);
        let failed = ("Failed", 20, 23);
        for (case, states, syncs, seconds) in [
            ("retried, then written again", vec![none, ("Running", 20, 21), failed, failed], 1, 3),
            ("never seen running", vec![none, failed, ("Succeeded", 23, 23)], 2, 3),
            ("counted by another replica", vec![failed, failed], 0, 0),
            ("older than a restored Application", vec![none, ("Failed", 1, 2)], 0, 0),
            ("back after a withdrawn request", vec![none, failed, none, failed], 1, 3),
            ("back after an undelivered sync", vec![failed, ("Error", 30, 30), failed], 1, 0),
        ] {
            let counts = SyncCounts::default();
            for pair in states.windows(2) {
                counts.count(&LastSync::of(&application(pair[0])), &application(pair[1]));
            }
            let totals = counts.of(&application(none)).unwrap_or_default();
            assert_eq!((totals.counts.values().sum::<u64>(), totals.seconds), (syncs, seconds), "{case}");
        }
    }
}
