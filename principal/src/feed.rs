//! The feed: the records about the fleet that features publish, and the interface that takes them. Users' consumers of
//! Kafka rely on the fields of these records.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use tiphys_model::argocd::{Application, Comparison};
use tiphys_model::profile::Profile;
use tiphys_model::{AgentName, Object};
use tiphys_rules::pinning::Revisions;
use tiphys_rules::rollouts::plan::key_of;

/// Texts that come from a cluster are cut off after this many characters.
const MAX_TEXT: usize = 1024;

/// The queue to which features hand their records for Kafka.
pub(crate) trait Feed: Send + Sync {
    /// Queues a record. This never waits: if too many records are queued, an old one is dropped.
    fn push(&self, record: &Record<'_>);
}

/// An event in the fleet, which becomes the JSON value of a Kafka record: an agent's connection, an Application's status, a use
/// of another cluster's services, or the proposal, a vote or the result of a rollout's wave.
#[derive(Debug, Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
pub(crate) enum Record<'a> {
    /// An agent has connected or disconnected.
    Agent {
        r#type: Presence,
        #[serde(rename = "AgentID")]
        agent: &'a AgentName,
        role: &'a str,
        capabilities: &'a BTreeSet<String>,
    },
    /// The revision, sync status or health of an Application has changed, or the Application was deleted.
    Application {
        #[serde(rename = "AgentID")]
        agent: &'a AgentName,
        /// The Application's `NAMESPACE/NAME` at the control plane.
        application: String,
        #[serde(flatten)]
        status: ApplicationStatus,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        deleted: bool,
    },
    /// One cluster has looked up services of another one in its edge catalog, or has sent it messages.
    Uses {
        #[serde(rename = "FromAgentID")]
        from: &'a AgentName,
        #[serde(rename = "ToAgentID")]
        to: &'a AgentName,
        /// The total number of look-ups and messages so far. It is no increment, so a consumer that gets a record twice counts
        /// nothing twice.
        count: u64,
    },
    /// A wave of a rollout has opened, and awaits votes.
    Proposal {
        #[serde(flatten)]
        of: ProposalId<'a>,
        /// The exact revision for each followed branch, and for each `targetRevision` that a changed Application names.
        revisions: Revisions,
        /// The change as `tiphys rollout status` describes it. It also counts the specs that have other edits than a revision.
        summary: &'a str,
        /// The percentage of all clusters that vote yes. It decides nothing.
        strength: usize,
    },
    /// A cluster or an approver has voted on a wave of a rollout.
    Vote {
        #[serde(flatten)]
        of: ProposalId<'a>,
        /// The name of the cluster or of the approver that votes.
        #[serde(rename = "AgentID")]
        voter: &'a str,
        vote: &'static str,
        reason: String,
    },
    /// A wave of a rollout has passed, or was rejected.
    Result {
        #[serde(flatten)]
        of: ProposalId<'a>,
        status: Verdict,
        reason: String,
    },
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) enum Presence {
    AgentJoined,
    AgentLeft,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Verdict {
    Accepted,
    Rejected,
}

/// Identifies a proposal: one wave of one change of a rollout, on which clusters and approvers vote.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ProposalId<'a> {
    #[serde(rename = "ProposalID")]
    pub(crate) id: &'a str,
    pub(crate) rollout: &'a str,
    pub(crate) change: u64,
    pub(crate) wave: &'a str,
}

/// The part of an Application's status that is published. All fields are empty until Argo CD has compared the
/// Application.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ApplicationStatus {
    /// The revision that was compared. An Application with several sources has one for each, separated by commas.
    revision: String,
    sync: String,
    health: String,
}

impl ApplicationStatus {
    pub(crate) fn of(application: &Object) -> Self {
        let status = Application::of(application).status();
        let sync = status.sync().status();
        let health = status.health().status();
        Self {
            revision: shortened(&joined_revisions(status.sync())),
            sync: sync.map(|sync| shortened(sync.as_str())).unwrap_or_default(),
            health: health.map(|health| shortened(health.as_str())).unwrap_or_default(),
        }
    }
}

/// Returns the compared revisions, separated by commas. A list of revisions takes precedence even if it is empty.
fn joined_revisions(comparison: Comparison<'_>) -> String {
    match comparison.json()["revisions"].as_array() {
        Some(revisions) => revisions.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
        None => comparison.revisions().single().to_owned(),
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}

impl<'a> Record<'a> {
    pub(crate) fn agent(agent: &'a AgentName, presence: Presence, profile: &'a Profile) -> Self {
        Self::Agent { r#type: presence, agent, role: &profile.role, capabilities: &profile.capabilities }
    }

    pub(crate) fn application(
        agent: &'a AgentName,
        application: &Object,
        status: ApplicationStatus,
        deleted: bool,
    ) -> Self {
        Self::Application { agent, application: key_of(application), status, deleted }
    }

    pub(crate) fn vote(of: ProposalId<'a>, voter: &'a str, is_yes: bool, reason: &str) -> Self {
        Self::Vote { of, voter, vote: if is_yes { "yes" } else { "no" }, reason: shortened(reason) }
    }

    pub(crate) fn result(of: ProposalId<'a>, status: Verdict, reason: &str) -> Self {
        Self::Result { of, status, reason: shortened(reason) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_joins_revisions_and_bounds_texts() {
        let application = json!({
            "metadata": {"namespace": "a", "name": "shop"},
            "status": {"sync": {"status": "Synced", "revisions": ["1", "2".repeat(5000)]}, "health": {"status": "x".repeat(5000)}},
        });
        let status = ApplicationStatus::of(&serde_json::from_value(application).unwrap());
        assert!(status.revision.starts_with("1,22"), "{}", status.revision);
        assert_eq!(
            (status.revision.len(), status.sync.as_str(), status.health.len()),
            (MAX_TEXT, "Synced", 64)
        );
    }
}
