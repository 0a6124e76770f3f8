//! The states of agents, as principals report them.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_admin::agent_state::ReportedState;
use tiphys_rules::pause::Details;

use super::client::ApiClient;
use super::selection::AGENTS;
use super::site::Site;
use crate::failure::Failure;
use crate::output;

/// One agent in the principal's answer at [`AGENTS`]: its pauses, how far it has applied them, and where it is connected.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct AgentRow {
    pub(crate) name: String,
    /// How far the agent has carried out its pauses. A connected agent without any is `running`.
    pub(crate) state: ReportedState,
    /// The versions in the fleet's log of the pauses that apply to this agent. A 0 stands for a pause that was set at the agent
    /// itself.
    pub(crate) pauses: Vec<u64>,
    /// The versions of the pauses that select this agent, although it does not take part in them.
    #[serde(default)]
    pub(crate) ignored_pauses: Vec<u64>,
    #[serde(flatten)]
    pub(crate) details: Details,
    pub(crate) disconnected_since: Option<Timestamp>,
    /// The address of the principal that the agent is connected to. It is `None` if the agent is disconnected, and also if only
    /// one principal runs.
    #[serde(default)]
    pub(crate) principal: Option<String>,
    /// Why the principal refuses this agent, with the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<String>,
}

/// Returns the word that tables show for an agent's state. Two states have other names in the principal's JSON and metrics: `away`,
/// and `held`, which tables keep for deletions.
pub(crate) fn state_word(state: &str) -> &str {
    match state {
        "away" => "disconnected",
        "held" => "partly-paused",
        other => other,
    }
}

/// Asks the principals of a control plane for the states of all agents, and returns the first successful answer.
pub(crate) async fn agents(site: &Site) -> Result<Vec<AgentRow>, Failure> {
    Ok(ApiClient::of_principals(site).await?.get(AGENTS).await?)
}

/// Asks the principals for the states of all agents. If that fails, this tells the user why, and returns `None`.
pub(crate) async fn agents_if_known(site: &Site) -> Option<Vec<AgentRow>> {
    agents(site).await.inspect_err(say_unknown).ok()
}

/// Tells the user that the agents' states could not be read because of `failure`.
pub(crate) fn say_unknown(failure: &Failure) {
    output::say(&format!("the agents' states are unknown: {}", failure.what()));
}

/// Returns the line that reports an agent which cannot use its API server or, on a machine, its runner.
pub(crate) fn unreachable(agent: &str, problem: &str) -> String {
    let about = if problem.starts_with("its runner") { "" } else { " cannot use its API server" };
    format!("{agent}{about}: {}", output::visible(problem))
}

/// Returns the line that reports an agent whose application controller is stalled. `stall` is the agent's explanation.
pub(crate) fn stalled(agent: &str, stall: &str) -> String {
    format!("{agent} has a stalled application controller: {}", output::visible(stall))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_say_neither_away_nor_held() {
        assert_eq!(["away", "held", "paused"].map(state_word), ["disconnected", "partly-paused", "paused"]);
    }
}
