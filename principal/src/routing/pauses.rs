//! The interfaces through which other features obey the pauses of the fleet, and show them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use jiff::Timestamp;
use tiphys_model::{AgentName, Object};
use tiphys_rules::pause::Record;

use crate::fleet::sessions::Agent;
use crate::fleet::sessions::remote_sessions::SessionReport;

/// Answers questions about the pauses of agents. It changes nothing.
pub(crate) trait PauseStatus: Send + Sync {
    /// Returns true if a pause holds back the agent's changes, even if the agent has not confirmed it yet. `connected` is the
    /// agent if it has a session. Its own state decides then, and otherwise the fleet's log does.
    fn is_paused(&self, name: &AgentName, connected: Option<&Agent>, now: Timestamp) -> bool;

    /// Returns the reason of a pause that applies to the agent, or `None` if it is not paused or has opted out of pauses.
    fn reason(&self, agent: &Agent) -> Option<String>;

    /// Returns true if a strict pause is in force, during which the resource proxy refuses changes to the agent's cluster.
    fn is_strict(&self, agent: &Agent) -> bool;

    /// Returns the state of each agent as users see it, such as `connected` or `paused`.
    fn shown_states(&self) -> BTreeMap<AgentName, &'static str>;

    /// Returns the reports for other principals on the sessions of this one. Each says how far its agent has paused.
    fn session_reports(&self) -> BTreeMap<AgentName, SessionReport>;
}

/// The pauses of an agent, and the deny sync windows that stop its Argo CD, as the synchronisation sees them.
///
/// This is no part of [`PauseStatus`], because the synchronisation is created first: the pauses need it to send AppProjects.
pub(crate) trait PauseWindows: Debug + Send + Sync {
    /// Returns the pauses that are in force for the agent, including its own.
    fn in_force(&self, agent: &Agent) -> Vec<Record>;

    /// Returns true if the agent's last pause has ended, and it keeps its windows until the held changes have arrived.
    fn is_resuming(&self, agent: &Agent) -> bool;

    /// Adds the windows of the agent's pauses to an AppProject that is about to be sent, unless the agent adds them itself.
    fn add_to(&self, agent: &Agent, project: &mut Object);

    /// Returns true if [`Self::set_unsent`] has to be called after the agent was sent all its AppProjects.
    fn needs_unsent(&self, agent: &Agent) -> bool;

    /// Notes the AppProjects that the agent's Applications use, but that it is not sent, so that they get no window.
    fn set_unsent(&self, agent: &Agent, projects: BTreeSet<&str>);
}
