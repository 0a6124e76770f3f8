//! Which cluster looks up whose services, as the operator API answers it.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Topology {
    /// The edges between clusters, sorted by `from` and `to`.
    pub edges: Vec<Edge>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Edge {
    /// The cluster whose catalog has answered look-ups from the exports of the cluster `to`.
    pub from: AgentName,
    /// The cluster that exports the services or keys.
    pub to: AgentName,
    /// The strength of the edge, from 0.1 to 1. It is 0 for an edge that was pruned.
    pub weight: f64,
    /// When the edge was last used. It is unset if the edge exists only because one of the two clusters has just connected.
    pub last_used: Option<Timestamp>,
}
