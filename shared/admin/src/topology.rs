//! Which cluster looks up whose services, as the operator API answers it.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_core::model::AgentName;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Topology {
    /// Sorted by `from` and `to`.
    pub edges: Vec<Edge>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Edge {
    /// The cluster whose catalog has answered.
    pub from: AgentName,
    /// The cluster that exports the services or keys.
    pub to: AgentName,
    /// From 0.1 to 1; 0 for a pruned edge.
    pub weight: f64,
    /// `None` for an edge that exists only because one of the two has just connected.
    pub last_used: Option<Timestamp>,
}
