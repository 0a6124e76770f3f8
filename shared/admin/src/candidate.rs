//! The answers of the operator API by which `tiphys agent handover` and `handback` learn about a cluster and its agent.

use serde::{Deserialize, Serialize};
use tiphys_model::argocd_problem::ArgoCdProblem;

/// What one principal knows for the handover of an agent's cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct HandoverState {
    /// True while the control plane's own application controller is responsible for the cluster.
    pub is_candidate: bool,
    /// The Applications that the agent has, or gets with the handover, as NAMESPACE/NAME.
    pub applications: Vec<String>,
    /// It is absent unless the agent is connected to this principal.
    pub session: Option<AgentSession>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct AgentSession {
    /// False for an autonomous agent, and for one that is too old to be a candidate.
    pub can_be_candidate: bool,
    pub is_paused: bool,
    /// True if the agent has described the cluster's Argo CD, and has acknowledged all that was sent to it.
    pub is_settled: bool,
    pub argocd_problems: Vec<ArgoCdProblem>,
    /// How many copies of Applications a candidate has yet to remove. It is absent if the agent has not said.
    pub copies: Option<usize>,
}

/// How the Argo CD on a candidate's cluster would treat an Application, compared with the control plane's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Preview {
    /// True if the cluster's Argo CD has not compared the Application yet. The request should then be repeated. The differences
    /// have the obstacle, if that is known.
    pub is_pending: bool,
    /// What the cluster's Argo CD would do otherwise, the worst first.
    pub differences: Vec<String>,
    /// The cause of the differences with its remedy, if that is known.
    pub cause: Option<String>,
}
