//! The order in which deferred statuses are written. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tiphys_model::{AgentName, ResourceKey};

/// A queue of Applications in which the agents take turns, and each agent's oldest Application comes first.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    /// The agents that have a queued Application, in the order of their turns.
    turns: VecDeque<AgentName>,
    by_agent: BTreeMap<AgentName, VecDeque<ResourceKey>>,
    /// The Applications of all agents.
    queued: BTreeSet<ResourceKey>,
}

impl FairQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Queues an Application. One that is queued already keeps its place.
    pub(super) fn push(&mut self, agent: &AgentName, key: &ResourceKey) {
        if !self.queued.insert(key.clone()) {
            return;
        }
        let keys = self.by_agent.entry(agent.clone()).or_default();
        if keys.is_empty() {
            self.turns.push_back(agent.clone());
        }
        keys.push_back(key.clone());
    }

    pub(super) fn pop(&mut self) -> Option<ResourceKey> {
        let agent = self.turns.pop_front()?;
        let keys = self.by_agent.get_mut(&agent)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.by_agent.remove(&agent);
        } else {
            self.turns.push_back(agent);
        }
        self.queued.remove(&key);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::Kind;

    use super::*;

    fn push(queue: &mut FairQueue, agent: &str, names: &[&str]) {
        for name in names {
            queue.push(&AgentName::new(agent).unwrap(), &ResourceKey::new(Kind::Application, agent, *name));
        }
    }

    fn drain(queue: &mut FairQueue) -> Vec<String> {
        std::iter::from_fn(|| queue.pop()).map(|key| key.name).collect()
    }

    #[test]
    fn small_agent_does_not_wait_for_a_large_one() {
        let mut queue = FairQueue::default();
        push(&mut queue, "large", &["d", "c", "b", "a"]);
        push(&mut queue, "small", &["x", "y"]);
        assert_eq!(drain(&mut queue), ["d", "x", "c", "y", "b", "a"]);
        assert!(queue.is_empty() && queue.by_agent.is_empty() && queue.queued.is_empty());
    }

    #[test]
    fn application_that_is_queued_again_keeps_its_place() {
        let mut queue = FairQueue::default();
        push(&mut queue, "edge", &["a", "b", "a"]);
        assert_eq!(drain(&mut queue), ["a", "b"]);
        push(&mut queue, "edge", &["a"]);
        assert_eq!(drain(&mut queue), ["a"]);
    }
}
