//! Decides whether the principal delays a deletion that has passed the limit, because of another Application of its cluster.
//!
//! - A rename is a creation and a deletion. If a rollout makes the new Application wait, the old one has to run until that
//!   has synced. The resources that keep their names then belong to the new one, and survive the deletion.
//! - The agent deletes dependents before their dependencies, but does not hear of a deletion that the limit holds.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use tiphys_model::Object;
use tiphys_model::argocd::project_of;
use tiphys_model::object::ObjectExt as _;

use crate::dependencies::{QUIET, depends_on};
use crate::pinning::Spec;
use crate::readiness::{Status, deployments};
use crate::sync::finalizers;

/// The new name of an Application is created at most this long before its deletion. An ApplicationSet creates all its new Applications
/// before it deletes any, and an app of apps may wait for a sync wave in between.
const RENAME_TIME: SignedDuration = SignedDuration::from_mins(10);

/// The state of one cluster's Applications at the principal.
pub trait Cluster {
    /// Returns the originals, including those that are being deleted.
    fn applications(&self) -> Vec<Arc<Object>>;

    /// Returns the name of the rollout that pins an Application, or would pin it if it were not being deleted.
    fn rollout_of(&self, application: &Object) -> Option<String>;

    /// Returns true if the Application is new to this rollout, which has yet to let the cluster deploy it.
    fn awaits_first_change(&self, application: &Object, rollout: &str) -> bool;

    /// Returns true if the Application's deletion has passed the limit, or a person has confirmed it.
    fn is_deletion_allowed(&self, application: &Object) -> bool;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delay {
    /// The creation or deletion that belongs to this one may still come. The delay ends within seconds, and is not shown.
    Moment,
    /// Another Application may be its new name. The text is the message for users. The original is sent without its deletion,
    /// so that its copy loses automated sync.
    Successor(String),
    /// The deletion of a dependent waits. The text is the message for users.
    Dependent(String),
}

/// Returns why the deletion of an original is not sent yet, or `None` if it may be. Only one that removes a workload is delayed.
pub fn delay(deleted: &Object, cluster: &impl Cluster, now: Timestamp) -> Option<Delay> {
    let deleted_at = deleted.metadata.deletion_timestamp.as_ref()?.0;
    if finalizers::cascade(deleted).is_empty() {
        return None;
    }
    let mut others = cluster.applications();
    others.retain(|other| project_of(other) == project_of(deleted));
    if let Some(message) = wait_for_successor(deleted, &others, cluster) {
        return Some(Delay::Successor(message));
    }

    let dependents = || others.iter().filter(|other| depends_on(other, deleted));
    let stays = |dependent: &&Arc<Object>| {
        !dependent.is_deleting()
            || !cluster.is_deletion_allowed(dependent)
            || wait_for_successor(dependent, &others, cluster).is_some()
    };
    let mut staying = dependents().filter(stays);
    if now.duration_since(deleted_at).abs() < QUIET {
        let may_get_partner = cluster.rollout_of(deleted).is_some() || staying.next().is_some();
        return may_get_partner.then_some(Delay::Moment);
    }
    let held = staying.find(|dependent| dependent.is_deleting())?.name();
    Some(Delay::Dependent(format!(
        "the workload keeps running until {held} is deleted, which depends on it; `tiphys apps {held}` says why that waits"
    )))
}

/// Returns the message for users if one of the `others` may be the new name of a deleted Application, and is not deployed yet.
fn wait_for_successor(deleted: &Object, others: &[Arc<Object>], cluster: &impl Cluster) -> Option<String> {
    let rollout = cluster.rollout_of(deleted)?;
    let deleted_at = deleted.metadata.deletion_timestamp.as_ref()?.0;
    let is_successor = |other: &&Arc<Object>| {
        let created = other.metadata.creation_timestamp.as_ref();
        created.is_some_and(|created| deleted_at.duration_since(created.0) <= RENAME_TIME)
            && !other.is_deleting()
            && (cluster.awaits_first_change(other, &rollout)
                || (cluster.rollout_of(other).as_ref() == Some(&rollout) && awaits_first_sync(other)))
    };
    let successor = others.iter().find(is_successor)?.name();
    Some(format!(
        "the workload keeps running until rollout {rollout} has deployed {successor} on this cluster, which may be its new name; \
         `tiphys apps {successor}` says why that waits"
    ))
}

/// Returns true until the first attempt of an automated sync has ended. One that fails may need a port or a host name that the old
/// workload still has, so its retries are not awaited.
fn awaits_first_sync(application: &Object) -> bool {
    let spec = Spec::of_application(application);
    let status = Status::of(application);
    let has_synced = status.is_synced(&spec) || !deployments::last_synced(application).is_empty();
    spec.is_automated() && !has_synced && !status.has_attempted_sync()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::argocd::annotation;

    use super::*;

    const DELETED_AT: i64 = 10_000;

    /// A cluster with one further Application.
    struct Other {
        application: Object,
        has_rollout: bool,
        /// True if its first change or its deletion waits.
        waits: bool,
    }

    impl Cluster for Other {
        fn applications(&self) -> Vec<Arc<Object>> {
            vec![Arc::new(self.application.clone())]
        }

        fn rollout_of(&self, _: &Object) -> Option<String> {
            self.has_rollout.then(|| "shop".to_owned())
        }

        fn awaits_first_change(&self, _: &Object, _: &str) -> bool {
            self.waits
        }

        fn is_deletion_allowed(&self, _: &Object) -> bool {
            !self.waits
        }
    }

    fn at(seconds_after_deletion: i64) -> Timestamp {
        Timestamp::from_second(DELETED_AT + seconds_after_deletion).unwrap()
    }

    fn application(name: &str, project: &str, created: i64, is_deleted: bool) -> Object {
        let metadata = json!({
            "name": name,
            "namespace": "argocd",
            "creationTimestamp": at(created),
            "deletionTimestamp": is_deleted.then(|| at(0)),
            "finalizers": ["resources-finalizer.argocd.argoproj.io"],
        });
        serde_json::from_value(json!({"metadata": metadata, "spec": {"project": project}})).unwrap()
    }

    fn outcome(cluster: &Other, age: i64) -> &'static str {
        match delay(&application("db", "shop", -9000, true), cluster, at(age)) {
            None => "goes",
            Some(Delay::Moment) => "pauses",
            Some(Delay::Successor(_) | Delay::Dependent(_)) => "waits",
        }
    }

    #[test]
    fn deletion_waits_only_for_a_successor_that_waits() {
        for (case, project, created, waits, age, expected) in [
            ("created first", "shop", -600, true, 9000, "waits"),
            ("deleted first", "shop", 5, true, 9000, "waits"),
            ("deployed", "shop", 0, false, 5, "goes"),
            ("a successor may still come", "shop", -9000, false, 4, "pauses"),
            ("created long before", "shop", -601, true, 5, "goes"),
            ("the new name is corrected later", "shop", 60, true, 90, "waits"),
            ("of another team", "pay", 0, true, 5, "goes"),
        ] {
            let application = application("database", project, created, false);
            assert_eq!(outcome(&Other { application, has_rollout: true, waits }, age), expected, "{case}");
        }
    }

    #[test]
    fn deletion_waits_for_the_first_sync_of_its_successor() {
        let sync = |phase, retries| json!({"operationState": {"phase": phase, "retryCount": retries, "operation": {"sync": {}}}});
        for (status, expected) in [
            (json!({}), "waits"),
            (sync("Running", 0), "waits"),
            (sync("Running", 1), "goes"),
            (sync("Failed", 0), "goes"),
            (json!({"sync": {"status": "Synced"}}), "goes"),
            (json!({"history": [{"revision": "a1"}]}), "goes"),
        ] {
            let mut application = application("database", "shop", 0, false);
            application.data["spec"]["syncPolicy"] = json!({"automated": {}});
            application.set_field("status", Some(status.clone()));
            assert_eq!(
                outcome(&Other { application, has_rollout: true, waits: false }, 60),
                expected,
                "{status}"
            );
        }
    }

    #[test]
    fn deletion_waits_for_a_dependent_that_the_limit_holds() {
        for (case, names, is_deleted, waits, age, expected) in [
            ("held", "db", true, true, 5, "waits"),
            ("named with its namespace", "argocd/db", true, true, 5, "waits"),
            ("not decided yet", "db", true, true, 1, "pauses"),
            ("allowed", "db", true, false, 0, "goes"),
            ("its deletion may still come", "db", false, true, 4, "pauses"),
            ("it stays", "db", false, true, 5, "goes"),
            ("no dependent", "other/db", true, true, 0, "goes"),
        ] {
            let mut application = application("web", "shop", -9000, is_deleted);
            application.annotate(annotation::DEPENDS_ON, names);
            assert_eq!(outcome(&Other { application, has_rollout: false, waits }, age), expected, "{case}");
        }
    }

    #[test]
    fn deletion_that_keeps_the_workload_never_waits() {
        let mut deleted = application("db", "shop", -9000, true);
        deleted.metadata.finalizers = None;
        let cluster =
            Other { application: application("database", "shop", 0, false), has_rollout: true, waits: true };
        assert_eq!(delay(&deleted, &cluster, at(0)), None);
    }
}
