//! The parts of an Application's status that say when something has happened.
//!
//! They are read in one pass, without building the JSON of sources and resources, because the timeline reads them of all
//! Applications.

use jiff::Timestamp;
use serde::Deserialize;

use super::states::{HealthStatus, OperationPhase};
use crate::model::Object;

/// The syncs, the change of health and the conditions that a status records with their times.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Past {
    /// The successful syncs of all resources, the oldest first.
    pub history: Vec<PastSync>,
    pub health: PastHealth,
    pub conditions: Vec<PastCondition>,
    pub operation_state: PastOperation,
}

impl Past {
    /// Reads the status of an Application. The result is empty if that has a form which the CRD of Applications refuses.
    pub fn of(application: &Object) -> Self {
        let Some(status) = &application.status else { return Self::default() };
        serde_json::from_str(&status.text()).unwrap_or_default()
    }
}

/// An entry of the history, or the request or the result of a sync, which have some of its fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PastSync {
    revision: String,
    revisions: Vec<String>,
    pub deploy_started_at: Option<Timestamp>,
    pub deployed_at: Option<Timestamp>,
    pub initiated_by: Initiator,
}

impl PastSync {
    /// Returns the revision of each source.
    pub fn revisions(&self) -> &[String] {
        if self.revisions.is_empty() && !self.revision.is_empty() {
            return std::slice::from_ref(&self.revision);
        }
        &self.revisions
    }
}

/// The user or the automation that has started a sync.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Initiator {
    pub username: String,
    pub automated: bool,
}

/// The present health, and since when the Application has it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PastHealth {
    pub status: Option<HealthStatus>,
    pub message: String,
    pub last_transition_time: Option<Timestamp>,
}

/// A present condition, and since when it has its message.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PastCondition {
    #[serde(rename = "type")]
    pub kind: String,
    pub message: String,
    pub last_transition_time: Option<Timestamp>,
}

impl PastCondition {
    /// Returns true if Argo CD shows the condition as an error.
    pub fn is_error(&self) -> bool {
        self.kind.ends_with("Error")
    }
}

/// The last operation. All its fields are empty if the Application has had none.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PastOperation {
    pub phase: Option<OperationPhase>,
    pub message: String,
    pub finished_at: Option<Timestamp>,
    pub operation: PastSync,
    pub sync_result: PastSync,
}
