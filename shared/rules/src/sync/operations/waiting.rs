//! Syncs that wait for their cluster: how old they are, how the control plane shows a queued one, and when one comes too late.
//!
//! Only an age travels to the cluster, never a time, because the clocks of edge clusters are often wrong.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tiphys_model::Object;
use tiphys_model::argocd::field::{OPERATION, OPERATION_STATE, RECONCILED_AT};
use tiphys_model::argocd::{
    self, Application, Operation, OperationPhase, OperationState, Revisions, Sources, Status,
};
use tiphys_model::object::ObjectExt as _;

use super::{
    Requested, ended_state, equal_ignoring_empty_fields, id_of, is_running, last_operation, requested,
};

/// Prefix of the part of an ID that has the time of the request, in seconds since 1970.
const TIME_PREFIX: &str = "at";
/// The message in the operation state of a queued sync begins with this text, which tells it from one that Argo CD runs.
const QUEUED: &str = "Queued until ";
/// The message of a sync that the agent fails because it comes too late begins with this text.
const SUPERSEDED: &str = "this sync was not started, because it would undo the sync that the cluster began";
/// A sync on the cluster counts as newer than a request only if it began this much later. Times have whole seconds, and the
/// agent and Argo CD may run on different nodes.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_secs(2);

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
            is_queued(application) || last_operation(application).and_then(id_of) != Some(id)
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

/// Returns true if an Application's operation state is not from Argo CD, but shows a queued sync.
pub fn is_queued(application: &Object) -> bool {
    Application::of(application).operation_message().starts_with(QUEUED)
}

/// Returns the time limit of an Application's requested sync, or `None` unless that very sync is shown as queued.
pub fn queued_until(application: &Object) -> Option<Timestamp> {
    let Requested::WithId(id) = requested(application) else { return None };
    let rest = Application::of(application).operation_message().strip_prefix(QUEUED)?;
    let (until, _cause) = rest.split_once(": ")?;
    let is_same_sync = last_operation(application).and_then(id_of) == Some(id);
    if is_same_sync { until.parse().ok() } else { None }
}

/// Shows an Application's requested sync as queued. It gets the phase `Running`, because Argo CD's server terminates only
/// operations that have a state. `cause` says why the cluster cannot start it.
pub fn show_queued(application: &mut Object, since: Timestamp, until: Timestamp, cause: &str) {
    let Some(operation) = Application::of(application).operation() else { return };
    let until = argocd::time_text(until);
    let state = json!({
        "operation": operation.json(),
        "phase": OperationPhase::Running,
        "message": format!("{QUEUED}{until}: {cause}"),
        "startedAt": argocd::time_text(since),
    });
    application.edit_status(|status| status[OPERATION_STATE] = state);
}

/// Ends a sync at the control plane that its cluster has not started: removes the request, and records `phase` and `message`.
pub fn end(application: &mut Object, phase: &OperationPhase, message: &str, now: Timestamp) {
    let view = Application::of(application);
    let Some(operation) = view.operation().or_else(|| view.last_operation()) else { return };
    let state = ended_state(operation.json(), phase, message, now);
    application.set_field(OPERATION, None);
    application.edit_status(|status| {
        status[OPERATION_STATE] = state;
        // `argocd app sync` returns only after a comparison that is not older than the end of the operation.
        status[RECONCILED_AT] = json!(argocd::time_text(now));
    });
}

/// Returns why a sync that was requested `age` ago must not start on the cluster's Application, or `None` if it may.
///
/// It must not start if the cluster itself has begun a sync of something else since the request, because it would undo that.
/// Syncs from the control plane do not count: they arrive in the order of their requests.
pub fn superseded(
    on_cluster: &Object,
    request: Operation<'_>,
    age: Duration,
    now: Timestamp,
) -> Option<String> {
    let requested_at = now.checked_sub(age).ok()?;
    let status = Application::of(on_cluster).status();
    let last = status.operation_state()?;
    let started_at: Timestamp = last.started_at().parse().ok()?;

    let is_newer = started_at.duration_since(requested_at) >= CLOCK_TOLERANCE;
    // A start in the future comes from a wrong clock, and says nothing about the order.
    let is_past = started_at.duration_since(now) <= CLOCK_TOLERANCE;
    let is_clusters_own = id_of(last.operation().json()).is_none();
    let both_deploy = !last.operation().sync().is_dry_run() && !request.sync().is_dry_run();
    if !is_newer || !is_past || !is_clusters_own || !both_deploy {
        return None;
    }
    if deploys_the_same(last, request)
        || follows_automated_sync(&status, last, request)
        || is_repetition(&status, last, requested_at)
    {
        return None;
    }
    Some(format!("{SUPERSEDED} after its request, at {started_at}. Sync again if you still want it"))
}

/// Returns true for the messages of [`superseded`].
pub fn is_superseded_message(message: &str) -> bool {
    message.starts_with(SUPERSEDED)
}

/// Returns true if `request` asks for the state that the `last` sync has deployed.
fn deploys_the_same(last: OperationState<'_>, request: Operation<'_>) -> bool {
    last.sync_result().is_some_and(|deployed| asks_for(request, deployed.revisions(), deployed.sources()))
}

/// Returns true if the `last` sync was automated, and `request` asks for the state of the last comparison, which automated sync
/// would deploy next. A sync by hand may have left that state on purpose, as a rollback does.
fn follows_automated_sync(status: &Status<'_>, last: OperationState<'_>, request: Operation<'_>) -> bool {
    let comparison = status.sync();
    let Some(compared) = comparison.compared_to() else { return false };
    last.operation().is_automated() && asks_for(request, comparison.revisions(), compared.sources())
}

/// Returns true if the `last` sync has deployed the state that the cluster already had at `requested_at`, as a self-heal does.
fn is_repetition(status: &Status<'_>, last: OperationState<'_>, requested_at: Timestamp) -> bool {
    let before = status.history().rfind(|entry| entry.started_at().is_some_and(|at| at <= requested_at));
    let (Some(before), Some(deployed)) = (before, last.sync_result()) else { return false };
    before.revisions().iter().eq(deployed.revisions().iter())
        && are_equal(before.sources(), deployed.sources())
}

/// Returns true if `request` names these revisions, and no other sources than these.
fn asks_for(request: Operation<'_>, revisions: Revisions<'_>, sources: Sources<'_>) -> bool {
    let sync = request.sync();
    let names_revisions = sync.revisions().iter().len() > 0;
    let names_sources = sync.sources().iter().len() > 0;
    names_revisions
        && sync.revisions().iter().eq(revisions.iter())
        && (!names_sources || are_equal(sync.sources(), sources))
}

fn are_equal(one: Sources<'_>, other: Sources<'_>) -> bool {
    let mut pairs = one.iter().zip(other.iter());
    one.iter().len() == other.iter().len()
        && pairs.all(|(one, other)| equal_ignoring_empty_fields(Some(one.json()), Some(other.json())))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::{assign_id, has_taken, merge_status};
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
        show_queued(&mut queued, at(100), at(3700), "it is off");
        assert_eq!(
            Application::of(&queued).operation_message(),
            "Queued until 1970-01-01T01:01:40Z: it is off"
        );
        let Requested::WithId(id) = requested(&queued) else { panic!("it is not requested") };
        assert!(unstarted(&queued).is_some() && !is_running(&queued));

        assert_eq!(queued_until(&queued), Some(at(3700)));

        // A pause holds the request back, while the cluster reports its last sync.
        let older =
            application(json!({"metadata": {}, "status": {"operationState": {"phase": "Succeeded"}}}));
        let merged = Object { status: merge_status(&queued, &older), ..queued.clone() };
        assert_eq!(queued_until(&merged), Some(at(3700)));

        let mut replaced = queued.clone();
        replaced.set_field(OPERATION, requested_in_second(200).field(OPERATION).cloned());
        assert_eq!(queued_until(&replaced), None);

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
        end(&mut failed, &OperationPhase::Error, "it is off", at(160));
        let mut queued = sent.clone();
        show_queued(&mut queued, at(100), at(3700), "it is off");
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

    #[test]
    fn ended_sync_lets_argocd_command_return() {
        let mut ended = requested_in_second(100);
        end(&mut ended, &OperationPhase::Error, "it is off", at(160));
        let status = Application::of(&ended).status();
        let state = status.operation_state().unwrap();
        assert!(!Application::of(&ended).has_operation());
        assert_eq!((state.phase(), state.message()), (Some(OperationPhase::Error), "it is off"));
        assert_eq!(state.operation().sync().revisions().single(), "b2");
        assert_eq!((state.finished_at(), status.reconciled_at()), (Some(at(160)), Some(at(160))));
    }

    #[test]
    fn only_newer_sync_of_something_else_supersedes() {
        let source = json!({"repoURL": "r", "path": "x"});
        let own = json!({"sync": {}});
        let from_control_plane = requested_in_second(1).data["operation"].clone();
        let older = json!({"revision": "b2"});
        // The request is from second 1,000. The cluster's last sync has deployed c3.
        for (case, request, started, last, is_superseded) in [
            ("newer", &older, 1500, &own, true),
            ("just newer", &older, 1002, &own, true),
            ("within the tolerance", &older, 1001, &own, false),
            ("older", &older, 900, &own, false),
            ("a clock that is slightly ahead", &older, 2002, &own, true),
            ("in the future", &older, 2003, &own, false),
            ("from the control plane", &older, 1500, &from_control_plane, false),
            ("a dry run", &older, 1500, &json!({"sync": {"dryRun": true}}), false),
            ("for a dry run", &json!({"revision": "b2", "dryRun": true}), 1500, &own, false),
            ("the same revision", &json!({"revision": "c3"}), 1500, &own, false),
            ("the same source", &json!({"revision": "c3", "source": source}), 1500, &own, false),
            ("another source", &json!({"revision": "c3", "source": {"path": "y"}}), 1500, &own, true),
            ("no revision", &json!({}), 1500, &own, true),
        ] {
            let result = json!({"revision": "c3", "source": source});
            let state = json!({"operation": last, "startedAt": at(started), "syncResult": result});
            let on_cluster = application(json!({"metadata": {}, "status": {"operationState": state}}));
            let request = json!({"sync": request});
            let why = superseded(&on_cluster, Operation::new(&request), Duration::from_secs(1000), at(2000));
            assert_eq!(why.is_some(), is_superseded, "{case}");
        }
    }

    #[test]
    fn sync_that_undoes_nothing_is_not_superseded() {
        let source = json!({"repoURL": "r", "path": "x"});
        let entry = |revision: &str, second: i64| json!({"revision": revision, "source": source, "deployStartedAt": at(second), "deployedAt": at(second + 20)});
        let other_source = json!({"revision": "c3", "source": {"path": "y"}, "deployedAt": at(900)});
        // The request for b2 is from second 1,000. The cluster has synced c3 in second 1,500.
        for (case, is_automated, compared, history, is_superseded) in [
            ("a self-heal", true, "c3", json!([entry("a1", 100), entry("c3", 900)]), false),
            ("a self-heal of a sync that was running", true, "c3", json!([entry("c3", 990)]), false),
            ("a self-heal of a newer commit", true, "c3", json!([entry("a1", 900), entry("c3", 1200)]), true),
            ("a rollback", false, "c3", json!([entry("c3", 100), entry("a1", 900)]), true),
            ("a changed source", true, "c3", json!([other_source]), true),
            ("no history", true, "c3", json!([]), true),
            ("the compared revision", true, "b2", json!([]), false),
            ("the compared revision after a sync by hand", false, "b2", json!([]), true),
        ] {
            let state = json!({
                "operation": {"sync": {}, "initiatedBy": {"automated": is_automated}},
                "startedAt": at(1500),
                "syncResult": {"revision": "c3", "source": source},
            });
            let sync = json!({"revision": compared, "comparedTo": {"source": source}});
            let status = json!({"operationState": state, "sync": sync, "history": history});
            let on_cluster = application(json!({"metadata": {}, "status": status}));
            let request = json!({"sync": {"revision": "b2", "source": source}});
            let why = superseded(&on_cluster, Operation::new(&request), Duration::from_secs(1000), at(2000));
            assert_eq!(why.is_some_and(|why| is_superseded_message(&why)), is_superseded, "{case}");
        }
    }
}
