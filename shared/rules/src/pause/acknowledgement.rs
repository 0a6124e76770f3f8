//! The message with which an agent acknowledges its pauses.

use serde::{Deserialize, Serialize};

use super::{Record, Unfinished};

/// Tells the principal which pauses a cluster follows, and how far they have stopped its Argo CD. This is the body of the event
/// `control-ack`. Only `version` is required, and unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgement {
    /// The highest of `versions`, or 0 if that list is empty.
    pub version: u64,
    /// The versions of the fleet's pauses that the cluster is sure to follow. It is `None` for agents of earlier releases, which
    /// send only `version`.
    pub versions: Option<Vec<u64>>,
    /// The pauses that were set at the agent itself.
    #[serde(default)]
    pub local: Vec<Record>,
    /// The newest pauses of the fleet that the agent knows, in full, in case the principal's log has lost them.
    #[serde(default)]
    pub witnessed: Vec<Record>,
    /// The AppProjects that can still sync, and the syncs that still run. It is `None` unless the agent itself keeps its
    /// cluster's Argo CD from syncing.
    pub unfinished: Option<Unfinished>,
    /// The agent has a label selector, which may hide AppProjects and Applications from it.
    #[serde(default)]
    pub has_selector: bool,
    /// The agent fetches the fleet's pauses by polling, and ignores those on the event stream.
    #[serde(default)]
    pub is_polling: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn acknowledgement_needs_only_a_version() {
        let read: Acknowledgement = from_value(json!({"version": 3, "of_a_later_release": true})).unwrap();
        let expected = Acknowledgement {
            version: 3,
            versions: None,
            local: Vec::new(),
            witnessed: Vec::new(),
            unfinished: None,
            has_selector: false,
            is_polling: false,
        };
        assert_eq!(read, expected);
        assert!(from_value::<Acknowledgement>(json!({"versions": [3]})).is_err());
    }
}
