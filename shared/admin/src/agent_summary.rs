//! The part of an agent's entry in `/api/fleet` that the principal writes and `tiphys status` reads.
//!
//! Both may be of different releases. So a new field is an `Option` or has a default, and states and modes stay text.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;
use tiphys_model::argocd_problem::ArgoCdProblem;

#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct AgentSummary {
    pub name: AgentName,
    /// The agent's state: `connected`, `slow`, `stuck`, `away`, `refused`, `unreachable` or `stalled`. During a pause, it is the
    /// agent's part in the pause instead of `slow` or `stuck`.
    pub state: String,
    /// Why the agent cannot use its cluster's API server, if its state is `unreachable`.
    pub cluster_problem: Option<String>,
    /// Why the agent takes its cluster's application controller for stalled, if its state is `stalled`.
    pub stall: Option<String>,
    /// By how many seconds the agent's clock is ahead of the principal's. It is absent if the two agree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_offset_seconds: Option<i64>,
    /// Why the principal refuses the agent and how to mend that, if its state is `refused`.
    pub refusal: Option<String>,
    /// True if the state is `away`, and the grace period in the label of the agent's cluster Secret is not over.
    #[serde(default)]
    pub is_sleeping: bool,
    /// The agent's mode, `managed` or `autonomous`. It is empty if the agent has not connected since this principal
    /// started.
    pub mode: String,
    /// When the agent's present session began. At most one of this and `disconnected_since` is set.
    pub connected_since: Option<Timestamp>,
    /// Since when the agent is disconnected. The time is stored, so it can be from before this principal started.
    pub disconnected_since: Option<Timestamp>,
    /// The version of the agent's software. Like the next two, it is the last one reported, or empty if it is unknown.
    pub version: String,
    /// The version of Argo CD's application controller on the agent's cluster.
    #[serde(default)]
    pub argocd_version: String,
    /// The version of Kubernetes on the agent's cluster.
    #[serde(default)]
    pub kubernetes_version: String,
    /// True if the agent is connected to another principal.
    pub is_elsewhere: bool,
    /// The address of the principal that the agent is connected to, if there are several principals.
    pub principal: Option<String>,
    /// True while the control plane's own application controller is responsible for the agent's cluster. It is absent otherwise.
    #[serde(default, rename = "isCandidate", skip_serializing_if = "std::ops::Not::not")]
    pub is_candidate: bool,
    /// The labels of the agent's cluster Secret.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(flatten)]
    pub session: Session,
}

/// The facts that only the principal with an agent's session has. Its counters begin when that principal starts.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Session {
    /// The time from the last change that the agent has acknowledged to that acknowledgement.
    pub lag_seconds: Option<f64>,
    /// The number of changes that the agent has not acknowledged yet. `behind_seconds` is the age of the oldest.
    pub outbox: usize,
    pub behind_seconds: f64,
    /// The number of resources that resyncs have found to differ at the agent, and that were sent again.
    pub repaired: u64,
    /// The number of resyncs with the agent.
    #[serde(default)]
    pub resyncs: u64,
    /// The number of events that were sent to the agent. It is null before the first one.
    pub events_sent: Option<u64>,
    /// The number of events that were received from the agent. It is null before the first one.
    pub events_received: Option<u64>,
    /// The number of requests for the agent's cluster at that principal's resource proxy. It is null before the first one.
    pub proxy_requests: Option<u64>,
    pub certificate_expiry: Option<Timestamp>,
    pub certificate_due: Option<Timestamp>,
    /// The namespace of a managed agent and its Argo CD. It is absent if the agent has not reported it.
    #[serde(default, rename = "argocdNamespace", skip_serializing_if = "Option::is_none")]
    pub argocd_namespace: Option<String>,
    /// True if the agent's chart has installed the cluster's Argo CD. It is absent otherwise, and if that is unknown.
    #[serde(default, rename = "argocdInChart", skip_serializing_if = "std::ops::Not::not")]
    pub argocd_in_chart: bool,
    /// The problems in the setup of the cluster's Argo CD, and its differences from the control plane's. It is absent if there are
    /// none. While the agent is disconnected, it can only have an unfinished handover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub argocd_problems: Vec<ArgoCdProblem>,
}
