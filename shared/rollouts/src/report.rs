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
    /// Why no change can begin or go on. If this is set, the rollout's condition `Ready` is false.
    pub problem: Option<Problem>,
    /// The change in progress, or else the last one.
    pub change: Option<Change>,
    /// Why the next change has not begun, or why the votes are not counted. It is unset if the scouts see nothing new.
    pub waiting_for: Option<String>,
    /// The waves in their order. Clusters that no wave selects follow in a last wave without a name.
    pub waves: Vec<Wave>,
    /// Number of Applications that the rollout holds.
    pub applications: usize,
    /// Number of held Applications that the rollout no longer selects. They stay as they are until they are released.
    pub unselected: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Stage {
    /// The rollout has never been ready, and holds no Applications.
    Pending,
    /// The rollout holds its Applications, and has not seen a change yet.
    Idle,
    Progressing,
    Accepted,
    Rejected,
    RolledBack,
    Released,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The reason in one word, as in the rollout's condition `Ready`.
    pub reason: String,
    /// The cause and its remedy.
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    pub number: u64,
    /// A summary of the revisions before and after the change.
    pub summary: String,
    /// When the open wave was opened, or the change ended.
    pub since: Timestamp,
    /// The name of the open wave, or of the wave in which the change was rejected.
    pub wave: Option<String>,
    /// The ID of the open wave's proposal. A vote that names it cannot count for another proposal.
    pub proposal: Option<String>,
    /// The percentage of all clusters that vote yes. It is only displayed, and decides nothing.
    pub strength: usize,
    /// Why the change was rejected.
    pub reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Wave {
    pub name: String,
    pub state: WaveState,
    /// How many of the clusters that this wave asks must vote yes.
    pub quorum: usize,
    pub approvers: Vec<Approver>,
    /// The user who has passed the wave by hand, without the votes of its clusters.
    pub overridden_by: Option<String>,
    pub clusters: Vec<Cluster>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WaveState {
    /// The wave has not been opened for this change.
    Closed,
    Open,
    Passed,
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Approver {
    pub name: String,
    /// The user who has voted yes for this approver.
    pub approved_by: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Cluster {
    pub agent: AgentName,
    /// The cluster's vote, which is unset if it is not asked. A vote that is younger than the soak time is shown as `wait`.
    pub vote: Option<Vote>,
    /// The reason for the vote. Without a vote, it says why the cluster is not asked, or why it is not back after a rollback.
    pub reason: String,
    /// The revisions that the cluster is given.
    pub revision: String,
    /// True if the cluster is a scout: it follows the branches, so that the rollout notices new commits.
    pub is_scout: bool,
}

/// A vote on a change. A cluster votes no if one of its Applications does, and yes only if all of them do.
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
