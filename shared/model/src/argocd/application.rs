//! The view of a whole Application, from which the views of its parts are reached.

use std::sync::LazyLock;

use serde_json::Value;

use super::annotation::SKIP_RECONCILE;
use super::deployed::PastSync;
use super::field::{CONDITIONS, HEALTH, OPERATION, OPERATION_STATE, SYNC};
use super::is_true;
use super::operation::Operation;
use super::overview::Overview;
use super::source::Revisions;
use super::spec::ApplicationSpec;
use super::states::{HealthStatus, OperationPhase, SyncStatus};
use super::status::{Condition, Status};
use super::view::{list, text};
use crate::Object;
use crate::object::ObjectExt as _;

/// Reads an [`Object`] as an Application.
///
/// The status is compressed in memory. The methods of this type that read it return small parts, which stay parsed
/// beside it, so that a scan of all Applications is cheap. Larger parts are read through [`Self::status`].
#[derive(Clone, Copy, Debug)]
pub struct Application<'a>(&'a Object);

impl<'a> Application<'a> {
    pub fn of(object: &'a Object) -> Self {
        Self(object)
    }

    pub fn spec(self) -> ApplicationSpec<'a> {
        ApplicationSpec::new(&self.0.data["spec"])
    }

    /// Returns the top-level field `operation`: the operation that is requested or running, or `None` if there is none. One
    /// that has ended is only in `last_operation`.
    pub fn operation(self) -> Option<Operation<'a>> {
        self.0.field(OPERATION).map(Operation::new)
    }

    pub fn has_operation(self) -> bool {
        self.operation().is_some()
    }

    /// Returns true if the annotation `skip-reconcile` makes the application controller ignore this Application.
    pub fn skips_reconcile(self) -> bool {
        self.0.annotation(SKIP_RECONCILE).is_some_and(is_true)
    }

    /// Returns a reader of the whole status, which leaves nothing in memory when it is dropped.
    pub fn status(self) -> Status<'a> {
        Status::new(self.0.status.as_ref())
    }

    pub fn sync_status(self) -> Option<SyncStatus> {
        SyncStatus::read(self.small_part(&[SYNC, "status"]))
    }

    pub fn health_status(self) -> Option<HealthStatus> {
        HealthStatus::read(self.small_part(&[HEALTH, "status"]))
    }

    /// Returns the exact revisions that the cluster was last compared with.
    pub fn compared_revisions(self) -> Revisions<'a> {
        Revisions::of_fields(self.small_part(&[SYNC, "revision"]), self.small_part(&[SYNC, "revisions"]))
    }

    pub fn conditions(self) -> impl Iterator<Item = Condition<'a>> + Clone {
        list(self.small_part(&[CONDITIONS])).iter().map(Condition::new)
    }

    /// Returns the first condition of this type.
    pub fn condition(self, kind: &str) -> Option<Condition<'a>> {
        self.conditions().find(|condition| condition.kind() == kind)
    }

    /// Returns the summary of the status that lists of Applications use. The first call for a status reads all of it.
    pub fn overview(self) -> &'a Overview {
        static EMPTY: LazyLock<Overview> = LazyLock::new(Overview::default);
        match self.0.status.as_ref().and_then(|status| status.summary(Overview::read)) {
            Some(overview) => overview,
            None => &EMPTY,
        }
    }

    /// Returns the successful syncs in the history, the oldest first. Each call decompresses the status, and nothing is kept.
    pub fn past_syncs(self) -> Vec<PastSync> {
        self.0.status.as_ref().map(|status| PastSync::read_all(&status.text())).unwrap_or_default()
    }

    /// Returns the [problems](Overview::problems) for which the Application needs attention.
    pub fn problems(self) -> Vec<String> {
        self.overview().problems()
    }

    /// Returns the operation that Argo CD has started last, which may have ended.
    pub fn last_operation(self) -> Option<Operation<'a>> {
        let operation = self.small_part(&[OPERATION_STATE, OPERATION]);
        (!operation.is_null()).then(|| Operation::new(operation))
    }

    /// Returns the phase of [`Self::last_operation`].
    pub fn operation_phase(self) -> Option<OperationPhase> {
        OperationPhase::read(self.small_part(&[OPERATION_STATE, "phase"]))
    }

    /// Returns Argo CD's message about [`Self::last_operation`], which is empty if there is none.
    pub fn operation_message(self) -> &'a str {
        text(self.small_part(&[OPERATION_STATE, "message"]))
    }

    /// Returns the start time of [`Self::last_operation`] as it is written in the status.
    pub fn operation_started_at(self) -> Option<&'a str> {
        self.small_part(&[OPERATION_STATE, "startedAt"]).as_str()
    }

    /// Returns the end time of [`Self::last_operation`] as it is written in the status. A running operation has one
    /// while it waits for a retry.
    pub fn operation_finished_at(self) -> Option<&'a str> {
        self.small_part(&[OPERATION_STATE, "finishedAt"]).as_str()
    }

    /// Returns the part of the status at `path`, and keeps it parsed as long as the status exists.
    fn small_part(self, path: &[&str]) -> &'a Value {
        self.0.status.as_ref().and_then(|status| status.at(path)).unwrap_or(&Value::Null)
    }
}

/// Returns the name of an Application's AppProject.
pub fn project_of(application: &Object) -> &str {
    Application::of(application).spec().project()
}

/// Returns true if an ApplicationSet owns the Application. Its controller removes annotations that others add.
pub fn is_generated(application: &Object) -> bool {
    application.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "ApplicationSet")
}
