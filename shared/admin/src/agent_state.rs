//! How far an agent has carried out its pauses, as principals tell each other and the CLI.
//!
//! The state that `tiphys status` shows, such as `connected` or `stuck`, is another one: it sums up this state and the agent's
//! connection. See `ListedAgent::state` in `principal/src/agents/roster.rs`.

use serde::{Deserialize, Serialize};

/// An agent's part in a pause.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum AgentState {
    Running,
    /// The agent still has changes from before the pause, or its Argo CD still deploys.
    Pausing,
    Paused,
    /// The agent is an argocd-agent. It gets no changes, and reverts local ones.
    Held,
    /// The agent is autonomous, and lets its Argo CD go on. Only requests from the control plane wait.
    Advisory,
    /// The agent is not connected. During a pause, it pauses when it is back.
    Away,
    /// The agent has shut down, and waits for the end of the shutdown.
    Dormant,
    /// The agent has opted out of pauses.
    #[serde(rename = "opted-out")]
    OptedOut,
}

impl AgentState {
    /// All states, with their names in metrics.
    pub const ALL: [(Self, &'static str); 8] = [
        (Self::Running, "running"),
        (Self::Pausing, "pausing"),
        (Self::Paused, "paused"),
        (Self::Held, "held"),
        (Self::Advisory, "advisory"),
        (Self::Away, "away"),
        (Self::Dormant, "dormant"),
        (Self::OptedOut, "opted-out"),
    ];

    /// Returns the name of the state in metrics and in JSON.
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(state, _)| *state == self).map_or("unknown", |(_, name)| name)
    }
}
