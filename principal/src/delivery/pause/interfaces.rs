//! Implements the interfaces through which other features see the pauses.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use tiphys_model::{AgentName, Object};
use tiphys_rules::pause::{Record, in_force};
use tiphys_sync::session::features::Feature;

use super::PauseController;
use super::agent_pauses::{Pauses, report, state_of};
use crate::fleet::sessions::Agent;
use crate::fleet::sessions::remote_sessions::SessionReport;
use crate::fleet::sessions::roster::AgentState;
use crate::routing::pauses::{PauseStatus, PauseWindows};

impl PauseStatus for PauseController {
    fn is_paused(&self, name: &AgentName, connected: Option<&Agent>, now: Timestamp) -> bool {
        match connected {
            Some(agent) => !matches!(state_of(agent), AgentState::Running | AgentState::OptedOut),
            None => !in_force(&self.pauses(name, now), now).is_empty(),
        }
    }

    fn reason(&self, agent: &Agent) -> Option<String> {
        let pause = agent.state::<Pauses>().get().pop()?;
        if agent.has(Feature::NoControl) {
            return None;
        }
        Some(pause.reason)
    }

    fn is_strict(&self, agent: &Agent) -> bool {
        agent.state::<Pauses>().is_strict()
    }

    fn shown_states(&self) -> BTreeMap<AgentName, &'static str> {
        self.roster().iter().map(|entry| (entry.name.clone(), entry.state())).collect()
    }

    fn session_reports(&self) -> BTreeMap<AgentName, SessionReport> {
        self.agents.sessions(report)
    }
}

/// The sync windows of all agents. It has no fields, because each agent carries its own [`Pauses`].
#[derive(Debug)]
pub(crate) struct AgentWindows;

impl PauseWindows for AgentWindows {
    fn in_force(&self, agent: &Agent) -> Vec<Record> {
        let mut pauses = agent.state::<Pauses>().get();
        // Only the principal with the session hears of the pauses that are not in the log.
        if let Some(session) = agent.remote_session() {
            pauses.retain(|pause| pause.version > 0);
            pauses.extend(session.details.agent_pauses);
        }
        pauses
    }

    fn is_resuming(&self, agent: &Agent) -> bool {
        // Only the principal with the session ends that state.
        agent.connected_since().is_some() && agent.state::<Pauses>().releasing().is_some()
    }

    fn add_to(&self, agent: &Agent, project: &mut Object) {
        if !agent.has(Feature::OwnWindows) {
            agent.state::<Pauses>().close_windows(project, agent.has(Feature::PauseWitness));
        }
    }

    fn needs_unsent(&self, agent: &Agent) -> bool {
        agent.state::<Pauses>().may_have_unsent()
    }

    fn set_unsent(&self, agent: &Agent, projects: BTreeSet<&str>) {
        agent.state::<Pauses>().set_unsent(projects);
    }
}
