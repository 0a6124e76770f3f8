//! The last confirmations of held deletions, with their users and times, for the timeline.
//!
//! A confirmation itself is removed once it is carried out. Its record is stored by the same write, under another key of the same
//! ConfigMap, and decides nothing.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_model::AgentName;

use crate::held_deletion::HeldDeletion;

/// Key in the ConfigMap of held deletions of the records in JSON, the oldest first.
pub const HISTORY: &str = "history";
/// The size beyond which the oldest records are dropped, because the list of held deletions needs the ConfigMap's room.
const MAX_BYTES: usize = 32 << 10;
/// The number of agents in one record. With the longest names, they still fit into [`MAX_BYTES`].
const MAX_AGENTS: usize = 400;
/// The number of resources that one record names.
const MAX_NAMES: usize = 3;

/// The record of one command that has confirmed held deletions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PastConfirmation {
    pub time: Timestamp,
    /// The user as the API server names them, or empty if that is unknown.
    pub user: String,
    /// The number of copies whose deletion was confirmed.
    pub copies: usize,
    /// The kinds and names of the first few resources.
    pub names: Vec<String>,
    /// The agents that had the copies. A very long list is cut off.
    pub agents: Vec<AgentName>,
}

impl PastConfirmation {
    pub(crate) fn new(confirmed: &[&HeldDeletion], user: &str, time: Timestamp) -> Self {
        let name = |held: &&HeldDeletion| format!("{} {}/{}", held.kind, held.namespace, held.name);
        let names: BTreeSet<String> = confirmed.iter().map(name).collect();
        let agents: BTreeSet<&AgentName> = confirmed.iter().map(|held| &held.agent).collect();
        Self {
            time,
            user: user.to_owned(),
            copies: confirmed.len(),
            names: names.into_iter().take(MAX_NAMES).collect(),
            agents: agents.into_iter().take(MAX_AGENTS).cloned().collect(),
        }
    }
}

/// Returns the records in the ConfigMap of held deletions, the oldest first. Unreadable ones count as none.
pub fn read(map: &ConfigMap) -> Vec<PastConfirmation> {
    let text = map.data.as_ref().and_then(|data| data.get(HISTORY));
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Returns the text for the key [`HISTORY`]: the `records` and the `new` one, without the oldest if they are too large.
pub(crate) fn appended(mut records: Vec<PastConfirmation>, new: PastConfirmation) -> String {
    records.push(new);
    loop {
        let text = json!(records).to_string();
        if text.len() <= MAX_BYTES {
            return text;
        }
        records.remove(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_record_displaces_the_older_ones() {
        let agents = (0..MAX_AGENTS).map(|number| AgentName::new(format!("{number:063}")).unwrap());
        let old = PastConfirmation { agents: agents.collect(), ..PastConfirmation::default() };
        let new = PastConfirmation { user: "ada".to_owned(), ..old.clone() };
        let data = [(HISTORY.to_owned(), appended(vec![old], new.clone()))];
        assert_eq!(read(&ConfigMap { data: Some(data.into()), ..ConfigMap::default() }), [new]);
    }
}
