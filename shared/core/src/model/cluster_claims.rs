//! Facts about a cluster that its agent sends when it connects. The principal refuses an agent whose cluster has copies
//! for another agent, mode or control plane, before either side writes anything.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::profile::Profile;
use super::{Kind, SourceUid};

/// gRPC metadata key of `Subscribe`. The value is a [`ClusterClaims`] in JSON.
pub const METADATA_KEY: &str = "tiphys-cluster";
/// Maximum length of the lists. A few entries are enough to recognise the agent of a cluster.
pub const SAMPLE_SIZE: usize = 12;
/// Maximum length of an identifier. UIDs have 36 characters, and names of agents and namespaces at most 63.
const MAX_ID_LENGTH: usize = 63;
/// Maximum length of Argo CD's name for a cluster, which can be an ARN.
const MAX_NAME_LENGTH: usize = 253;

/// The lists are samples.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterClaims {
    /// Applications keep their namespace of the control plane (`--destination-based-mapping`).
    pub destination_based_mapping: bool,
    /// Source UIDs of Applications that are copies.
    pub copies: Vec<SourceUid>,
    /// Names of the agents that the copies were made for.
    pub copies_of: BTreeSet<String>,
    /// UIDs of the control planes that the copies came from, with the number of copies.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub control_planes: BTreeMap<String, usize>,
    /// Copies of AppProjects contain restrictions of global projects.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_global_restrictions: bool,
    /// Namespace of the agent.
    pub namespace: String,
    /// The namespaces of other copies, by agent, if the agent's namespace has none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces_of: BTreeMap<String, String>,
    /// One of these copies for each agent: the UIDs of its control plane and of its original.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copies_elsewhere: BTreeMap<String, (String, SourceUid)>,
    /// Identity of the cluster: the UID of its namespace `kube-system`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Names of this cluster in its Argo CD, other than `in-cluster`. Autonomous agents only.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub cluster_names: BTreeSet<String>,
    /// Its URLs there, other than that of `in-cluster`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub cluster_servers: BTreeSet<String>,
    /// Random ID of the agent's process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// Another process has replaced this one as the agent. It wants a session only if the other one has none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
    /// Number of the session, larger than that of any earlier one. If several principals believe to have the agent, the
    /// one with the largest number is right.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
    /// Version of the agent, if it did not log in for this connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Resource version of the newest change to Applications at the control plane that a principal had seen when it sent
    /// its last event. A principal that has not seen it yet would send older states.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newest_change: Option<u64>,
    /// The same for the other kinds, by [`Kind::as_str`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub newest_changes: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Profile::is_empty")]
    pub profile: Profile,
}

/// Most agents of one cluster whose namespaces are compared.
const MAX_NAMESPACES: usize = 30;

impl ClusterClaims {
    /// With the newest changes by kind that an agent knows.
    #[must_use]
    pub fn with_newest_changes(self, newest: &BTreeMap<Kind, u64>) -> Self {
        let others = newest.iter().filter(|(kind, _)| **kind != Kind::Application);
        Self {
            newest_change: newest.get(&Kind::Application).copied(),
            newest_changes: others.map(|(kind, newest)| (kind.to_string(), *newest)).collect(),
            ..self
        }
    }

    pub fn newest_change(&self, kind: Kind) -> Option<u64> {
        match kind {
            Kind::Application => self.newest_change,
            _ => self.newest_changes.get(kind.as_str()).copied(),
        }
    }

    /// Returns `None` if this version cannot read the value.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().map(Self::bounded)
    }

    /// gRPC metadata is ASCII, so other characters are escaped.
    pub fn to_metadata(&self) -> String {
        let json = serde_json::to_string(&self.clone().bounded()).unwrap_or_default();
        let escape = |unit: u16| match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => char::from(byte).to_string(),
            _ => format!("\\u{unit:04x}"),
        };
        json.encode_utf16().map(escape).collect()
    }

    /// Without texts that are no identifiers: users can edit the annotations that they come from.
    fn bounded(mut self) -> Self {
        self.copies.retain(|uid| is_identifier(&uid.0));
        self.copies.truncate(SAMPLE_SIZE);
        self.copies_of.retain(|name| is_identifier(name));
        self.control_planes.retain(|uid, _| is_identifier(uid));
        self.namespaces_of.retain(|agent, namespace| is_identifier(agent) && is_identifier(namespace));
        // Servers and proxies limit the length of all metadata, some to 8 KiB.
        while self.control_planes.len() > SAMPLE_SIZE {
            self.control_planes.pop_last();
        }
        while self.namespaces_of.len() > MAX_NAMESPACES {
            self.namespaces_of.pop_last();
        }
        self.copies_elsewhere.retain(|agent, (control_plane, uid)| {
            [agent, control_plane, &uid.0].into_iter().all(|id| is_identifier(id))
        });
        while self.copies_elsewhere.len() > SAMPLE_SIZE {
            self.copies_elsewhere.pop_last();
        }
        if !is_identifier(&self.namespace) {
            self.namespace.clear();
        }
        for texts in [&mut self.cluster_names, &mut self.cluster_servers] {
            texts.retain(|text| text.len() <= MAX_NAME_LENGTH && !text.contains(char::is_control));
            while texts.len() > SAMPLE_SIZE {
                texts.pop_last();
            }
        }
        self.profile = self.profile.bounded();
        self.cluster.take_if(|uid| !is_identifier(uid));
        self.instance.take_if(|id| !is_identifier(id));
        self
    }
}

/// True for UIDs and names, which can be part of a command.
fn is_identifier(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=MAX_ID_LENGTH).contains(&text.len()) && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_missing_claims_are_accepted() {
        let claims = ClusterClaims {
            destination_based_mapping: true,
            copies: vec![SourceUid("u".into())],
            copies_of: ["edge-1".to_owned()].into(),
            session: Some(7),
            ..ClusterClaims::default()
        };
        let newest = [(Kind::Application, 9), (Kind::AppProject, 8)].into();
        let claims = claims.with_newest_changes(&newest);
        assert_eq!(
            Kind::ALL.map(|kind| claims.newest_change(kind)),
            [None, Some(8), None, Some(9), None, None, None, None]
        );
        assert_eq!(ClusterClaims::parse(&claims.to_metadata()), Some(claims));
        assert_eq!(ClusterClaims::parse(r#"{"future": 1}"#), Some(ClusterClaims::default()));
        assert_eq!(ClusterClaims::parse("no json"), None);
    }

    #[test]
    fn invalid_ids_are_left_out() {
        let long = "a".repeat(MAX_ID_LENGTH + 1);
        let claims = ClusterClaims {
            copies: vec![SourceUid("ü".into()), SourceUid("u-1".into())],
            copies_of: ["edge-1".to_owned(), "a b".to_owned()].into(),
            control_planes: [("'; rm".to_owned(), 1), ("c-1".to_owned(), 2), (String::new(), 3)].into(),
            cluster: Some(long),
            cluster_names: [
                "prod\n".to_owned(),
                "Köln 🏭".to_owned(),
                "arn:aws:eks:eu:1:cluster/prod".to_owned(),
            ]
            .into(),
            instance: Some("i-1".to_owned()),
            ..ClusterClaims::default()
        };
        let bounded = ClusterClaims {
            copies: vec![SourceUid("u-1".into())],
            copies_of: ["edge-1".to_owned()].into(),
            control_planes: [("c-1".to_owned(), 2)].into(),
            cluster: None,
            cluster_names: ["Köln 🏭".to_owned(), "arn:aws:eks:eu:1:cluster/prod".to_owned()].into(),
            ..claims.clone()
        };
        assert_eq!(ClusterClaims::parse(&claims.to_metadata()), Some(bounded.clone()));
        assert!(claims.to_metadata().is_ascii());
        let unbounded = serde_json::to_string(&claims).unwrap();
        assert_eq!(ClusterClaims::parse(&unbounded), Some(bounded));
    }
}
