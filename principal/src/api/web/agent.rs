//! The data about one agent, which the web page gets as JSON.

use http::Uri;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_admin::applications::ApplicationRow;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_rules::sync::outbox::Key;
use tiphys_sync::session::features::Feature;

use super::Page;
use super::applications::{self, ApplicationCounts};
use super::fleet::{Agent, PrincipalInfo, Reported, ask_others};
use crate::delivery::pause::PauseController;
use crate::endpoint::Parts;
use crate::fleet::sessions::Agents;
use crate::fleet::sessions::recent_errors::RecentError;

/// Limit on the Applications that are listed for an agent. Those with problems come first.
const MAX_APPLICATIONS: usize = 500;
/// Limit on the unacknowledged changes that are listed for an agent.
const MAX_WAITING: usize = 100;

#[derive(Debug, Serialize, schemars::JsonSchema)]
pub(in crate::api) struct AgentDetails {
    now: Timestamp,
    principal: PrincipalInfo,
    agent: Agent,
    pub(super) applications: Vec<ApplicationRow>,
    /// The changes that the agent has not acknowledged yet, oldest first.
    waiting: Vec<Waiting>,
    /// The agent's recent errors, newest first.
    problems: Vec<RecentError>,
    has_runner: bool,
}

impl AgentDetails {
    /// If the agent is connected to another principal, asks that one for its queue and certificate, and fills them in.
    pub(super) async fn add_remote_session(&mut self, agents: &Agents, uri: &Uri) {
        #[derive(Deserialize)]
        struct PeerAgentDetails {
            agent: Reported,
            waiting: Vec<Waiting>,
        }
        if !self.agent.summary.is_elsewhere {
            return;
        }
        for answer in ask_others::<PeerAgentDetails>(agents, uri, &mut self.problems).await {
            if let Some((_, session)) = answer.agent.into_session() {
                self.agent.summary.session = session;
                self.waiting = answer.waiting;
            }
        }
    }
}

/// A change that the agent has not acknowledged yet.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
struct Waiting {
    what: String,
    age_seconds: f64,
}

/// Returns the details of an agent as this principal knows them, or `None` if the agent is unknown.
pub(super) fn snapshot(
    parts: &Parts,
    controller: &PauseController,
    page: &Page,
    name: &AgentName,
) -> Option<AgentDetails> {
    let principal = &parts.principal;
    let agents = &principal.agents;
    let entry = controller.roster().into_iter().find(|entry| entry.name == *name)?;
    let applications = applications::of_agent(principal, name);
    let counts = applications.iter().collect::<ApplicationCounts>();
    let is_connected = applications::is_connected(principal, name);
    let listed = applications::worst_first(applications, MAX_APPLICATIONS);
    let mut rows: Vec<_> = listed.iter().map(|listed| applications::row(listed, is_connected)).collect();
    applications::add_hold_reasons(principal, &mut rows);
    let mut problems = agents.recent_errors.recent();
    problems.retain(|problem| problem.agent.as_ref() == Some(name));
    let waiting = waiting_changes(agents, name);
    Some(AgentDetails {
        now: clock::now(),
        principal: PrincipalInfo::new(principal, page),
        agent: Agent::new(entry, counts, &principal.metrics.counters(), principal),
        applications: rows,
        waiting,
        problems,
        has_runner: agents.get(name).is_some_and(|agent| agent.has(Feature::Runner)),
    })
}

/// Returns the oldest changes in an agent's outbox, which it has not acknowledged yet.
fn waiting_changes(agents: &Agents, name: &AgentName) -> Vec<Waiting> {
    let Some(agent) = agents.get(name) else { return Vec::new() };
    let mut waiting = Vec::new();
    for (key, age) in agent.outbox.oldest_entries(MAX_WAITING) {
        let what = match key {
            Key::Resource(key) => key.to_string(),
            Key::State { target, name } => format!("{target} {name}"),
            Key::Request(name) => format!("request {name}"),
        };
        waiting.push(Waiting { what, age_seconds: age.as_secs_f64() });
    }
    waiting
}
