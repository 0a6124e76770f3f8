//! The records that a principal publishes to Kafka. Users' consumers rely on their topics, keys and fields.

use std::collections::BTreeSet;

use bytes::Bytes;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;
use strum::{EnumIter, IntoStaticStr};
use tiphys_core::model::argocd::{Application, Comparison};
use tiphys_core::model::profile::Profile;
use tiphys_core::model::{AgentName, Object};
use tiphys_rollouts::plan::key_of;
use tiphys_rollouts::spec::Revisions;

/// The header with a record's CloudEvents source.
pub(crate) const SOURCE_HEADER: &str = "ce_source";
/// The CloudEvents source of all records that principals publish. A principal that reads a topic skips these records.
pub(crate) const SOURCE: &str = "tiphys";
/// Texts that come from a cluster are cut off after this many characters.
const MAX_TEXT: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Topic {
    Topology,
    Applications,
    Messages,
    Proposals,
    Votes,
    Results,
}

impl Topic {
    /// Returns the topic's name without `--kafka-topic-prefix`.
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug, Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
pub(crate) enum Record<'a> {
    Agent {
        r#type: Presence,
        #[serde(rename = "AgentID")]
        agent: &'a AgentName,
        role: &'a str,
        capabilities: &'a BTreeSet<String>,
    },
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
    Uses {
        #[serde(rename = "FromAgentID")]
        from: &'a AgentName,
        #[serde(rename = "ToAgentID")]
        to: &'a AgentName,
        /// The total number of look-ups so far. It is no increment, so a consumer that gets a record twice counts
        /// nothing twice.
        count: u64,
    },
    Proposal {
        #[serde(flatten)]
        of: ProposalId<'a>,
        revisions: &'a Revisions,
        strength: usize,
    },
    Vote {
        #[serde(flatten)]
        of: ProposalId<'a>,
        /// The name of the cluster or of the approver that votes.
        #[serde(rename = "AgentID")]
        voter: &'a str,
        vote: &'static str,
        reason: String,
    },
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

/// The value of a Kafka record: the fields of a [`Record`], and the time at which it was queued.
#[derive(Serialize)]
struct Timestamped<'a> {
    #[serde(flatten)]
    record: &'a Record<'a>,
    #[serde(rename = "Timestamp")]
    timestamp: String,
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}

/// A record that is ready for Kafka, as a CloudEvent in binary mode. Its ID stays the same when it is sent again.
#[derive(Clone, Debug)]
pub(crate) struct Encoded {
    key: Bytes,
    value: Bytes,
    kind: &'static str,
    id: uuid::Uuid,
    time: Timestamp,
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

    /// Serialises the record and gives it an ID. Returns it with the topic that it belongs to.
    pub(crate) fn encode(&self, now: Timestamp) -> (Topic, Encoded) {
        let (topic, key, kind) = match self {
            Self::Agent { r#type: Presence::AgentJoined, agent, .. } => {
                (Topic::Topology, agent.as_str(), "agent.joined")
            }
            Self::Agent { r#type: Presence::AgentLeft, agent, .. } => {
                (Topic::Topology, agent.as_str(), "agent.left")
            }
            Self::Application { agent, .. } => (Topic::Applications, agent.as_str(), "application"),
            Self::Uses { from, .. } => (Topic::Messages, from.as_str(), "uses"),
            Self::Proposal { of, .. } => (Topic::Proposals, of.rollout, "proposal"),
            Self::Vote { of, .. } => (Topic::Votes, of.rollout, "vote"),
            Self::Result { of, .. } => (Topic::Results, of.rollout, "result"),
        };
        let value = serde_json::json!(Timestamped { record: self, timestamp: now.to_string() });
        let value = Bytes::from(value.to_string());
        let key = Bytes::copy_from_slice(key.as_bytes());
        (topic, Encoded { key, value, kind, id: uuid::Uuid::new_v4(), time: now })
    }
}

impl Encoded {
    pub(crate) fn into_kafka(self, topic: &str) -> krafka::Record {
        krafka::Record::new(topic, self.value)
            .key(self.key)
            .header("ce_specversion", "1.0")
            .header("ce_id", self.id.to_string())
            .header(SOURCE_HEADER, SOURCE)
            .header("ce_type", format!("io.tiphys.{}", self.kind))
            .header("ce_time", self.time.to_string())
            .header("content-type", "application/json")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn encoded(record: &Record<'_>) -> (Topic, Bytes, Value) {
        let (topic, Encoded { key, value, .. }) = record.encode(Timestamp::UNIX_EPOCH);
        let mut value: Value = serde_json::from_slice(&value).unwrap();
        assert_eq!(value.as_object_mut().unwrap().remove("Timestamp").unwrap(), "1970-01-01T00:00:00Z");
        (topic, key, value)
    }

    #[test]
    fn records_have_their_topics_keys_and_fields() {
        let (a, b) = (&"a".parse().unwrap(), &"b".parse().unwrap());
        let profile = Profile { role: "shop".into(), capabilities: ["gpu".into()].into() };
        assert_eq!(
            encoded(&Record::agent(a, Presence::AgentLeft, &profile)),
            (
                Topic::Topology,
                "a".into(),
                json!({"Type": "AgentLeft", "AgentID": "a", "Role": "shop", "Capabilities": ["gpu"]})
            )
        );
        assert_eq!(
            encoded(&Record::Uses { from: a, to: b, count: 7 }),
            (Topic::Messages, "a".into(), json!({"FromAgentID": "a", "ToAgentID": "b", "Count": 7}))
        );
        let of = ProposalId { id: "p", rollout: "r", change: 2, wave: "w" };
        let result = json!({"ProposalID": "p", "Rollout": "r", "Change": 2, "Wave": "w", "Status": "REJECTED", "Reason": "x"});
        assert_eq!(
            encoded(&Record::result(of, Verdict::Rejected, "x")),
            (Topic::Results, "r".into(), result)
        );
    }

    #[test]
    fn status_joins_revisions_and_bounds_texts() {
        let application = json!({
            "metadata": {"namespace": "a", "name": "shop"},
            "status": {"sync": {"status": "Synced", "revisions": ["1", "2"]}, "health": {"status": "x".repeat(5000)}},
        });
        let status = ApplicationStatus::of(&serde_json::from_value(application).unwrap());
        assert_eq!(
            (status.revision.as_str(), status.sync.as_str(), status.health.len()),
            ("1,2", "Synced", MAX_TEXT)
        );
    }
}
