//! The services that clusters export, as the operator API answers them.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExportedService {
    pub name: String,
    /// The agent of the exporting cluster. Other clusters find the service in the datacenter of this name.
    pub agent: AgentName,
    /// Number of the service's instances. It is 0 if the service does not fit into the cluster's exports.
    pub instances: usize,
    /// Number of instances whose checks all pass. It is 0 while the agent is disconnected.
    pub passing: usize,
    pub disconnected_since: Option<Timestamp>,
}
