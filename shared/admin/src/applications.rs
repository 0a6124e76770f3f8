//! Applications across clusters, as `GET /api/applications` answers them.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;
use tiphys_model::argocd::Deployed;

/// Maximum number of `items` in an answer, if the request names no `limit`.
pub const DEFAULT_LIMIT: usize = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApplicationList {
    /// Number of Applications that match, regardless of `limit` and `offset`.
    pub total: usize,
    /// Number of matching Applications that have a problem.
    pub problems: usize,
    /// Number of those problems that say that the state is unknown, because the cluster is offline or stalled.
    #[serde(default)]
    pub unknown: usize,
    /// Number of clusters that the matching Applications run on.
    pub clusters: usize,
    /// The requested page of Applications. Those with problems come first, and they are then sorted by name and agent.
    pub items: Vec<ApplicationRow>,
    /// Summaries of all matching Applications in at most 50 groups. Groups with problems come first, then the largest.
    pub groups: Vec<ApplicationGroup>,
    /// Number of groups, including those that are not listed.
    pub total_groups: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApplicationRow {
    /// The agent that the Application is meant for. It is `unknown` if the destination leads nowhere, and names no agent.
    pub agent: AgentName,
    /// False if the agent is connected to no principal. The status is then the last known one.
    pub connected: bool,
    /// The namespace that the Application has at the control plane.
    pub namespace: String,
    pub name: String,
    pub project: String,
    /// `Synced`, `OutOfSync` or `Unknown`.
    pub sync: String,
    /// `Healthy`, `Progressing`, `Degraded`, `Suspended`, `Missing` or `Unknown`.
    pub health: String,
    /// The commit or chart version that `sync` refers to, one for each source, separated by commas. While the cluster is offline
    /// or stalled, it is the last known one. Empty if unknown.
    pub revision: String,
    /// The cause in one word, such as `Offline` or `AwaitsApproval`, if the Application is broken or will not deploy by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The message about a failed comparison or sync, about children with problems, or about a degraded resource.
    pub error: Option<String>,
    /// Why the Application is not `Healthy`: the resources that cause its health, with their messages. If the cluster cannot tell
    /// that in time, the text says so. For a `Healthy` one, this is the message of its running sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Since when the Application has its health. If it is `Healthy` and has a problem, this is when that began. It is absent if
    /// Argo CD has not recorded the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The last sync that has changed the revision or the parameters of the sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployed: Option<Deployed>,
    /// The images of the Application's pods, as the cluster has last reported them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<String>,
    /// The images and deployed revisions by which the search has found the Application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub matches: Vec<String>,
    /// The name of the ApplicationSet that owns the Application, if one does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// The message about its dependencies: which one it waits for, or why their order is not kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dependencies: Option<String>,
    /// The message that names the rollout which holds the Application, if one does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<String>,
    /// Each reason why the Application's changes do not arrive on its cluster, with what ends it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<String>,
}

impl ApplicationRow {
    /// Returns the revision with commits and digests abbreviated to seven characters.
    pub fn short_revision(&self) -> String {
        short_revision(&self.revision)
    }
}

/// Abbreviates the commits and OCI digests in a list of revisions, which are separated by commas, to seven characters.
pub fn short_revision(revision: &str) -> String {
    let parts = revision.split(',').map(|part| {
        let hash = part.strip_prefix("sha256:").unwrap_or(part);
        let is_hash = hash.len() >= 40 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_hash { &hash[..7] } else { part }
    });
    parts.collect::<Vec<_>>().join(",")
}

/// A summary of the Applications of one ApplicationSet. Applications without an ApplicationSet are grouped by their name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApplicationGroup {
    pub name: String,
    pub total: usize,
    pub problems: usize,
    pub clusters: usize,
    /// The five most used revisions in the group, the most used first.
    pub revisions: Vec<RevisionUse>,
    /// Number of revisions, including those that are not listed.
    pub total_revisions: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RevisionUse {
    pub revision: String,
    /// Number of Applications at this revision.
    pub total: usize,
    pub problems: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commits_and_digests_are_abbreviated() {
        let hash = "0123456789abcdef".repeat(4);
        let revisions = format!("1.2.0,{hash},sha256:{hash},nginx@sha256:{hash}");
        assert_eq!(short_revision(&revisions), format!("1.2.0,0123456,0123456,nginx@sha256:{hash}"));
    }
}
