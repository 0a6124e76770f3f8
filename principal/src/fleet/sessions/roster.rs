//! The roster: the agents that are shown to users, each with one word for its state. The CLI, the web page, the metrics
//! and the alerts all take that word from here, so they agree.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
pub(crate) use tiphys_admin::agent_state::AgentState;
use tiphys_model::AgentName;
use tiphys_model::versions::Versions;
use tiphys_rules::pause::{Command, Record};

use super::{Agent, AgentStatus};

/// An agent that never had a cluster Secret is listed for this long after its last session, or longer if it has Applications.
const LISTED_WITHOUT_SECRET: Duration = Duration::from_hours(24);

/// Whether an agent keeps up with its changes, judged by how long the oldest one has waited for an acknowledgement. It is slow
/// from ten seconds on, and stuck from five minutes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Delivery {
    #[default]
    Prompt,
    Slow,
    Stuck,
}

impl Delivery {
    /// Classifies the age of the oldest change that the agent has not acknowledged.
    pub(super) fn of(behind: Duration) -> Self {
        match behind.as_secs() {
            0..10 => Self::Prompt,
            10..300 => Self::Slow,
            300.. => Self::Stuck,
        }
    }
}

/// An agent that an operator has shut down. It has no session, and waits in a long poll for the end of the shutdown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Dormant {
    /// The number of the agent's long-polling requests that are open at this principal.
    pub(crate) requests: usize,
    /// The agent could not keep all Applications of its cluster from syncing, so they may still deploy during the shutdown.
    pub(crate) may_deploy: bool,
}

/// One row of the roster: an agent that the registry lists, with its connection and its pauses.
#[derive(Debug)]
pub(crate) struct ListedAgent {
    pub(crate) name: AgentName,
    /// The agent's connection and outbox, or `None` if it has not connected since this process started.
    pub(crate) status: Option<AgentStatus>,
    /// Since when the agent is disconnected, if that is known. The time can be from before this process started.
    pub(crate) disconnected_since: Option<Timestamp>,
    /// The versions that the agent has last reported, to any principal and at any time.
    pub(crate) versions: Versions,
    /// How far the agent has carried out its pauses.
    pub(crate) part: AgentState,
    /// The pauses that are in force for the agent, whether it has confirmed them or not.
    pub(crate) pauses: Vec<Record>,
    /// The reason why the principal refuses the agent's connections, if it does.
    pub(crate) refusal: Option<String>,
    /// The cluster has a grace period of its own, which is not over if it is disconnected.
    pub(crate) is_within_grace_period: bool,
}

impl ListedAgent {
    /// Returns the word for the agent's state.
    ///
    /// A disconnected agent is `refused`, else `dormant` if it has shut down, else `away`. A connected one is `unreachable` if it
    /// cannot use its API server or runner, because its other reports are then outdated, and else `stalled` if its application
    /// controller is. Otherwise, during a pause, it is `pausing`, `paused`, `held`, `advisory` or `dormant`, however long its
    /// changes have waited. Without a pause, or if it has opted out, it is `connected`, `slow` or `stuck`.
    pub(crate) fn state(&self) -> &'static str {
        let connected = self.status.as_ref().filter(|status| status.connected_since.is_some());
        let Some(status) = connected else {
            if self.refusal.is_some() {
                return "refused";
            }
            let part = if self.part == AgentState::Dormant { AgentState::Dormant } else { AgentState::Away };
            return part.name();
        };
        if status.cluster_problem.is_some() {
            return "unreachable";
        }
        if status.stall.is_some() {
            return "stalled";
        }
        if !matches!(self.part, AgentState::Running | AgentState::OptedOut) {
            return self.part.name();
        }
        match status.delivery {
            Delivery::Prompt => "connected",
            Delivery::Slow => "slow",
            Delivery::Stuck => "stuck",
        }
    }

    /// Returns true if the agent is `away`, and that is expected: its cluster's own grace period is not over.
    pub(crate) fn is_sleeping(&self) -> bool {
        self.is_within_grace_period && self.state() == AgentState::Away.name()
    }

    /// Returns the strictest command that is in force for the agent: shutdown, else pause, else running.
    pub(crate) fn command(&self) -> Command {
        if self.pauses.iter().any(|pause| pause.command == Command::Shutdown) {
            return Command::Shutdown;
        }
        if self.pauses.is_empty() { Command::Running } else { Command::Pause }
    }
}

impl Agent {
    /// Returns true while the agent is connected, and for a day afterwards unless its cluster Secret was deleted.
    pub(crate) fn has_recent_session(&self, now: Timestamp) -> bool {
        let session = self.session.lock();
        let is_long_ago =
            |ended: Timestamp| ended.checked_add(LISTED_WITHOUT_SECRET).is_ok_and(|end| end < now);
        let is_connected = session.active.is_some() || session.remote.is_some();
        is_connected || !(session.is_removed || session.ended.is_some_and(is_long_ago))
    }

    /// Records that the agent's cluster Secret was deleted. Its outbox stays, because the Secret may be created
    /// again.
    pub(crate) fn mark_removed(&self) {
        self.session.lock().is_removed = true;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tiphys_model::cluster::Health;
    use tiphys_model::{Kind, Mode, ResourceKey};
    use tiphys_sync::session::pump::Outgoing;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::fleet::sessions::{Agents, SessionHandle};

    fn connected() -> (Agents, SessionHandle) {
        let (agents, name) = (Agents::default(), AgentName::new("a").unwrap());
        let session =
            agents.connect(&name, Mode::Managed, None, &CancellationToken::new(), Timestamp::UNIX_EPOCH);
        (agents, session)
    }

    fn listed(agents: &Agents, part: AgentState) -> ListedAgent {
        let name = AgentName::new("a").unwrap();
        ListedAgent {
            name,
            status: agents.status().pop(),
            disconnected_since: None,
            versions: Versions::default(),
            part,
            pauses: Vec::new(),
            refusal: None,
            is_within_grace_period: true,
        }
    }

    #[test]
    fn stall_outranks_a_pause_but_not_a_lost_api_server() {
        let (agents, session) = connected();
        let stalled = Health { problem: None, stalled: Some("why".to_owned()) };
        session.health().replace(stalled.clone());
        assert_eq!(listed(&agents, AgentState::Running).state(), "stalled");
        assert_eq!(listed(&agents, AgentState::Paused).state(), "stalled");

        session.health().replace(Health { problem: Some("refused".to_owned()), ..stalled });
        assert_eq!(listed(&agents, AgentState::Running).state(), "unreachable");

        let agent = Arc::clone(&session.agent);
        session.end(Timestamp::UNIX_EPOCH);
        assert_eq!(agent.stall(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_change_is_slow_then_stuck_unless_paused() {
        let (agents, session) = connected();
        let state = |part| listed(&agents, part).state();
        session
            .agent
            .outbox
            .fill(|outbox| outbox.put(ResourceKey::new(Kind::Application, "a", "x"), Outgoing::State, true));
        for (seconds, expected) in [(9, "connected"), (1, "slow"), (290, "stuck")] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!([AgentState::Running, AgentState::OptedOut].map(state), [expected; 2]);
            assert_eq!(state(AgentState::Paused), "paused");
        }
        session.end(Timestamp::UNIX_EPOCH);
        assert_eq!([AgentState::OptedOut, AgentState::Dormant].map(state), ["away", "dormant"]);
    }

    #[test]
    fn only_an_agent_that_is_away_is_sleeping() {
        let (agents, session) = connected();
        assert!(!listed(&agents, AgentState::Running).is_sleeping());
        session.end(Timestamp::UNIX_EPOCH);
        let away = || listed(&agents, AgentState::Away);
        assert!(away().is_sleeping());
        assert!(!ListedAgent { is_within_grace_period: false, ..away() }.is_sleeping());
        assert!(!ListedAgent { refusal: Some("why".to_owned()), ..away() }.is_sleeping());
    }

    #[test]
    fn agent_without_secret_is_listed_for_a_day() {
        let (_, session) = connected();
        let agent = Arc::clone(&session.agent);
        let is_listed = |second| agent.has_recent_session(Timestamp::from_second(second).unwrap());
        assert!(is_listed(1_000_000));
        session.end(Timestamp::UNIX_EPOCH);
        assert_eq!([-90_000, 86_400, 86_401].map(is_listed), [true, true, false]);
    }
}
