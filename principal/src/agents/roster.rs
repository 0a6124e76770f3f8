//! The agents that people are told about, and the one word for the state of each. Commands, web page, metrics and alerts all have
//! it from here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_shared::model::AgentName;
use tiphys_shared::process::clock;
use tiphys_shared::protocol::fleet::{Command, Record};

use super::{Agent, AgentStatus, Agents};
use crate::pause::agent_pauses::AgentState;
use crate::routing::clusters::Clusters;

/// An agent that never had a cluster Secret is listed for this long after its last session.
const LISTED_WITHOUT_SECRET: Duration = Duration::from_hours(24);

/// How long the oldest change has been waiting for an agent's acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Delivery {
    #[default]
    Prompt,
    Slow,
    Stuck,
}

impl Delivery {
    pub(super) fn of(behind: Duration) -> Self {
        match behind.as_secs() {
            0..10 => Self::Prompt,
            10..300 => Self::Slow,
            300.. => Self::Stuck,
        }
    }
}

/// An agent that is registered with Argo CD, or has connected without a cluster Secret.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) name: AgentName,
    /// `None` if it has not connected since this process started.
    pub(crate) status: Option<AgentStatus>,
    /// Its part in a pause.
    pub(crate) part: AgentState,
    /// The pauses in force for it, whether it has confirmed them or not.
    pub(crate) pauses: Vec<Record>,
}

impl Entry {
    /// `connected`, `slow`, `stuck` or `away`; during a pause, the agent's part in it. Changes wait on purpose then.
    /// `unreachable` goes before all: what else the agent says of its cluster is outdated.
    pub(crate) fn state(&self) -> &'static str {
        let connected = self.status.as_ref().filter(|status| status.connected_since.is_some());
        let part = match (connected, self.part) {
            (Some(status), _) if status.cluster_problem.is_some() => return "unreachable",
            (Some(status), AgentState::Running | AgentState::OptedOut) => {
                return match status.delivery {
                    Delivery::Prompt => "connected",
                    Delivery::Slow => "slow",
                    Delivery::Stuck => "stuck",
                };
            }
            (Some(_), part) | (None, part @ AgentState::Dormant) => part,
            (None, _) => AgentState::Away,
        };
        AgentState::ALL.iter().find(|(known, _)| *known == part).map_or("unknown", |(_, name)| name)
    }

    /// The strictest command that is in force for it.
    pub(crate) fn command(&self) -> Command {
        let is_shutdown = self.pauses.iter().any(|pause| pause.command == Command::Shutdown);
        match (is_shutdown, self.pauses.is_empty()) {
            (true, _) => Command::Shutdown,
            (false, false) => Command::Pause,
            (false, true) => Command::Running,
        }
    }
}

impl Agent {
    /// True while it is connected, and for a day afterwards unless it was removed on purpose.
    fn is_listed_without_secret(&self, now: Timestamp) -> bool {
        let session = self.session.lock();
        let is_long_ago =
            |ended: Timestamp| ended.checked_add(LISTED_WITHOUT_SECRET).is_ok_and(|end| end < now);
        let is_connected = session.active.is_some() || session.remote.is_some();
        is_connected || !(session.is_removed || session.ended.is_some_and(is_long_ago))
    }
}

impl Agents {
    /// The agents with a cluster Secret or a recent session. `None` for those that have not connected since this process started.
    pub(crate) fn listed(&self, clusters: &Clusters) -> BTreeMap<AgentName, Option<Arc<Agent>>> {
        let mut listed: BTreeMap<_, _> = clusters.agents().into_iter().map(|name| (name, None)).collect();
        let now = clock::now();
        for agent in self.all() {
            if listed.contains_key(&agent.name) || agent.is_listed_without_secret(now) {
                listed.insert(agent.name.clone(), Some(agent));
            }
        }
        listed
    }

    /// True for the agents of [`Self::listed`].
    pub(crate) fn is_listed(&self, name: &AgentName, clusters: &Clusters) -> bool {
        clusters.has(name) || self.get(name).is_some_and(|agent| agent.is_listed_without_secret(clock::now()))
    }

    /// Call when the last cluster Secret of an agent was deleted. Its outbox stays, because the Secret may be created again.
    pub(crate) fn mark_removed(&self, name: &AgentName) {
        if let Some(agent) = self.get(name) {
            agent.session.lock().is_removed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use tiphys_shared::model::{Kind, Mode, ResourceKey};
    use tiphys_shared::session::pump::Outgoing;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::agents::SessionHandle;

    fn connected() -> (Agents, SessionHandle) {
        let (agents, name) = (Agents::default(), AgentName::new("a").unwrap());
        let session =
            agents.connect(&name, Mode::Managed, None, &CancellationToken::new(), Timestamp::UNIX_EPOCH);
        (agents, session)
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_change_is_slow_then_stuck_unless_paused() {
        let (agents, session) = connected();
        let name = session.agent.name.clone();
        let state = |part| {
            Entry { name: name.clone(), status: agents.status().pop(), part, pauses: Vec::new() }.state()
        };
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
    fn agent_without_secret_is_listed_for_a_day() {
        let (_, session) = connected();
        let agent = Arc::clone(&session.agent);
        let is_listed = |second| agent.is_listed_without_secret(Timestamp::from_second(second).unwrap());
        assert!(is_listed(1_000_000));
        session.end(Timestamp::UNIX_EPOCH);
        assert_eq!([-90_000, 86_400, 86_401].map(is_listed), [true, true, false]);
    }
}
