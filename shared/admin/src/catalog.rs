//! The services that clusters export, as the operator API answers them.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_core::model::AgentName;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExportedService {
    pub name: String,
    /// The datacenter under which other clusters find it.
    pub agent: AgentName,
    /// 0 if it does not fit into the cluster's exports.
    pub instances: usize,
    /// Those whose checks all pass. None does while the agent is disconnected.
    pub passing: usize,
    pub disconnected_since: Option<Timestamp>,
}
