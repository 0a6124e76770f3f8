//! Syncs that wait for their cluster: how old they are, and whether they are still wanted.

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{shows_queued_sync, split};
use tiphys_model::argocd::{Application, Operation};
use tiphys_model::object::ObjectExt as _;

use super::{Requested, id_of, is_running, last_operation, requested};

/// Prefix of the part of an ID that has the time of the request, in seconds since 1970.
const TIME_PREFIX: &str = "at";

/// Adds the time of a request to the unique part of its ID.
pub fn dated(unique: &str, requested_at: Timestamp) -> String {
    format!("{unique}.{TIME_PREFIX}{}", requested_at.as_second())
}

/// Returns the time in the ID of an Application's requested sync, or `None` if it has no ID, or one without a time.
pub fn requested_at(application: &Object) -> Option<Timestamp> {
    let Requested::WithId(id) = requested(application) else { return None };
    let seconds = id.split('.').find_map(|part| part.strip_prefix(TIME_PREFIX)?.parse().ok())?;
    Timestamp::from_second(seconds).ok()
}

/// Returns the sync that a user has requested, unless the control plane knows that the cluster has started it.
pub fn unstarted(application: &Object) -> Option<Operation<'_>> {
    let is_unstarted = match requested(application) {
        Requested::Nothing | Requested::Running => false,
        Requested::WithoutId => true,
        Requested::WithId(id) => {
            shows_queued_sync(application) || last_operation(application).and_then(id_of) != Some(id)
        }
    };
    if is_unstarted { Application::of(application).operation() } else { None }
}

/// Returns the sync from the control plane that waits for the controller on the cluster, if `application` at the control plane
/// does not request it any more. A sync that has started is left to end.
pub fn abandoned<'a>(application: &Object, on_cluster: &'a Object) -> Option<Operation<'a>> {
    let sync = Application::of(on_cluster).operation()?;
    let id = id_of(sync.json())?;
    let is_abandoned = on_cluster.origin_uid() == application.origin_uid()
        && !is_running(on_cluster)
        && requested(application) != Requested::WithId(id);
    is_abandoned.then_some(sync)
}

/// Returns true if the ApplicationSet controller requests a sync while the overlay replaces the reported sync status. The overlay
/// may have provoked that (`UpdateApplicationSetApplicationStatus`, Argo CD 3.4 to 3.6), so the request gets no ID, and is not sent.
pub fn is_provoked(application: &Object) -> bool {
    if !Application::of(application).operation().is_some_and(Operation::is_progressive_sync) {
        return false;
    }
    let (reported, overlay) = split(application);
    overlay.replaces_sync_status(&reported)
}

/// Returns an Application's operation, unless that is a [provoked](is_provoked) request. Such a one waits for the end of a hold,
/// so nothing that could end the hold may wait for it. It does count while it covers an operation that the cluster runs.
pub fn open_operation(application: &Object) -> Option<Operation<'_>> {
    let is_withheld =
        is_provoked(application) && unstarted(application).is_some() && !is_running(application);
    if is_withheld { None } else { Application::of(application).operation() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::argocd::field::{OPERATION, OPERATION_STATE};

    use super::super::{assign_id, has_taken, restore_id};
    use super::*;
    use crate::sync::ownership::Decision;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn application(value: Value) -> Object {
        serde_json::from_value(value).unwrap()
    }

    fn requested_in_second(second: i64) -> Object {
        let asked =
            application(json!({"metadata": {"name": "a"}, "operation": {"sync": {"revision": "b2"}}}));
        let Decision::Replace(named) = assign_id(&asked, None, &dated("unique", at(second))) else {
            panic!("it gets no ID")
        };
        *named
    }

    fn show_queued(application: &mut Object) {
        let message = "Queued until 1970-01-01T01:01:40Z: it is off";
        let state = json!({"phase": "Running", "message": message, "operation": application.data[OPERATION]});
        application.edit_status(|status| status[OPERATION_STATE] = state);
    }

    #[test]
    fn repeated_request_keeps_its_id() {
        let first = requested_in_second(100);
        let written = |revision: &str| {
            application(json!({"metadata": {"name": "a"}, "operation": {"sync": {"revision": revision}}}))
        };
        assert_eq!(restore_id(&written("b2"), &first), Some(Decision::Replace(Box::new(first.clone()))));
        assert_eq!(restore_id(&written("c3"), &first), None);
        assert_eq!(restore_id(&written("b2"), &written("b2")), None);
    }

    #[test]
    fn id_keeps_time_of_request() {
        assert_eq!(requested_at(&requested_in_second(100)), Some(at(100)));
        let asked = application(json!({"metadata": {"name": "a"}, "operation": {"sync": {}}}));
        let Decision::Replace(undated) = assign_id(&asked, None, "unique") else { panic!("it gets no ID") };
        assert_eq!((requested_at(&asked), requested_at(&undated)), (None, None));
    }

    #[test]
    fn queued_sync_is_neither_started_nor_taken() {
        let mut queued = requested_in_second(100);
        show_queued(&mut queued);
        let Requested::WithId(id) = requested(&queued) else { panic!("it is not requested") };
        assert!(unstarted(&queued).is_some() && !is_running(&queued));

        let mut state_only = queued.clone();
        state_only.set_field(OPERATION, None);
        assert!(!has_taken(&state_only, id));

        let mut started = queued.clone();
        started.edit_status(|status| status[OPERATION_STATE]["message"] = json!("waiting for a hook"));
        assert!(unstarted(&started).is_none() && is_running(&started));
    }

    #[test]
    fn only_unstarted_sync_without_request_is_abandoned() {
        let sent = requested_in_second(100);
        let mut failed = sent.clone();
        failed.set_field(OPERATION, None);
        let mut queued = sent.clone();
        show_queued(&mut queued);
        let mut started = sent.clone();
        started.edit_status(|status| status[OPERATION_STATE] = json!({"phase": "Running"}));
        let mut of_other_uid = sent.clone();
        of_other_uid.metadata.uid = Some("other".to_owned());
        let own = application(json!({"metadata": {"name": "a"}, "operation": {"sync": {}}}));
        for (case, shown, on_cluster, expected) in [
            ("failed", &failed, &sent, true),
            ("followed by another request", &requested_in_second(200), &sent, true),
            ("requested", &sent, &sent, false),
            ("queued", &queued, &sent, false),
            ("started", &failed, &started, false),
            ("the cluster's own", &failed, &own, false),
            ("of another Application", &failed, &of_other_uid, false),
        ] {
            assert_eq!(abandoned(shown, on_cluster).is_some(), expected, "{case}");
        }
    }
}
