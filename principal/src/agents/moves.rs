//! Agents that an operator moves to another principal. The other principals end their sessions and refuse new ones, until
//! the balancer has led the agent there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::AgentName;
use tokio::time::Instant;

use super::Agents;

/// Afterwards the agent is accepted everywhere. The balancer may always choose the same principal for it.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The last order for each agent.
    last: Mutex<BTreeMap<AgentName, Move>>,
    /// Orders are reported again with each change of their Lease. People give few, so none is forgotten.
    known: Mutex<BTreeSet<String>>,
    /// Agents whose next connection is refused, and since when.
    refused: Mutex<BTreeMap<AgentName, Instant>>,
}

#[derive(Debug)]
struct Move {
    /// Address of the principal.
    to: Arc<str>,
    since: Instant,
}

impl Agents {
    /// Moves an agent to the principal with this address, which can be this one. `order` is different for each order, and
    /// one that is already known has no effect.
    pub(crate) fn move_to(&self, agent: &AgentName, to: &str, order: &str) {
        if !self.moves.known.lock().insert(format!("{agent} {order}")) {
            return;
        }
        self.moves.last.lock().insert(agent.clone(), Move { to: to.into(), since: Instant::now() });
        if self.must_move(agent) && !self.end_sessions(1, |name| name == agent).is_empty() {
            tracing::info!(%agent, principal = to, "moving the agent to another principal");
        }
    }

    /// Refuses the next connection of these agents. A balancer that chooses its principals in turn would otherwise lead each
    /// agent back here, because agents open two connections.
    pub(crate) fn refuse_once(&self, agents: &[AgentName]) {
        let mut refused = self.moves.refused.lock();
        refused.retain(|_, since| since.elapsed() < TIMEOUT);
        refused.extend(agents.iter().map(|agent| (agent.clone(), Instant::now())));
    }

    /// True once after [`Self::refuse_once`], unless the agent connects late.
    pub(crate) fn is_refused_once(&self, agent: &AgentName) -> bool {
        self.moves.refused.lock().remove(agent).is_some_and(|since| since.elapsed() < TIMEOUT)
    }

    /// True if the agent must connect to another principal. That one must be connected to this one.
    pub(crate) fn must_move(&self, agent: &AgentName) -> bool {
        let moves = self.moves.last.lock();
        let Some(next) = moves.get(agent).filter(|next| next.since.elapsed() < TIMEOUT) else {
            return false;
        };
        let has_arrived = || {
            let remote = self.get(agent).and_then(|agent| agent.remote_session());
            remote.is_some_and(|remote| remote.principal == next.to)
        };
        self.principals.has(&next.to) && !has_arrived()
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use tiphys_core::model::Mode;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn moved_agent_is_refused_if_new_principal_runs() {
        let (agents, name) = (Agents::default(), AgentName::new("a").unwrap());
        let root = CancellationToken::new();
        let session = agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH);
        agents.move_to(&name, "10.1.0.4:8005", "1");
        assert!(!agents.must_move(&name) && !session.cancel.is_cancelled(), "that principal is not there");
        agents.add_principal("10.1.0.4:8005".into(), None);
        agents.move_to(&name, "10.1.0.4:8005", "2");
        assert!(agents.must_move(&name) && session.cancel.is_cancelled());
        agents.move_to(&name, "10.1.0.3:8005", "3");
        agents.move_to(&name, "10.1.0.4:8005", "2");
        assert!(!agents.must_move(&name), "it was moved back here");
        agents.move_to(&name, "10.1.0.4:8005", "4");
        assert!(agents.must_move(&name));
        tokio::time::sleep(TIMEOUT).await;
        assert!(!agents.must_move(&name), "the balancer does not lead it there");
        agents.refuse_once(std::slice::from_ref(&name));
        assert!(agents.is_refused_once(&name) && !agents.is_refused_once(&name));
    }
}
