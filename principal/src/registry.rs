//! The one answer to "which agents are there?", for pauses, deletions, status, alerts and the standby.
//!
//! It joins the cluster Secrets, the sessions, and its own [stored entries](agent_registry): the agents that were accepted, the
//! cluster of each, and why one is refused.

mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use tiphys_admin::agent_registry::{self, Entry, LEGACY_CLUSTERS, REFUSAL_INTERVAL, Refusal, RefusalReason};
use tiphys_core::model::AgentName;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_kube::client::{api_message, is_forbidden};
use tiphys_kube::compare_and_swap;
use tiphys_kube::reflector::{Change, ReadStatus, Reflector, Select};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::state::{Edit, Edits, State};
use super::agents::{Agent, Agents, SessionHandle};
use crate::component::{Component, Components, WaitingFor};
use crate::routing::clusters::Clusters;

/// Delay before changes are written, so that those of thousands of agents are written together.
const WRITE_DELAY: Duration = Duration::from_secs(1);
const WRITE_BACKOFF: Schedule = Schedule::between(WRITE_DELAY, Duration::from_secs(60));
/// An agent whose cluster Secret was deleted keeps its name for this long without a session.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// All Applications are searched at most this often, and only while an agent has neither cluster Secret nor session.
const MAX_SEARCH_AGE: Duration = Duration::from_secs(10);
const UNAVAILABLE: &str =
    "the registry of agents is outdated, so another cluster that uses an agent's name may not be noticed";

pub(crate) struct AgentRegistry {
    pub(crate) agents: Arc<Agents>,
    pub(crate) clusters: Clusters,
    maps: Api<ConfigMap>,
    state: Mutex<State>,
    edited: Notify,
    /// Of the registry's ConfigMaps, and of the legacy one.
    status: [ReadStatus; 2],
    /// Agents whose cluster Secret was deleted during a session, and when they last had one.
    leaving: Mutex<BTreeMap<AgentName, Instant>>,
    /// Finds the agents that have Applications.
    search: Box<dyn Fn() -> BTreeSet<AgentName> + Send + Sync>,
    found: Mutex<Option<(Instant, BTreeSet<AgentName>)>>,
}

impl fmt::Debug for AgentRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentRegistry").finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl Component for AgentRegistry {
    async fn watch(&self, all: &Components) {
        tokio::join!(self.follow_shards(), self.follow_legacy(), self.forget_removed(all));
    }

    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        for status in &self.status {
            status.ready(waiting_for).await;
        }
    }

    async fn run(&self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.keep_written()).await;
        // Otherwise the next principal would not know an agent that has just connected for the first time.
        _ = tokio::time::timeout(WRITE_DELAY, self.write()).await;
    }

    /// Another cluster may use the name of one whose last Secret is gone, unless the agent stays connected: the Secret is
    /// probably being replaced.
    fn on_cluster(&self, agent: &AgentName) {
        if self.clusters.has(agent) {
            return;
        }
        self.agents.get(agent).iter().for_each(|agent| agent.mark_removed());
        match self.agents.get_connected(agent) {
            Some(_) => _ = self.leaving.lock().insert(agent.clone(), Instant::now()),
            None => self.edit(agent, Edit::Forget),
        }
    }

    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        let agent = &session.agent.name;
        if let Some(cluster) =
            claims.cluster.clone().filter(|it| self.cluster(agent).is_some_and(|known| known != *it))
        {
            tracing::warn!(%agent, cluster, "another cluster replaces the one that had the agent's name, as confirmed");
            self.edit(agent, Edit::Replace(cluster));
        }
        self.edit(
            agent,
            Edit::Accept(claims.cluster.clone(), claims.control_planes.keys().cloned().collect()),
        );
    }
}

impl AgentRegistry {
    /// `search` finds the agents that have Applications.
    pub(crate) fn new(
        maps: Api<ConfigMap>,
        agents: Arc<Agents>,
        clusters: Clusters,
        search: impl Fn() -> BTreeSet<AgentName> + Send + Sync + 'static,
    ) -> Self {
        let (state, edited, status, leaving, found) = Default::default();
        Self { agents, clusters, maps, state, edited, status, leaving, search: Box::new(search), found }
    }

    /// Empty for an unknown agent.
    pub(crate) fn entry(&self, agent: &AgentName) -> Entry {
        self.state.lock().entries.get(agent).cloned().unwrap_or_default()
    }

    /// The cluster that has the agent's name.
    pub(crate) fn cluster(&self, agent: &AgentName) -> Option<String> {
        self.entry(agent).cluster
    }

    /// True if the agent exists, so that a destination with its name is no typing error.
    pub(crate) fn is_known(&self, agent: &AgentName) -> bool {
        self.clusters.has(agent) || self.entry(agent).accepted || self.agents.get_connected(agent).is_some()
    }

    /// The agents that people are told about: those with a cluster Secret or a recent session, refused ones, and other known
    /// ones with Applications. `None` for those that have not connected since this process started.
    pub(crate) fn listed(&self) -> BTreeMap<AgentName, Option<Arc<Agent>>> {
        let mut listed: BTreeMap<_, _> =
            self.clusters.agents().into_iter().map(|name| (name, None)).collect();
        let now = clock::now();
        for agent in self.agents.all() {
            if listed.contains_key(&agent.name) || agent.has_recent_session(now) {
                listed.insert(agent.name.clone(), Some(agent));
            }
        }
        let others: Vec<_> =
            self.state.lock().entries.keys().filter(|it| !listed.contains_key(*it)).cloned().collect();
        let others = others.into_iter().filter(|name| self.is_listed_by_entry(name, now));
        listed.extend(others.map(|name| (name.clone(), self.agents.get(&name))));
        listed
    }

    /// True for the agents of [`Self::listed`].
    pub(crate) fn is_listed(&self, name: &AgentName) -> bool {
        let now = clock::now();
        self.clusters.has(name)
            || self.agents.get(name).is_some_and(|agent| agent.has_recent_session(now))
            || self.is_listed_by_entry(name, now)
    }

    fn is_listed_by_entry(&self, name: &AgentName, now: Timestamp) -> bool {
        let has_applications = || {
            let mut found = self.found.lock();
            found.take_if(|(at, _)| at.elapsed() > MAX_SEARCH_AGE);
            found.get_or_insert_with(|| (Instant::now(), (self.search)())).1.contains(name)
        };
        let entry = self.entry(name);
        entry.refusal(now).is_some() || (entry.accepted && has_applications())
    }

    /// Why the agent cannot connect, with the remedy.
    pub(crate) fn refusal(&self, agent: &AgentName) -> Option<String> {
        let reason = self.entry(agent).refusal(clock::now())?.reason;
        self.agents.get_connected(agent).is_none().then(|| reason.message(agent))
    }

    /// Does nothing while the agent is connected: then somebody else uses its name, and nobody should let that one in by mistake.
    pub(crate) fn refuse(&self, agent: &AgentName, reason: RefusalReason, other: Option<String>) {
        let at = Timestamp::from_second(clock::now().as_second()).unwrap_or_default();
        let is_stored = self.entry(agent).refused.is_some_and(|known| {
            (known.reason, &known.other) == (reason, &other) && at.duration_since(known.at) < REFUSAL_INTERVAL
        });
        if !is_stored && self.agents.get_connected(agent).is_none() {
            self.edit(agent, Edit::Refuse(Refusal { reason, other, at }));
        }
    }

    fn edit(&self, agent: &AgentName, edit: Edit) {
        self.change(|state| state.edit(agent, edit));
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if !state.unwritten.is_empty() {
            self.edited.notify_one();
        }
    }

    async fn follow_shards(&self) {
        // Copies under other names, such as backups, do not count.
        let read = |map: ConfigMap| {
            agent_registry::shards()
                .any(|name| name == map.name_any())
                .then(|| Arc::new(agent_registry::entries(&map)))
        };
        let mut shards = Reflector::new(self.maps.clone(), Select::Labels(agent_registry::LABEL), read)
            .warning(UNAVAILABLE)
            .reporting_to(&self.status[0]);
        let is_connected =
            |name: &AgentName| self.agents.get(name).is_some_and(|it| it.connected_since().is_some());
        loop {
            for Change { old, new, .. } in shards.changed().await.unwrap_or_default() {
                self.change(|state| state.set_shard(&old.unwrap_or_default(), new.as_deref(), is_connected));
            }
        }
    }

    async fn follow_legacy(&self) {
        let mut states = Reflector::one(self.maps.clone(), LEGACY_CLUSTERS)
            .warning(UNAVAILABLE)
            .reporting_to(&self.status[1]);
        loop {
            if let Ok(map) = states.next_state().await {
                self.change(|state| state.set_legacy(map.and_then(|map| map.data).unwrap_or_default()));
            }
        }
    }

    /// Forgets the agents without a cluster Secret whose session has ended for good.
    async fn forget_removed(&self, all: &Components) {
        loop {
            tokio::time::sleep(RECONNECT_TIME / 5).await;
            let is_over = |agent: &AgentName, seen: &mut Instant| {
                if self.agents.get_connected(agent).is_some() {
                    *seen = Instant::now();
                }
                self.clusters.has(agent) || seen.elapsed() >= RECONNECT_TIME
            };
            let over: Vec<_> = self.leaving.lock().extract_if(.., is_over).collect();
            for (agent, _) in over.iter().filter(|(agent, _)| !self.clusters.has(agent)) {
                all.iter().for_each(|component| component.on_cluster(agent));
            }
        }
    }

    async fn keep_written(&self) {
        let (mut backoff, mut is_failing) = (Backoff::random(WRITE_BACKOFF), false);
        loop {
            self.edited.notified().await;
            tokio::time::sleep(WRITE_DELAY).await;
            let Err(error) = self.write().await else {
                backoff.reset();
                is_failing = false;
                continue;
            };
            if !std::mem::replace(&mut is_failing, true) {
                let remedy = if is_forbidden(&error) {
                    "; `tiphys validate principal` names the missing permissions"
                } else {
                    ""
                };
                let problem = format!("{UNAVAILABLE} after a restart: {}{remedy}", api_message(&error));
                tracing::warn!("{problem}");
                self.agents.recent_errors.record(None, &problem);
            }
            tokio::time::sleep(backoff.next_delay(Duration::ZERO)).await;
            self.edited.notify_one();
        }
    }

    /// A ConfigMap that cannot be written holds up no other.
    async fn write(&self) -> Result<(), kube::Error> {
        let mut edits = self.state.lock().unwritten.clone();
        let mut outcome = self.write_legacy(&edits).await;
        let legacy = &self.state.lock().legacy.clone();
        if outcome.is_err() {
            edits.retain(|agent, _| !legacy.contains_key(agent.as_str()));
        }
        let mut shards: BTreeMap<String, Edits> = BTreeMap::new();
        for (agent, edits) in edits {
            shards.entry(agent_registry::shard_of(&agent)).or_default().insert(agent, edits);
        }
        for (name, edits) in &shards {
            let edit = |agent: &AgentName, entry: &mut Entry| {
                entry.overlay(legacy.get(agent.as_str()));
                state::apply(edits, agent, entry);
            };
            let change = |map| Some(agent_registry::change(map, edits.keys(), edit));
            match compare_and_swap::update(&self.maps, name, change).await {
                Ok(_) => self.state.lock().set_written(edits),
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Changes the entries that the legacy ConfigMap has, because they would overrule the edits.
    async fn write_legacy(&self, edits: &Edits) -> Result<(), kube::Error> {
        let has_any =
            |legacy: &BTreeMap<String, String>| edits.keys().any(|it| legacy.contains_key(it.as_str()));
        if !has_any(&self.state.lock().legacy) {
            return Ok(());
        }
        let change = |map: Option<ConfigMap>| {
            let mut map = map?;
            let data = map.data.as_mut()?;
            for agent in edits.keys() {
                let Some(cluster) = data.remove(agent.as_str()) else { continue };
                let mut entry = Entry { cluster: Some(cluster), ..Entry::default() };
                state::apply(edits, agent, &mut entry);
                data.extend(entry.cluster.map(|cluster| (agent.to_string(), cluster)));
            }
            Some(map)
        };
        let written = compare_and_swap::update(&self.maps, LEGACY_CLUSTERS, change).await?;
        // The watch may report it after the registry's change, which the former data would then overrule.
        self.change(|state| state.set_legacy(written.and_then(|map| map.data).unwrap_or_default()));
        Ok(())
    }
}
