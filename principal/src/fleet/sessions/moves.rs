//! Moves agents to a certain principal, at an operator's request.
//!
//! Every other principal ends the agent's session and refuses new ones, until the load balancer has led the agent to
//! the requested principal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_model::AgentName;
use tiphys_model::timing::MOVE_TIMEOUT;
use tokio::time::Instant;

use super::Agents;

#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The last requested move of each agent.
    last: Mutex<BTreeMap<AgentName, Move>>,
    /// The requests that have been seen. A request is an annotation of a Lease, so it is seen again whenever that Lease
    /// changes. The set is never pruned, because people make few requests.
    known: Mutex<BTreeSet<String>>,
    /// The agents whose next connection is refused, each with the time of that decision.
    refused: Mutex<BTreeMap<AgentName, Instant>>,
}

#[derive(Debug)]
struct Move {
    /// The address of the principal that the agent is to connect to.
    to: Arc<str>,
    since: Instant,
}

impl Agents {
    /// Moves an agent to the principal with the address `to`, which can be this one. `request_id` is unique to the
    /// operator's request; a request that was seen before has no effect.
    pub(crate) fn move_to(&self, agent: &AgentName, to: &str, request_id: &str) {
        let is_new = self.moves.known.lock().insert(format!("{agent} {request_id}"));
        if !is_new {
            return;
        }
        self.moves.last.lock().insert(agent.clone(), Move { to: to.into(), since: Instant::now() });
        if !self.must_move(agent) {
            return;
        }
        let ended = self.end_sessions(1, |name| name == agent);
        if !ended.is_empty() {
            tracing::info!(%agent, principal = to, "moving the agent to another principal");
        }
    }

    /// Refuses the next connection of each of these agents. A round-robin load balancer would otherwise lead each agent
    /// back here, because agents open two connections.
    pub(crate) fn refuse_once(&self, agents: &[AgentName]) {
        let mut refused = self.moves.refused.lock();
        refused.retain(|_, since| since.elapsed() < MOVE_TIMEOUT);
        refused.extend(agents.iter().map(|agent| (agent.clone(), Instant::now())));
    }

    /// Returns true if [`Self::refuse_once`] has named the agent within the last [`MOVE_TIMEOUT`]. The call uses up that
    /// refusal, so the agent's next attempt is accepted.
    pub(crate) fn is_refused_once(&self, agent: &AgentName) -> bool {
        self.moves.refused.lock().remove(agent).is_some_and(|since| since.elapsed() < MOVE_TIMEOUT)
    }

    /// Returns true if this principal must refuse the agent, because an operator is moving it to another principal and
    /// it has not arrived there yet. A move counts only while this principal is connected to that other one.
    pub(crate) fn must_move(&self, agent: &AgentName) -> bool {
        let moves = self.moves.last.lock();
        let Some(next) = moves.get(agent).filter(|next| next.since.elapsed() < MOVE_TIMEOUT) else {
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
    use tiphys_model::Mode;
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
        tokio::time::sleep(MOVE_TIMEOUT).await;
        assert!(!agents.must_move(&name), "the balancer does not lead it there");
        agents.refuse_once(std::slice::from_ref(&name));
        assert!(agents.is_refused_once(&name) && !agents.is_refused_once(&name));
    }
}
