//! Decides which writes of an Application may wait while the control plane's API server is busy.
//!
//! A commit gives a new revision to every Application of its repository, also to those whose manifests it does not change. Such
//! a status says of the cluster only what the stored one says already.

use tiphys_model::Object;
use tiphys_model::argocd::{Application, HealthStatus, Status, SyncStatus, annotation, is_generated};
use tiphys_model::object::ObjectExt as _;

use super::ownership::Decision;
use super::quiet;

/// Returns true if the decision changes only the revisions or the time of an Application's last comparison, and neither a user
/// nor a controller of Argo CD waits for those.
pub fn may_wait(existing: &Object, decision: &Decision) -> bool {
    changes_only_revision(existing, decision) && !is_awaited(existing)
}

/// Returns true if the decision changes the revisions or the time of an Application's last comparison, and nothing else. The
/// checksum annotation of a copy does not count, because it changes with the status.
pub fn changes_only_revision(existing: &Object, decision: &Decision) -> bool {
    let Decision::Replace(next) = decision else { return false };
    let compared_metadata = |application: &Object| {
        let mut metadata = application.metadata.clone();
        metadata.annotations.get_or_insert_default().remove(annotation::CHECKSUMS);
        metadata
    };
    existing.status != next.status
        && existing.data == next.data
        && compared_metadata(existing) == compared_metadata(next)
        && Application::of(existing).status().is_same_but_for_revision(&Application::of(next).status())
}

/// Returns true if somebody may be waiting for the next comparison of a stored Application.
fn is_awaited(application: &Object) -> bool {
    let status = Application::of(application).status();
    quiet::has_request(application)
        || quiet::settled_at(&status).is_none()
        || application.is_deleting()
        // A new revision makes a progressive sync look at a finished step again. Only a step that is synced and healthy passes
        // either way; any other has to hold the later steps back (`UpdateApplicationSetApplicationStatus`, Argo CD 3.4 to 3.6).
        || (is_generated(application) && !is_synced_and_healthy(&status))
}

fn is_synced_and_healthy(status: &Status<'_>) -> bool {
    status.sync().status() == Some(SyncStatus::Synced)
        && status.health().status() == Some(HealthStatus::Healthy)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const SYNCED_AT: &str = "2026-01-01T00:00:00Z";
    const LATER: &str = "2026-01-02T00:00:00Z";

    /// Returns a synced and healthy Application, with values set at paths whose steps are separated by spaces.
    fn application(changes: &[(&str, Value)]) -> Object {
        let mut application = json!({
            "metadata": {"name": "a"},
            "spec": {"project": "p"},
            "status": {
                "sync": {"status": "Synced", "revision": "first", "comparedTo": {"source": {"path": "a"}}},
                "health": {"status": "Healthy"},
                "operationState": {"phase": "Succeeded", "finishedAt": SYNCED_AT},
                "reconciledAt": "2026-01-01T00:00:01Z",
            },
        });
        for (path, value) in changes {
            *path.split(' ').fold(&mut application, |part, step| &mut part[step]) = value.clone();
        }
        serde_json::from_value(application).unwrap()
    }

    fn replacement(changes: &[(&str, Value)]) -> Decision {
        Decision::Replace(Box::new(application(changes)))
    }

    fn commit() -> (&'static str, Value) {
        ("status sync revision", json!("second"))
    }

    #[test]
    fn commit_may_wait_unless_more_has_changed() {
        for (path, value, expected) in [
            ("status reconciledAt", json!(LATER), true),
            ("status sync revisions", json!(["b", "c"]), true),
            ("metadata annotations tiphys.io/seal", json!("1.2"), true),
            ("status sync status", json!("OutOfSync"), false),
            ("status sync comparedTo source path", json!("b"), false),
            ("status health status", json!("Degraded"), false),
            ("status conditions", json!([{"type": "ComparisonError"}]), false),
            ("status resources", json!([{"kind": "Service"}]), false),
            ("status operationState phase", json!("Running"), false),
            ("status fieldOfLaterRelease", json!(1), false),
            ("spec project", json!("other"), false),
            ("operation", json!({"sync": {}}), false),
            ("metadata labels team", json!("blue"), false),
        ] {
            let decision = replacement(&[commit(), (path, value)]);
            assert_eq!(may_wait(&application(&[]), &decision), expected, "{path}");
        }
    }

    #[test]
    fn commit_may_wait_unless_it_is_awaited() {
        let generated = || {
            let owner = json!({"apiVersion": "v1", "kind": "ApplicationSet", "name": "set", "uid": "u"});
            ("metadata ownerReferences", json!([owner]))
        };
        let out_of_sync = || ("status sync status", json!("OutOfSync"));
        for (mut state, expected) in [
            (vec![], true),
            (vec![out_of_sync()], true),
            (vec![("status operationState", Value::Null)], true),
            (vec![generated()], true),
            (vec![generated(), out_of_sync()], false),
            (vec![generated(), ("status health status", json!("Degraded"))], false),
            (vec![("operation", json!({"sync": {}}))], false),
            (vec![("metadata annotations argocd.argoproj.io/refresh", json!("normal"))], false),
            (vec![("metadata deletionTimestamp", json!(LATER))], false),
            (vec![("status reconciledAt", json!(SYNCED_AT))], false),
            (vec![("status reconciledAt", Value::Null)], false),
            (vec![("status reconciledAt", Value::Null), ("status operationState", Value::Null)], false),
        ] {
            let existing = application(&state);
            state.push(commit());
            assert_eq!(may_wait(&existing, &replacement(&state)), expected, "{state:?}");
        }
    }

    #[test]
    fn end_of_a_refresh_or_of_an_outage_may_not_wait() {
        for before in [
            ("metadata annotations argocd.argoproj.io/refresh", json!("normal")),
            ("status conditions", json!([{"type": "ClusterUnreachableError"}])),
        ] {
            assert!(!may_wait(&application(&[before]), &replacement(&[commit()])));
        }
    }

    #[test]
    fn write_without_new_status_is_no_new_revision() {
        let existing = application(&[]);
        let resealed = replacement(&[("metadata annotations tiphys.io/seal", json!("1.2"))]);
        for decision in [Decision::Nothing, Decision::Delete, resealed] {
            assert!(!changes_only_revision(&existing, &decision), "{decision:?}");
        }
    }
}
