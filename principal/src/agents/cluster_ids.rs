//! The identity of each agent's cluster, in a config map that all principals watch. Another cluster that uses the name of a
//! known one is refused until a person confirms it. If the config map is lost, only this protection is.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::PostParams;
use parking_lot::Mutex;
use tiphys_shared::kube::client::is_transient;
use tiphys_shared::kube::reflector::{ReadStatus, Reflector};
use tiphys_shared::model::AgentName;
use tiphys_shared::model::cluster_claims::{ClusterClaims, KNOWN_CLUSTERS as NAME};
use tokio::sync::Notify;

use super::{Agents, SessionHandle};
use crate::component::{Component, Components, WaitingFor};
use crate::routing::clusters::Clusters;

/// Delay before changes are written, so that those of thousands of agents are written together.
const WRITE_DELAY: Duration = Duration::from_secs(1);
const UNAVAILABLE: &str = "config map tiphys-clusters cannot be read or written, so another cluster that uses an agent's name \
     is not noticed: allow this principal to get, list, watch and update it";

#[derive(Debug, Default)]
pub(crate) struct ClusterIds {
    state: Mutex<State>,
    changed: Notify,
    pub(crate) status: ReadStatus,
}

#[derive(Debug, Default)]
struct State {
    /// The config map, by agent.
    stored: BTreeMap<String, String>,
    /// Clusters of the agents that have connected here. They are written again if the config map is lost.
    own: BTreeMap<String, String>,
    /// New entries, and `None` for those to remove.
    unwritten: BTreeMap<String, Option<String>>,
}

impl State {
    fn set_stored(&mut self, stored: BTreeMap<String, String>) {
        self.unwritten.retain(|agent, change| stored.contains_key(agent) != change.is_some());
        for (agent, cluster) in self.own.iter().filter(|(agent, _)| !stored.contains_key(*agent)) {
            self.unwritten.entry(agent.clone()).or_insert_with(|| Some(cluster.clone()));
        }
        self.stored = stored;
    }

    fn get(&self, agent: &AgentName) -> Option<&String> {
        let unwritten = self.unwritten.get(agent.as_str()).map(Option::as_ref);
        unwritten.unwrap_or_else(|| self.stored.get(agent.as_str()))
    }

    /// The config map's entries with the changes. An entry of another principal, or of a person, is kept.
    fn merged(&self, mut entries: BTreeMap<String, String>) -> BTreeMap<String, String> {
        for (agent, change) in self.unwritten.clone() {
            match change {
                Some(cluster) => _ = entries.entry(agent).or_insert(cluster),
                None => _ = entries.remove(&agent),
            }
        }
        entries
    }
}

/// Keeps the list stored, and frees the names of removed clusters.
pub(crate) struct ClusterIdsWatch {
    pub(crate) maps: Api<ConfigMap>,
    pub(crate) agents: Arc<Agents>,
    pub(crate) clusters: Clusters,
}

#[tonic::async_trait]
impl Component for ClusterIdsWatch {
    async fn watch(&self, _: &Components) {
        self.agents.cluster_ids.run(self.maps.clone()).await;
    }

    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        self.agents.cluster_ids.status.ready(waiting_for).await;
    }

    fn on_cluster(&self, agent: &AgentName) {
        if !self.clusters.has(agent) {
            self.agents.mark_removed(agent);
            if self.agents.get_connected(agent).is_none() {
                self.agents.cluster_ids.forget(agent);
            }
        }
    }

    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        claims
            .cluster
            .iter()
            .for_each(|cluster| self.agents.cluster_ids.remember(&session.agent.name, cluster));
    }
}

impl ClusterIds {
    /// The cluster that is known by this agent's name.
    pub(crate) fn get(&self, agent: &AgentName) -> Option<String> {
        self.state.lock().get(agent).cloned()
    }

    /// Stores the agent's cluster, unless one is known.
    pub(crate) fn remember(&self, agent: &AgentName, cluster: &str) {
        let mut state = self.state.lock();
        state.own.insert(agent.to_string(), cluster.to_owned());
        if state.get(agent).is_none() {
            // A removal that is not written yet goes first, and `own` then adds the entry.
            state.unwritten.entry(agent.to_string()).or_insert_with(|| Some(cluster.to_owned()));
            self.changed.notify_one();
        }
    }

    /// Any cluster may use this name from now on.
    pub(crate) fn forget(&self, agent: &AgentName) {
        let mut state = self.state.lock();
        state.own.remove(agent.as_str());
        if state.get(agent).is_some() {
            state.unwritten.insert(agent.to_string(), None);
            self.changed.notify_one();
        }
    }

    /// Watches and writes the config map until cancelled.
    pub(crate) async fn run(&self, maps: Api<ConfigMap>) {
        let mut states = Reflector::one(maps.clone(), NAME).reporting_to(&self.status);
        let mut is_warned = false;
        let mut warn = |error: &dyn std::fmt::Display| {
            if !mem::replace(&mut is_warned, true) {
                tracing::warn!(%error, "{UNAVAILABLE}");
            }
        };
        loop {
            let has_unwritten = !self.state.lock().unwritten.is_empty();
            tokio::select! {
                biased;
                state = states.next_state() => match state {
                    Ok(map) => self.state.lock().set_stored(map.and_then(|map| map.data).unwrap_or_default()),
                    Err(error) => warn(&error),
                },
                () = self.changed.notified(), if !has_unwritten => {}
                () = tokio::time::sleep(WRITE_DELAY), if has_unwritten => {
                    if let Err(error) = self.write(&maps).await {
                        warn(&error);
                        // The next connection of each agent tries again.
                        if !is_transient(&error) {
                            self.state.lock().unwritten.clear();
                        }
                    }
                }
            }
        }
    }

    async fn write(&self, maps: &Api<ConfigMap>) -> Result<(), kube::Error> {
        let (mut map, is_new) = match maps.get_opt(NAME).await? {
            Some(map) => (map, false),
            None => (ConfigMap::default(), true),
        };
        map.metadata.name = Some(NAME.to_owned());
        let entries = map.data.take().unwrap_or_default();
        let merged = self.state.lock().merged(entries.clone());
        map.data = Some(merged.clone());
        let params = PostParams::default();
        let written = match () {
            () if merged == entries => Ok(()),
            () if is_new => maps.create(&params, &map).await.map(drop),
            () => maps.replace(NAME, &params, &map).await.map(drop),
        };
        match written {
            // Another principal was faster. The next attempt adds to its entries.
            Err(kube::Error::Api(status)) if status.code == 409 => return Ok(()),
            written => written?,
        }
        self.state.lock().set_stored(merged);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_other_principals_are_kept() {
        let (ids, name) = (ClusterIds::default(), |name| AgentName::new(name).unwrap());
        let entries = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(agent, id)| ((*agent).to_owned(), (*id).to_owned()))
                .collect::<BTreeMap<_, _>>()
        };
        ids.remember(&name("a"), "1");
        ids.remember(&name("b"), "2");
        ids.remember(&name("b"), "3");
        let merged = ids.state.lock().merged(entries(&[("a", "9"), ("c", "4")]));
        assert_eq!(merged, entries(&[("a", "9"), ("b", "2"), ("c", "4")]));
        ids.state.lock().set_stored(merged);
        assert!(ids.state.lock().unwritten.is_empty());
        assert_eq!(ids.get(&name("a")).as_deref(), Some("9"));
        ids.forget(&name("c"));
        assert_eq!(ids.get(&name("c")), None);
        let merged = ids.state.lock().merged(entries(&[("c", "4")]));
        assert_eq!(merged, entries(&[]));
    }

    #[test]
    fn cluster_is_forgotten_before_it_was_written() {
        let (ids, agent) = (ClusterIds::default(), AgentName::new("a").unwrap());
        ids.remember(&agent, "1");
        ids.forget(&agent);
        assert_eq!(ids.get(&agent), None);
        assert_eq!(ids.state.lock().merged(BTreeMap::new()), BTreeMap::new());
    }

    #[test]
    fn ids_of_8000_agents_fit_into_config_map() {
        let entry =
            AgentName::new("a".repeat(63)).unwrap().as_str().len() + uuid::Uuid::nil().to_string().len();
        assert!(8000 * (entry + r#""":"","#.len()) < 1 << 20);
    }
}
