//! Turns the records of the feed into those of Kafka. Users' consumers rely on their topics, keys and headers.

use bytes::Bytes;
use jiff::Timestamp;
use serde::Serialize;
use strum::{EnumIter, IntoStaticStr};

use crate::feed::{Presence, Record};

/// The header with a record's CloudEvents source.
pub(super) const SOURCE_HEADER: &str = "ce_source";
/// The CloudEvents source of all records that principals publish. A principal that reads a topic skips these records.
pub(super) const SOURCE: &str = "tiphys";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Topic {
    Topology,
    Applications,
    Messages,
    Proposals,
    Votes,
    Results,
}

impl Topic {
    /// Returns the topic's name without `--kafka-topic-prefix`.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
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

/// A record that is ready for Kafka, as a CloudEvent in binary mode. Its ID stays the same when it is sent again.
#[derive(Debug)]
pub(super) struct Encoded {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    kind: &'static str,
    id: uuid::Uuid,
    time: Timestamp,
}

impl Record<'_> {
    /// Serialises the record and gives it an ID. Returns it with the topic that it belongs to.
    pub(super) fn encode(&self, now: Timestamp) -> (Topic, Encoded) {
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
    /// Returns the name and the value of each header.
    pub(super) fn headers(&self) -> [(&'static str, String); 6] {
        [
            ("ce_specversion", "1.0".to_owned()),
            ("ce_id", self.id.to_string()),
            (SOURCE_HEADER, SOURCE.to_owned()),
            ("ce_type", format!("io.tiphys.{}", self.kind)),
            ("ce_time", self.time.to_string()),
            ("content-type", "application/json".to_owned()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::profile::Profile;

    use super::*;
    use crate::feed::{ProposalId, Verdict};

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
}
