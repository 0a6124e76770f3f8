//! Sync and health status of the agents' Applications.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use tiphys_core::model::argocd::{self, CHILD_WARNING, HealthStatus, STALE_WARNING, SyncStatus, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Object};
use tiphys_rollouts::dependencies;

use crate::servers::Principal;

/// The error of an Application is cut to this many characters.
const MAX_ERROR_LENGTH: usize = 300;

/// The numbers of an agent's Applications, by their status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub(super) struct ApplicationCounts {
    total: usize,
    synced: usize,
    out_of_sync: usize,
    degraded: usize,
    /// The number of Applications that are Degraded, Missing or OutOfSync, or have an error, stale manifests or a broken child.
    problems: usize,
}

#[derive(Debug, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub(super) struct Application {
    namespace: String,
    name: String,
    project: String,
    /// The sync status: `Synced`, `OutOfSync` or `Unknown`.
    sync: String,
    /// The health: `Healthy`, `Progressing`, `Degraded`, `Suspended`, `Missing` or `Unknown`.
    health: String,
    /// The revision of each of the Application's sources, separated by commas.
    revision: String,
    /// The message about a failed comparison or sync, about stale manifests or children with problems, or about a degraded resource.
    error: Option<String>,
    /// The message about its dependencies: which one it waits for, or why their order is not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    dependencies: Option<String>,
}

impl ApplicationCounts {
    fn add(&mut self, application: &Object) {
        self.total += 1;
        match sync_status(application) {
            SyncStatus::Synced => self.synced += 1,
            SyncStatus::OutOfSync => self.out_of_sync += 1,
            SyncStatus::Unknown | SyncStatus::Other(_) => {}
        }
        if health_status(application) == HealthStatus::Degraded {
            self.degraded += 1;
        }
        if has_problem(application) {
            self.problems += 1;
        }
    }
}

impl<'a> FromIterator<&'a Object> for ApplicationCounts {
    fn from_iter<I: IntoIterator<Item = &'a Object>>(applications: I) -> Self {
        let mut counts = Self::default();
        for application in applications {
            counts.add(application);
        }
        counts
    }
}

/// Returns the sync status of an Application, which is `Unknown` if it has none yet.
pub(super) fn sync_status(application: &Object) -> SyncStatus {
    argocd::Application::of(application).sync_status().unwrap_or(SyncStatus::Unknown)
}

/// Returns the health of an Application, which is `Unknown` if it has none yet.
pub(super) fn health_status(application: &Object) -> HealthStatus {
    argocd::Application::of(application).health_status().unwrap_or(HealthStatus::Unknown)
}

/// Returns the revision of each source that an Application was last compared with. The list is empty before the first
/// comparison.
pub(super) fn revisions(application: &Object) -> Vec<&str> {
    argocd::Application::of(application).compared_revisions().iter().collect()
}

/// Returns true if an Application is degraded, missing or out of sync, or has an error, stale manifests or a child with problems.
pub(super) fn has_problem(application: &Object) -> bool {
    !argocd::Application::of(application).problems().is_empty()
}

/// Returns the error of an Application, or else the warning of its agent, or else the reason why it is degraded. This can
/// parse a large part of the status, so it is too slow to call for all Applications.
pub(super) fn message(application: &Object) -> Option<String> {
    if let Some(error) = error(application) {
        return Some(error);
    }
    for kind in [CHILD_WARNING, STALE_WARNING] {
        if let Some(warning) = argocd::Application::of(application).condition(kind) {
            return Some(shorten(warning.message()));
        }
    }
    if health_status(application) != HealthStatus::Degraded {
        return None;
    }

    // Argo CD 3 has the health of single resources only with `controller.resource.health.persist`.
    let status = argocd::Application::of(application).status();
    let of_resources = status.resources().map(|resource| resource.health());
    let explained = std::iter::once(status.health())
        .chain(of_resources)
        .find(|health| health.status() == Some(HealthStatus::Degraded) && !health.message().is_empty())?;
    Some(shorten(explained.message()))
}

/// Returns the message of an Application's first error condition, or else that of its last sync if that has failed.
fn error(application: &Object) -> Option<String> {
    let application = argocd::Application::of(application);
    if let Some(condition) = application.conditions().find(|condition| condition.is_error()) {
        return Some(shorten(condition.message()));
    }
    if !application.operation_phase()?.has_failed() {
        return None;
    }
    match application.operation_message() {
        "" => None,
        message => Some(shorten(message)),
    }
}

pub(super) fn dependency_message(application: &Object) -> Option<String> {
    dependencies::message(application).map(shorten)
}

fn shorten(message: &str) -> String {
    message.chars().take(MAX_ERROR_LENGTH).collect()
}

/// Counts the Applications of each agent by their status.
pub(super) fn count(principal: &Principal) -> BTreeMap<AgentName, ApplicationCounts> {
    let mut counts = BTreeMap::<_, ApplicationCounts>::new();
    for (agent, application) in principal.applications.all() {
        counts.entry(agent).or_default().add(&application);
    }
    counts
}

pub(super) fn of_agent(principal: &Principal, name: &AgentName) -> Vec<Arc<Object>> {
    principal
        .applications
        .all()
        .filter(|(agent, _)| agent == name)
        .map(|(_, application)| application)
        .collect()
}

/// Returns at most `limit` Applications: first the degraded ones, then those with other problems, then those that are not
/// synced, and then the rest.
pub(super) fn worst_first(mut applications: Vec<Arc<Object>>, limit: usize) -> Vec<Application> {
    // `false` sorts before `true`.
    applications.sort_by_cached_key(|application| {
        let is_degraded = health_status(application) == HealthStatus::Degraded;
        let is_synced = sync_status(application) == SyncStatus::Synced;
        (!is_degraded, !has_problem(application), is_synced)
    });
    let listed = applications.into_iter().take(limit);
    listed
        .map(|application| Application {
            namespace: application.namespace().to_owned(),
            name: application.name().to_owned(),
            project: project_of(&application).to_owned(),
            sync: sync_status(&application).into(),
            health: health_status(&application).into(),
            revision: revisions(&application).join(","),
            error: message(&application),
            dependencies: dependency_message(&application),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn application(name: &str, status: Value) -> Arc<Object> {
        let metadata = json!({ "namespace": "edge", "name": name });
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "status": status })).unwrap())
    }

    fn applications() -> Vec<Arc<Object>> {
        let status =
            |sync: &str, health: &str| json!({ "sync": { "status": sync }, "health": { "status": health } });
        vec![
            application("fine", status("Synced", "Healthy")),
            application("new", Value::Null),
            application("old", status("OutOfSync", "Healthy")),
            application("broken", status("Synced", "Degraded")),
            application("worst", status("OutOfSync", "Degraded")),
        ]
    }

    #[test]
    fn sync_and_health_are_counted_separately() {
        let counts: ApplicationCounts = applications().iter().map(AsRef::as_ref).collect();
        assert_eq!(
            counts,
            ApplicationCounts { total: 5, synced: 2, out_of_sync: 2, degraded: 2, problems: 3 }
        );
    }

    #[test]
    fn limit_omits_healthy_applications() {
        let listed = worst_first(applications(), 4);
        let names: Vec<_> = listed.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(names, ["worst", "broken", "old", "new"]);
        assert_eq!((listed[3].sync.as_str(), listed[3].health.as_str()), ("Unknown", "Unknown"));
    }

    #[test]
    fn message_of_degraded_application_is_of_its_resource() {
        let resource =
            |health: &str, message: &str| json!({ "health": { "status": health, "message": message } });
        let resources = [resource("Healthy", "ready"), resource("Degraded", "no image")];
        for (health, expected) in [("Degraded", Some("no image")), ("Healthy", None)] {
            let status = json!({ "health": { "status": health }, "resources": resources });
            assert_eq!(message(&application("a", status)).as_deref(), expected);
        }
    }

    #[test]
    fn healthy_parent_of_broken_child_has_a_problem() {
        let conditions = json!([{ "type": CHILD_WARNING, "message": "web (Degraded)" }]);
        let parent = application("a", json!({ "health": { "status": "Healthy" }, "conditions": conditions }));
        assert!(has_problem(&parent));
        assert_eq!(message(&parent).as_deref(), Some("web (Degraded)"));
    }

    #[test]
    fn wait_for_a_dependency_is_shown_but_is_no_problem() {
        let conditions = json!([{ "type": argocd::WAITING_FOR_DEPENDENCY, "message": "waits for db" }]);
        let waiting = application("a", json!({ "conditions": conditions }));
        assert!(!has_problem(&waiting));
        assert_eq!(worst_first(vec![waiting], 1)[0].dependencies.as_deref(), Some("waits for db"));
    }

    #[test]
    fn error_comes_from_condition_or_failed_sync() {
        let warning = json!({ "type": "OrphanedResourceWarning", "message": "orphans" });
        let failure = json!({ "type": "ComparisonError", "message": "no such path" });
        let operation = |phase: &str| json!({ "phase": phase, "message": "hook failed" });
        for (conditions, operation, expected) in [
            (json!([warning, failure]), operation("Failed"), Some("no such path")),
            (json!([warning]), operation("Failed"), Some("hook failed")),
            (Value::Null, operation("Succeeded"), None),
        ] {
            let status = json!({ "conditions": conditions, "operationState": operation });
            assert_eq!(error(&application("a", status)).as_deref(), expected);
        }
    }
}
