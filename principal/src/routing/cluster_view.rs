//! What the Argo CD of each cluster has found there: the numbers of its objects, and its API versions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_model::AgentName;
use tiphys_model::cluster::Counts;
use tokio::sync::Notify;

/// The pending updates of Argo CD's cluster view in Redis: the agents whose entries have to be written, and the numbers of
/// Applications, APIs and resources that each has last reported.
#[derive(Debug, Default)]
pub(crate) struct ClusterView {
    marked: Mutex<BTreeSet<AgentName>>,
    counts: Mutex<BTreeMap<AgentName, Counts>>,
    /// The API versions of each cluster, also of those at other replicas. Clusters with equal ones share the memory.
    api_versions: Mutex<BTreeMap<AgentName, Arc<BTreeSet<String>>>>,
    changed: Notify,
}

impl ClusterView {
    pub(crate) fn set_counts(&self, agent: &AgentName, counts: Counts) {
        if self.counts.lock().insert(agent.clone(), counts) != Some(counts) {
            self.mark(agent);
        }
    }

    pub(crate) fn counts(&self, agent: &AgentName) -> Option<Counts> {
        self.counts.lock().get(agent).copied()
    }

    pub(crate) fn api_versions(&self, agent: &AgentName) -> Option<Arc<BTreeSet<String>>> {
        self.api_versions.lock().get(agent).cloned()
    }

    /// Remembers the API versions of a cluster, unless there are none.
    pub(crate) fn set_api_versions(&self, agent: &AgentName, versions: &BTreeSet<String>) {
        let mut all = self.api_versions.lock();
        if versions.is_empty() || all.get(agent).is_some_and(|known| **known == *versions) {
            return;
        }
        let shared = all.values().find(|known| known.as_ref() == versions).cloned();
        all.insert(agent.clone(), shared.unwrap_or_else(|| Arc::new(versions.clone())));
    }

    /// Has the agent's entry in Redis written again soon.
    pub(crate) fn mark(&self, agent: &AgentName) {
        self.marked.lock().insert(agent.clone());
        self.changed.notify_one();
    }

    pub(crate) fn take_marked(&self) -> Option<AgentName> {
        self.marked.lock().pop_first()
    }

    /// Waits until an agent has been marked since the last call.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_counts_are_not_written() {
        let agent = AgentName::new("edge-1").unwrap();
        let view = ClusterView::default();
        let counts = Counts { applications_count: 1, ..Counts::default() };
        view.set_counts(&agent, counts);
        assert!(view.marked.lock().remove(&agent));
        view.set_counts(&agent, counts);
        assert!(view.marked.lock().is_empty());
    }
}
