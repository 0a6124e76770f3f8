//! The timeline of the fleet, as `GET /api/timeline` answers it.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;

/// Maximum number of `items` in an answer, if the request names no `limit`.
pub const DEFAULT_LIMIT: usize = 50;

/// The kinds of entries, by which users filter the timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EntryKind {
    Deployment,
    Failure,
    Outage,
    Pause,
    Rollout,
    Deletion,
}

impl EntryKind {
    pub const ALL: [Self; 6] =
        [Self::Deployment, Self::Failure, Self::Outage, Self::Pause, Self::Rollout, Self::Deletion];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deployment => "deployment",
            Self::Failure => "failure",
            Self::Outage => "outage",
            Self::Pause => "pause",
            Self::Rollout => "rollout",
            Self::Deletion => "deletion",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    /// Number of entries that match, regardless of `limit` and `offset`.
    pub total: usize,
    /// The requested page of entries, the newest first.
    pub items: Vec<TimelineEntry>,
    /// The reasons why entries may be missing.
    pub warnings: Vec<String>,
}

/// Something that has happened on one cluster, on several within five minutes, or to the fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TimelineEntry {
    /// When it has happened on the first cluster.
    pub time: Timestamp,
    /// When it has happened on the last cluster.
    pub last_time: Timestamp,
    /// `deployment`, `failure`, `outage`, `pause`, `rollout` or `deletion`. Later releases may add kinds.
    pub kind: String,
    /// True for a failure, an unexpected outage, and a rejected change of a rollout.
    pub is_problem: bool,
    /// The name of the ApplicationSet, the Application or the rollout. It is empty for the other kinds.
    pub subject: String,
    pub message: String,
    /// The error message or the user's reason, if one is recorded. With several clusters, it is that of the first.
    pub detail: String,
    /// The exact revisions that the entry is about, separated by commas. It can be empty.
    pub revision: String,
    /// The user who has caused it, or `automated sync`. It is empty if that is not recorded.
    pub by: String,
    /// The number of clusters. It is 0 for pauses and rollouts, whose messages say what they apply to.
    pub clusters: usize,
    /// The agents of the first 50 of those clusters, sorted by name.
    pub agents: Vec<AgentName>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn kind_is_read_by_its_name() {
        for kind in EntryKind::ALL {
            assert_eq!(from_value::<EntryKind>(json!(kind.as_str())).unwrap(), kind);
        }
    }
}
