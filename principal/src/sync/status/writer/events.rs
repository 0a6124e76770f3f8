//! Derives from two statuses the Events that Argo CD has recorded on the cluster, where its UI does not look. Pure.

use tiphys_model::Object;
use tiphys_model::argocd::{Application, HealthStatus, OperationPhase, OperationTimes, SyncStatus};
use tiphys_rules::pinning::short;

use crate::metrics::LastSync;

/// The parts of a status from before a write that tell what is new.
#[derive(Clone, Debug)]
pub(super) struct Before {
    pub(super) last_sync: LastSync,
    operation: OperationTimes,
    /// As the cluster has reported it, because the end of an overlay is no change there.
    sync: Option<SyncStatus>,
    /// It is `None` during an outage, whose end is no change of the health.
    health: Option<HealthStatus>,
}

impl Before {
    pub(super) fn of(application: &Object) -> Self {
        let overview = Application::of(application).overview();
        let health = if overview.outage().is_some() { None } else { overview.health.clone() };
        Self {
            last_sync: LastSync::of(application),
            operation: overview.last_operation.clone(),
            sync: overview.reported_sync.clone(),
            health,
        }
    }

    /// Returns the reason and the note of each routine Event for a status that has been `written`. `ended` is the phase of the sync
    /// that has ended with that write, if one has.
    pub(super) fn steps_to(
        &self,
        written: &Object,
        ended: Option<&OperationPhase>,
    ) -> Vec<(&'static str, String)> {
        let application = Application::of(written);
        let overview = application.overview();
        let mut steps = Vec::new();

        let has_started = overview.last_operation.started > self.operation.started;
        let has_succeeded = ended == Some(&OperationPhase::Succeeded);
        let status = application.status();
        if (has_started || has_succeeded)
            && !overview.last_operation.is_dry_run
            && let Some(state) = status.operation_state()
        {
            let operation = state.operation();
            let revisions =
                state.sync_result().map_or_else(|| operation.sync().revisions(), |it| it.revisions());
            let revisions = revisions.iter().map(short).collect::<Vec<_>>().join(", ");
            // Argo CD's server has recorded the start of a user's sync at the control plane.
            if has_started && operation.is_automated() && !operation.is_progressive_sync() {
                steps.push(("OperationStarted", format!("Initiated automated sync to '{revisions}'")));
            }
            if has_succeeded {
                let what = if operation.sync().is_selective() { "Partial sync" } else { "Sync" };
                steps.push(("OperationCompleted", format!("{what} operation to {revisions} succeeded")));
            }
        }
        if let (Some(old), Some(new)) = (&self.sync, &overview.reported_sync)
            && old != new
        {
            steps.push(("ResourceUpdated", format!("Updated sync status: {old} -> {new}")));
        }
        if let (Some(old), Some(new), None) = (&self.health, &overview.health, overview.outage())
            && old != new
        {
            steps.push(("ResourceUpdated", format!("Updated health status: {old} -> {new}")));
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::argocd::overlay::{Overlay, OwedRefresh, Refresh, Reported, Unknown, compose};

    use super::*;

    fn application(sync: &str, health: &str, second: u8, is_automated: bool) -> Object {
        let operation = json!({"sync": {"revision": "a1"}, "initiatedBy": {"automated": is_automated}});
        let state = json!({"startedAt": format!("2026-01-01T00:00:0{second}Z"), "operation": operation});
        let status = json!({"sync": {"status": sync}, "health": {"status": health}, "operationState": state});
        serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap()
    }

    #[test]
    fn only_what_is_new_becomes_an_event() {
        let before = Before::of(&application("Synced", "Healthy", 1, true));
        let succeeded = Some(OperationPhase::Succeeded);
        for (written, ended, expected) in [
            (application("Synced", "Healthy", 1, true), None, vec![]),
            (application("Synced", "Healthy", 2, true), None, vec!["Initiated automated sync to 'a1'"]),
            (application("Synced", "Healthy", 2, false), succeeded, vec!["Sync operation to a1 succeeded"]),
            (
                application("Synced", "Degraded", 1, true),
                None,
                vec!["Updated health status: Healthy -> Degraded"],
            ),
            (
                application("OutOfSync", "Healthy", 1, true),
                None,
                vec!["Updated sync status: Synced -> OutOfSync"],
            ),
        ] {
            let steps = before.steps_to(&written, ended.as_ref());
            assert_eq!(Vec::from_iter(steps.iter().map(|(_, note)| note.as_str())), expected);
        }
    }

    #[test]
    fn end_of_an_overlay_is_no_change_of_the_sync_status() {
        let reported = application("Synced", "Healthy", 1, true);
        let unknown = Unknown { outage: None, hides_revisions: false };
        let owed = OwedRefresh { kind: Refresh::Normal, since: jiff::Timestamp::UNIX_EPOCH };
        let overlay = Overlay { unknown: Some(unknown), owed_refresh: Some(owed), ..Overlay::default() };
        let shown =
            Object { status: compose(&Reported(reported.status.clone()), &overlay), ..reported.clone() };
        assert_eq!(Application::of(&shown).overview().sync, Some(SyncStatus::Unknown));

        let before = Before::of(&shown);
        assert_eq!(before.steps_to(&reported, None), []);
        let changed = before.steps_to(&application("OutOfSync", "Healthy", 1, true), None);
        assert_eq!(changed, [("ResourceUpdated", "Updated sync status: Synced -> OutOfSync".to_owned())]);
    }
}
