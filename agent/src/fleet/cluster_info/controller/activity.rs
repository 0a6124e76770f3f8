//! Reads from Applications which requests wait for the application controller, and whether it has written. No I/O.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::argocd::{Application, OperationPhase};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::annotations::has_refresh;

/// Work that a running controller takes up within moments, with the name of its Application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Refresh(String),
    /// An operation that the controller has not started. A running one is no request, because it may wait for a hook or a sync
    /// window for any time.
    Sync(String),
    FirstComparison(String),
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refresh(name) => write!(f, "a refresh of {name}"),
            Self::Sync(name) => write!(f, "a sync of {name}"),
            Self::FirstComparison(name) => write!(f, "the first comparison of {name}"),
        }
    }
}

/// Returns the request that waits on an Application, or `None` if it has none or the controller may rightly ignore it.
///
/// The controller always watches its `own_namespace`. That it watches another one is known only from a status that it has
/// written there.
pub(super) fn request(object: &Object, own_namespace: &str) -> Option<Request> {
    let application = Application::of(object);
    if application.skips_reconcile() || object.is_deleting() {
        return None;
    }
    let name = || object.name().to_owned();
    if !has_been_seen(application) {
        return (object.namespace() == own_namespace).then(|| Request::FirstComparison(name()));
    }
    if has_refresh(object) {
        return Some(Request::Refresh(name()));
    }
    has_unstarted_operation(application).then(|| Request::Sync(name()))
}

/// Returns true if the controller has made the change from `old` to `new`.
///
/// Not every change of a status counts. The agent and Argo CD's server also write the state of operations: they remove it,
/// set the phase `Terminating`, or fail an operation that they do not start.
pub(super) fn is_write_of_controller(old: &Object, new: &Object) -> bool {
    // For an invalid spec, the controller removes the annotation and changes nothing else.
    if has_refresh(old) && !has_refresh(new) {
        return true;
    }
    if old.status == new.status {
        return false;
    }

    let before = Application::of(old).status();
    let after = Application::of(new).status();
    let has_compared = is_set_anew(before.reconciled_at(), after.reconciled_at())
        || is_set_anew(before.sync().status(), after.sync().status())
        || is_set_anew(before.health().status(), after.health().status());
    if has_compared {
        return true;
    }
    let state = after.operation_state().filter(|state| state.phase() != Some(OperationPhase::Terminating));
    Application::of(old).has_operation() && is_set_anew(before.operation_state(), state)
}

/// Returns true if a running controller is certain to answer a new refresh of this Application.
pub(super) fn can_be_probed(object: &Object) -> bool {
    let application = Application::of(object);
    !application.skips_reconcile()
        && !object.is_deleting()
        && !has_refresh(object)
        && has_been_seen(application)
}

/// Returns the Application on which a refresh tests the controller. One without automated sync is preferred, because its
/// refresh cannot deploy a commit.
pub(super) fn choose_probe(applications: &[Arc<Object>], own_namespace: &str) -> Option<ResourceKey> {
    let candidates = applications.iter().filter(|object| can_be_probed(object));
    let best = candidates.min_by_key(|object| {
        let is_automated = Application::of(object).spec().sync_policy().automated().is_some();
        (is_automated, object.namespace() != own_namespace)
    })?;
    Some(best.key(Kind::Application))
}

/// Returns the time of the newest comparison, or `None` if no Application has one. This reads every status.
pub(super) fn last_comparison(applications: &[Arc<Object>]) -> Option<Timestamp> {
    applications.iter().filter_map(|object| Application::of(object).status().reconciled_at()).max()
}

/// Returns the age of the newest comparison, or zero if no Application has one.
pub(super) fn time_since_last_comparison(applications: &[Arc<Object>], now: Timestamp) -> Duration {
    let newest = last_comparison(applications);
    newest.and_then(|newest| Duration::try_from(now.duration_since(newest)).ok()).unwrap_or_default()
}

/// Returns true if the controller has ever written a sync status. For an invalid spec it writes `Unknown`, and no
/// `reconciledAt`. Argo CD's server creates Applications with an empty one.
fn has_been_seen(application: Application<'_>) -> bool {
    application.sync_status().is_some_and(|status| !status.as_str().is_empty())
}

fn has_unstarted_operation(application: Application<'_>) -> bool {
    application.has_operation() && application.operation_phase().is_none_or(|phase| phase.has_ended())
}

/// Returns true if a field has a value `after` a change, and did not have that value `before`.
fn is_set_anew<T: PartialEq>(before: Option<T>, after: Option<T>) -> bool {
    after.is_some() && after != before
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::argocd::annotation;

    use super::*;

    const OWN: &str = "argocd";

    /// Returns the Application `shop`, which Argo CD has compared at noon.
    fn compared() -> Object {
        let mut object = Object::default();
        object.metadata.name = Some("shop".to_owned());
        object.metadata.namespace = Some(OWN.to_owned());
        with_status(object, json!({"sync": {"status": "Synced"}, "reconciledAt": "2026-01-01T12:00:00Z"}))
    }

    fn with_status(mut object: Object, status: Value) -> Object {
        object.set_field("status", Some(status));
        object
    }

    fn with_status_field(mut object: Object, field: &str, value: Value) -> Object {
        object.edit_status(|status| status[field] = value);
        object
    }

    fn with_phase(object: Object, phase: &str) -> Object {
        with_status_field(object, "operationState", json!({"phase": phase}))
    }

    fn with_operation(mut object: Object) -> Object {
        object.set_field("operation", Some(json!({"sync": {}})));
        object
    }

    fn with_refresh(mut object: Object) -> Object {
        object.annotate(annotation::REFRESH, "normal");
        object
    }

    fn skipped(mut object: Object) -> Object {
        object.annotate(annotation::SKIP_RECONCILE, "True");
        object
    }

    fn in_other_namespace(mut object: Object) -> Object {
        object.metadata.namespace = Some("team".to_owned());
        object
    }

    fn never_compared() -> Object {
        with_status(compared(), Value::Null)
    }

    fn invalid() -> Object {
        with_status(compared(), json!({"sync": {"status": "Unknown"}}))
    }

    #[test]
    fn request_counts_only_if_the_controller_must_answer() {
        let refresh = Some("a refresh of shop");
        let sync = Some("a sync of shop");
        let first = Some("the first comparison of shop");
        let cases = [
            (compared(), None),
            (invalid(), None),
            (with_refresh(compared()), refresh),
            (with_refresh(invalid()), refresh),
            (never_compared(), first),
            (with_status(compared(), json!({"sync": {"status": ""}})), first),
            (with_operation(compared()), sync),
            (with_operation(with_phase(compared(), "Succeeded")), sync),
            (with_operation(with_phase(compared(), "Running")), None),
            (with_operation(with_phase(compared(), "Terminating")), None),
            (skipped(with_refresh(compared())), None),
            (skipped(never_compared()), None),
            (in_other_namespace(with_refresh(compared())), refresh),
            (in_other_namespace(with_refresh(never_compared())), None),
        ];
        for (object, expected) in cases {
            let found = request(&object, OWN).map(|request| request.to_string());
            assert_eq!(found.as_deref(), expected, "{object:?}");
        }
    }

    #[test]
    fn writes_of_the_controller_are_told_from_others() {
        let running = || with_operation(with_phase(compared(), "Running"));
        let compared_at = |time: Value| with_status_field(compared(), "reconciledAt", time);
        let cases = [
            (compared(), compared_at(json!("2026-01-01T12:03:00Z")), true),
            (compared(), with_status_field(compared(), "health", json!({"status": "Degraded"})), true),
            (never_compared(), invalid(), true),
            (with_refresh(invalid()), invalid(), true),
            (with_operation(compared()), running(), true),
            (running(), with_phase(compared(), "Failed"), true),
            (compared(), with_refresh(compared()), false),
            (compared(), compared_at(Value::Null), false),
            (with_phase(compared(), "Succeeded"), with_operation(compared()), false),
            (running(), with_phase(running(), "Terminating"), false),
            (compared(), with_phase(compared(), "Failed"), false),
        ];
        for (old, new, expected) in cases {
            assert_eq!(is_write_of_controller(&old, &new), expected, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn probe_prefers_application_without_automated_sync() {
        let mut automated = compared();
        automated.set_field("spec", Some(json!({"syncPolicy": {"automated": {}}})));
        let unfit = [never_compared(), skipped(compared()), with_refresh(compared())];
        let mut applications = Vec::from(unfit.map(Arc::new));
        assert_eq!(choose_probe(&applications, OWN), None);

        applications.push(Arc::new(automated));
        assert_eq!(choose_probe(&applications, OWN).unwrap().namespace, OWN);
        applications.push(Arc::new(in_other_namespace(compared())));
        assert_eq!(choose_probe(&applications, OWN).unwrap().namespace, "team");
    }

    #[test]
    fn silence_begins_with_the_newest_comparison() {
        let now: Timestamp = "2026-01-01T12:10:00Z".parse().unwrap();
        let newer = with_status_field(compared(), "reconciledAt", json!("2026-01-01T12:03:00Z"));
        let applications = [invalid(), newer, compared()].map(Arc::new);
        assert_eq!(time_since_last_comparison(&applications, now), Duration::from_mins(7));
        assert_eq!(time_since_last_comparison(&applications[..1], now), Duration::ZERO);
    }
}
