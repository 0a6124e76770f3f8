//! How far an agent has carried out its pauses, as principals tell each other and the CLI.
//!
//! The state that `tiphys status` shows, such as `connected` or `stuck`, is another one: it sums up this state and the agent's
//! connection. See `ListedAgent::state` in `principal/src/fleet/sessions/roster.rs`.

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

/// An [`AgentState`] as the CLI reads it from a principal, which may be of a newer release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ReportedState {
    Known(AgentState),
    /// A word that this release does not know. It is shown and passed on as it is.
    Other(String),
}

impl ReportedState {
    pub fn name(&self) -> &str {
        match self {
            Self::Known(state) => state.name(),
            Self::Other(word) => word,
        }
    }
}

impl PartialEq<AgentState> for ReportedState {
    fn eq(&self, other: &AgentState) -> bool {
        matches!(self, Self::Known(state) if state == other)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn known_state_is_read_and_written_by_its_name() {
        for (state, name) in AgentState::ALL {
            let reported: ReportedState = from_value(json!(name)).unwrap();
            assert_eq!(reported, state);
            assert_eq!(json!(reported), json!(name));
        }
    }

    #[test]
    fn state_of_newer_principal_is_passed_on() {
        let reported: ReportedState = from_value(json!("draining")).unwrap();
        assert_eq!(reported.name(), "draining");
        assert_eq!(json!(reported), json!("draining"));
    }
}
