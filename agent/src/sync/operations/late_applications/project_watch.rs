//! Decides which Applications of a changed AppProject are refreshed, and when. This module does no I/O and reads no clock.
//!
//! One refresh at the time of the change is not enough, for three reasons in Argo CD's application controller:
//!
//! - A comparison reads the AppProject when it begins. So an Application that is still `Synced` when the sync windows open can
//!   turn `OutOfSync` later, without a sync. That is the usual fate of a refresh that a pause has held.
//! - A comparison that answers a refresh removes its annotation when it ends, so a further request during it is lost.
//! - AppProjects and Applications have separate informers, so the controller may see a refresh before the changed AppProject.
//!
//! A status does not tell why Argo CD has started no sync. So each Application gets only a few refreshes.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use tiphys_model::argocd::{Application, OperationPhase, SyncStatus};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::pause::{is_blocked, is_syncing};
use tiphys_rules::sync::annotations::has_refresh;

/// How long the Applications are watched after the change. The comparisons that began before it have ended by then: this is
/// twice the default of the controller's timeout for the repo-server.
const WATCH_TIME: SignedDuration = SignedDuration::from_mins(2);
/// The shortest delays after an Application's first, second and third refresh. The fourth is its last.
const DELAYS: [SignedDuration; 3] =
    [SignedDuration::from_secs(1), SignedDuration::from_secs(2), SignedDuration::from_secs(20)];

/// Selects the Applications of a changed AppProject that need a refresh: those with a running sync, when a pause begins, or those
/// that wait, when syncs are allowed again or the AppProject is closed or reopened.
#[derive(Clone, Copy, Debug)]
pub(super) enum Late {
    /// Selects the Applications that wait for a sync, and those whose conditions do not match the AppProject any more.
    Waiting,
    /// Selects the Applications with a running sync that Argo CD has not halted yet.
    Syncing,
}

/// The refreshes that one Application has got since its AppProject has changed.
#[derive(Clone, Copy, Debug)]
struct Refreshes {
    /// How many have followed the first one.
    repeats: usize,
    last: Timestamp,
}

impl Refreshes {
    /// Returns these refreshes with a further one, or `None` if that is not due at `now`.
    fn repeated(self, now: Timestamp) -> Option<Self> {
        let delay = *DELAYS.get(self.repeats)?;
        let is_due = now.duration_since(self.last) >= delay;
        is_due.then_some(Self { repeats: self.repeats + 1, last: now })
    }
}

/// The memory about one change of an AppProject, from its announcement until [`WATCH_TIME`] after its write.
#[derive(Debug)]
pub(super) struct ProjectWatch {
    late: Late,
    /// When the changed AppProject was first seen on the cluster. Before that, this is `None`, and refreshes would be in vain.
    began: Option<Timestamp>,
    refreshes: BTreeMap<ResourceKey, Refreshes>,
}

impl ProjectWatch {
    pub(super) fn new(late: Late) -> Self {
        Self { late, began: None, refreshes: BTreeMap::new() }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.began.is_some()
    }

    /// Records that the cluster's API server has the changed AppProject.
    pub(super) fn begin(&mut self, now: Timestamp) {
        self.began = Some(now);
    }

    pub(super) fn is_over(&self, now: Timestamp) -> bool {
        self.began.is_some_and(|began| now.duration_since(began) >= WATCH_TIME)
    }

    /// Returns those of the AppProject's `applications` that need a refresh now, and counts them as refreshed. An Application
    /// with an unanswered refresh is left alone until its result is there.
    pub(super) fn take_due(
        &mut self,
        applications: &[&Object],
        is_project_closed: bool,
        now: Timestamp,
    ) -> Vec<ResourceKey> {
        let Some(began) = self.began else { return Vec::new() };
        let mut due = Vec::new();
        for &application in applications {
            let is_late = match self.late {
                Late::Waiting => is_waiting(application, is_project_closed, began),
                Late::Syncing => is_syncing(application, false),
            };
            if !is_late || has_refresh(application) {
                continue;
            }
            let key = application.key(Kind::Application);
            let next = match self.refreshes.get(&key) {
                Some(earlier) => earlier.repeated(now),
                None => Some(Refreshes { repeats: 0, last: now }),
            };
            if let Some(next) = next {
                self.refreshes.insert(key.clone(), next);
                due.push(key);
            }
        }
        due
    }
}

/// Returns true if a refresh may change the state of an Application whose AppProject has changed at `changed_at`. In a closed
/// AppProject, which allows no sources, Argo CD has to set the condition `InvalidSpecError`. In an open one, it has to remove that
/// condition, start a sync, or go on with one.
fn is_waiting(application: &Object, is_project_closed: bool, changed_at: Timestamp) -> bool {
    let view = Application::of(application);
    let is_invalid = view.condition("InvalidSpecError").is_some();
    if is_project_closed {
        return !is_invalid;
    }
    if is_invalid {
        return true;
    }
    if view.has_operation() {
        // Up to Argo CD 3.5, a window halts a termination, too, and the message does not say so.
        return is_blocked(application) || view.operation_phase() == Some(OperationPhase::Terminating);
    }

    // Argo CD compares an Application by itself after each sync.
    let finished_at: Option<Timestamp> = view.operation_finished_at().and_then(|text| text.parse().ok());
    let has_synced_since = finished_at.is_some_and(|finished_at| finished_at >= changed_at);
    let is_automated = view.spec().sync_policy().automated().is_some();
    is_automated && !has_synced_since && view.sync_status() == Some(SyncStatus::OutOfSync)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::argocd::annotation;

    use super::*;

    /// Returns the time this many seconds after midnight at the beginning of 2026, in UTC.
    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_767_225_600 + seconds).unwrap()
    }

    /// Returns an Application with automated sync and this status.
    fn application(status: Value) -> Object {
        let application = json!({
            "metadata": {"name": "shop", "namespace": "argocd"},
            "spec": {"syncPolicy": {"automated": {}}},
            "status": status,
        });
        serde_json::from_value(application).unwrap()
    }

    fn synced() -> Object {
        application(json!({"sync": {"status": "Synced"}}))
    }

    fn out_of_sync() -> Object {
        application(json!({"sync": {"status": "OutOfSync"}}))
    }

    /// Returns an Application that is out of sync, and has an operation in this state.
    fn syncing(phase: &str, message: &str) -> Object {
        let state = json!({"phase": phase, "message": message});
        let mut syncing = application(json!({"sync": {"status": "OutOfSync"}, "operationState": state}));
        syncing.set_field("operation", Some(json!({"sync": {}})));
        syncing
    }

    fn halted() -> Object {
        syncing("Running", "Sync operation blocked by sync window")
    }

    /// Returns a watch that has begun at second 0.
    fn begun(late: Late) -> ProjectWatch {
        let mut watch = ProjectWatch::new(late);
        watch.begin(at(0));
        watch
    }

    fn is_due(watch: &mut ProjectWatch, application: &Object, second: i64) -> bool {
        !watch.take_due(&[application], false, at(second)).is_empty()
    }

    #[test]
    fn application_waits_only_if_a_refresh_may_change_it() {
        let last_synced = |second: i64| {
            let state = json!({"phase": "Succeeded", "finishedAt": at(second).to_string()});
            application(json!({"sync": {"status": "OutOfSync"}, "operationState": state}))
        };
        let mut manual = out_of_sync();
        manual.set_field("spec", Some(json!({})));
        let invalid = application(json!({"conditions": [{"type": "InvalidSpecError"}]}));
        // Each row ends with the result in an open AppProject.
        let cases = [
            ("synced", synced(), false),
            ("out of sync", out_of_sync(), true),
            ("without automated sync", manual, false),
            ("last synced before the change", last_synced(-1), true),
            ("synced since the change", last_synced(1), false),
            ("syncing", syncing("Running", "waiting for completion of hook"), false),
            ("halted", halted(), true),
            ("terminating", syncing("Terminating", ""), true),
            ("invalid", invalid, true),
        ];
        for (case, application, expected) in cases {
            assert_eq!(is_waiting(&application, false, at(0)), expected, "{case}");
            assert_eq!(is_waiting(&application, true, at(0)), case != "invalid", "{case}, closed");
        }
    }

    #[test]
    fn comparison_that_ends_after_the_change_is_repeated() {
        let mut watch = begun(Late::Waiting);
        assert!(!is_due(&mut watch, &synced(), 0));
        assert!(is_due(&mut watch, &out_of_sync(), 60));
    }

    #[test]
    fn unanswered_refresh_uses_up_no_attempts() {
        let mut watch = begun(Late::Waiting);
        let mut comparing = out_of_sync();
        comparing.annotate(annotation::REFRESH, "hard");
        assert!((0..60).all(|second| !is_due(&mut watch, &comparing, second)));
        assert!(is_due(&mut watch, &out_of_sync(), 60));
    }

    #[test]
    fn application_that_stays_out_of_sync_gets_four_refreshes() {
        let mut watch = begun(Late::Waiting);
        let stuck = out_of_sync();
        let seconds: Vec<i64> = (0..120).filter(|second| is_due(&mut watch, &stuck, *second)).collect();
        assert_eq!(seconds, [0, 1, 3, 23]);
    }

    #[test]
    fn watch_time_counts_from_the_write_of_the_project() {
        let mut watch = ProjectWatch::new(Late::Waiting);
        assert!(!is_due(&mut watch, &out_of_sync(), 0));
        assert!(!watch.is_over(at(600)));

        watch.begin(at(600));
        assert!(is_due(&mut watch, &out_of_sync(), 600));
        assert!(!watch.is_over(at(719)));
        assert!(watch.is_over(at(720)));
    }

    #[test]
    fn new_pause_refreshes_only_syncs_that_go_on() {
        let mut watch = begun(Late::Syncing);
        assert!(!is_due(&mut watch, &out_of_sync(), 0));
        assert!(!is_due(&mut watch, &halted(), 0));
        assert!(is_due(&mut watch, &syncing("Running", ""), 0));
    }
}
