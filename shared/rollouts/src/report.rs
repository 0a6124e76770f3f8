//! A rollout as the operator API, the commands and the web page show it.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use tiphys_core::model::AgentName;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Report {
    pub name: String,
    pub state: Stage,
    /// Why no change can begin or go on: its condition `Ready` is false.
    pub problem: Option<Problem>,
    /// The change in progress, or else the last one.
    pub change: Option<Change>,
    /// Why the next change has not begun, or the votes are not counted. `None` if the scouts see nothing new.
    pub waiting_for: Option<String>,
    /// In their order. Clusters that no wave selects follow in one without a name.
    pub waves: Vec<Wave>,
    /// Number of Applications that it holds.
    pub applications: usize,
    /// Number of those that it does not select any more. They stay as they are until they are released.
    pub unselected: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Stage {
    /// It has never been ready, and holds nothing.
    Pending,
    /// It holds its Applications, and has seen no change.
    Idle,
    Progressing,
    Accepted,
    Rejected,
    RolledBack,
    Released,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// As in the condition.
    pub reason: String,
    /// The cause and its remedy.
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    pub number: u64,
    /// The revisions before and after it.
    pub summary: String,
    /// When the open wave was opened, or the change ended.
    pub since: Timestamp,
    /// The open wave, or the one in which it was rejected.
    pub wave: Option<String>,
    /// ID of the open wave's proposal, for votes.
    pub proposal: Option<String>,
    /// Percentage of all clusters that vote yes. It decides nothing.
    pub strength: usize,
    /// Why it was rejected.
    pub reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Wave {
    pub name: String,
    pub state: WaveState,
    /// Number of clusters whose yes it needs, of those that it asks.
    pub quorum: usize,
    pub approvers: Vec<Approver>,
    /// The user who has passed it without the votes.
    pub overridden_by: Option<String>,
    pub clusters: Vec<Cluster>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WaveState {
    /// It has not been opened for this change.
    Closed,
    Open,
    Passed,
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Approver {
    pub name: String,
    /// The user who has voted yes.
    pub approved_by: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Cluster {
    pub agent: AgentName,
    /// `None` if it is not asked. A vote that is younger than the soak time is `wait`.
    pub vote: Option<Vote>,
    /// For the vote; or why it is not asked, or not back after a rollback.
    pub reason: String,
    /// The revisions that it is given.
    pub revision: String,
    /// It follows the branches.
    pub is_scout: bool,
}

/// A cluster's is the highest of its Applications'.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Vote {
    Yes,
    Wait,
    No,
}

impl Wave {
    pub fn count(&self, vote: Vote) -> usize {
        self.clusters.iter().filter(|cluster| cluster.vote == Some(vote)).count()
    }
}
