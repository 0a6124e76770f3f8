//! The registry of agents. It answers the question "which agents exist?" for pauses, deletions, status, alerts and the
//! standby.
//!
//! The answer combines three sources: the cluster Secrets, the sessions, and the registry's own
//! [stored entries](agent_registry). An entry records whether the agent was ever accepted, which cluster owns its name,
//! which Secret counts for it, which versions run there, when it was disconnected, and why it is refused.

mod outages;
mod sleep;
mod state;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use serde_json::json;
use tiphys_admin::agent_registry::{
    self, Entry, LEGACY_CLUSTERS, REFUSAL_INTERVAL, Refusal, RefusalReason, Succession,
};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_core::security::pki::Certificate;
use tiphys_kube::client::{api_message, is_forbidden};
use tiphys_kube::compare_and_swap;
use tiphys_kube::reflector::{Change, ReadStatus, Reflector, Select};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_model::cluster_claims::ClusterClaims;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::state::{Edit, Edits, RegistryState};
use super::sessions::{Agent, Agents, SessionHandle};
use crate::component::{Component, Components, Stage, WaitingFor};
use crate::routing::clusters::{Clusters, Destination};

/// Delay before changes are written, so that those of thousands of agents are written together.
const WRITE_DELAY: Duration = Duration::from_secs(1);
const WRITE_BACKOFF: Schedule = Schedule::between(WRITE_DELAY, Duration::from_secs(60));
/// After an agent's cluster Secret was deleted, it counts as gone once it has had no session for this long.
const FORGET_REMOVED_AFTER: Duration = Duration::from_secs(10);
/// How long the set of agents that have Applications is cached, because finding it reads all Applications. It is needed
/// only while an agent has neither a cluster Secret nor a session.
const MAX_SEARCH_AGE: Duration = Duration::from_secs(10);
const UNAVAILABLE: &str =
    "the registry of agents is outdated, so another cluster that uses an agent's name may not be noticed";

/// The component that knows which agents exist, which cluster owns each name, and why an agent is refused.
pub(crate) struct AgentRegistry {
    agents: Arc<Agents>,
    clusters: Clusters,
    maps: Api<ConfigMap>,
    state: Mutex<RegistryState>,
    /// When this principal has begun to serve the control plane.
    started: Timestamp,
    /// Wakes the task that writes the entries.
    edited: Notify,
    /// Whether the registry's own ConfigMaps have been read.
    shards_status: ReadStatus,
    /// Whether the ConfigMap in which earlier releases record each agent's cluster has been read.
    legacy_status: ReadStatus,
    /// The agents that have lost their cluster Secret and do not count as gone yet, each with the last time at which it was
    /// present.
    leaving: Mutex<BTreeMap<AgentName, Instant>>,
    /// Finds the agents that have Applications.
    search: Box<dyn Fn() -> BTreeSet<AgentName> + Send + Sync>,
    last_search: Mutex<Option<SearchResult>>,
}

/// The agents that had Applications at a certain time.
struct SearchResult {
    time: Instant,
    agents: BTreeSet<AgentName>,
}

impl fmt::Debug for AgentRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentRegistry").finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl Component for AgentRegistry {
    fn stage(&self) -> Stage {
        Stage::Read
    }

    async fn watch(&self, all: &Components) {
        tokio::join!(self.follow_shards(), self.follow_legacy(), self.forget_removed(all));
    }

    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        self.shards_status.ready(waiting_for).await;
        self.legacy_status.ready(waiting_for).await;
    }

    async fn run(&self, cancel: CancellationToken) {
        // Earlier releases do not note which agents have a cluster Secret.
        for agent in self.clusters.agents() {
            self.note_secret(&agent);
        }
        // A Secret may have been deleted while no principal ran.
        let entries = self.state.lock().entries.clone();
        for (agent, _) in entries.iter().filter(|(_, entry)| entry.accepted) {
            self.note_if_leaving(agent);
        }
        let working = async { tokio::join!(self.keep_written(), self.keep_outages_stored()) };
        cancel.run_until_cancelled(working).await;
        // Without a last write, the next principal would not know an agent that has just connected for the first time.
        // A failure is ignored, because the process is ending and the agent will connect again.
        let _ = tokio::time::timeout(WRITE_DELAY, self.write()).await;
    }

    /// Disconnects an agent whose cluster Secret is gone. Its name becomes free only if users have deleted the agent, because tools
    /// replace and restore Secrets.
    fn on_cluster(&self, agent: &AgentName) {
        if self.clusters.has(agent) {
            return self.note_secret(agent);
        }
        self.edit(agent, if self.agents.is_removed(agent) { Edit::FreeName } else { Edit::Register });
        self.note_if_leaving(agent);
        if let Some(known) = self.agents.get(agent) {
            known.mark_removed();
            // This cannot wait for admission's next review: ApplicationSets are about to delete the cluster's Applications.
            known.disconnect();
        }
    }

    /// Records that the agent was accepted, its version, and which cluster has its name. If that is another cluster than before,
    /// admission has already checked that users allow the replacement.
    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        let agent = &session.agent.name;
        if let Some(cluster) = claims.cluster.clone()
            && self.entry(agent).is_replaced_by(&cluster)
        {
            tracing::warn!(%agent, cluster, "another cluster replaces the one that had the agent's name, as confirmed");
            self.edit(agent, Edit::Replace(cluster));
        }
        let control_planes = claims.control_planes.keys().cloned().collect();
        self.edit(agent, Edit::Accept { cluster: claims.cluster.clone(), control_planes });
        if let Some(secret) = self.clusters.secret_identity(agent) {
            self.edit(agent, Edit::Register);
            self.edit(agent, Edit::Secret(secret));
        }
        self.store_reconnection(agent, session.since);
        self.store_agent_version(agent);
    }
}

impl AgentRegistry {
    /// Creates an empty registry. `search` must return the agents that have Applications.
    pub(crate) fn new(
        maps: Api<ConfigMap>,
        agents: Arc<Agents>,
        clusters: Clusters,
        search: impl Fn() -> BTreeSet<AgentName> + Send + Sync + 'static,
    ) -> Self {
        Self {
            agents,
            clusters,
            maps,
            state: Mutex::default(),
            started: clock::now(),
            edited: Notify::new(),
            shards_status: ReadStatus::default(),
            legacy_status: ReadStatus::default(),
            leaving: Mutex::default(),
            search: Box::new(search),
            last_search: Mutex::default(),
        }
    }

    /// Returns the agents that have connected since this process started.
    pub(crate) fn agents(&self) -> &Arc<Agents> {
        &self.agents
    }

    /// Returns the clusters that Argo CD's cluster Secrets describe.
    pub(crate) fn clusters(&self) -> &Clusters {
        &self.clusters
    }

    /// Returns the agent's entry, which is empty for an unknown agent.
    pub(crate) fn entry(&self, agent: &AgentName) -> Entry {
        self.state.lock().entries.get(agent).cloned().unwrap_or_default()
    }

    /// Asks about an agent's entry without copying it. The answer is false for an unknown agent.
    fn entry_is(&self, agent: &AgentName, question: impl FnOnce(&Entry) -> bool) -> bool {
        self.state.lock().entries.get(agent).is_some_and(question)
    }

    /// Returns true if this certificate is from before another cluster has taken the agent's name.
    pub(crate) fn is_superseded(&self, agent: &AgentName, certificate: &Certificate) -> bool {
        self.entry_is(agent, |entry| entry.is_superseded(certificate.since()))
    }

    /// Returns the UID of the cluster that owns the agent's name, or `None` if no cluster is recorded.
    pub(crate) fn cluster(&self, agent: &AgentName) -> Option<String> {
        self.entry(agent).cluster
    }

    /// Returns true if the agent has a cluster Secret, is connected, or was once accepted and not forgotten since, as it is after
    /// its Secret is deleted. A destination that names such an agent is not a typing error.
    pub(crate) fn is_known(&self, agent: &AgentName) -> bool {
        self.clusters.has(agent)
            || self.entry_is(agent, |entry| entry.accepted)
            || self.agents.get_connected(agent).is_some()
    }

    /// Notes an agent's cluster Secret in its entry, if it has both.
    ///
    /// A Secret that differs from the remembered one is noted only at the agent's next connection. Until then it stands in, and the
    /// remembered one counts again if it was only being replaced.
    fn note_secret(&self, agent: &AgentName) {
        let entry = self.entry(agent);
        let Some(secret) = self.clusters.secret_identity(agent) else { return };
        if entry == Entry::default() {
            return;
        }
        self.edit(agent, Edit::Register);
        if entry.secret.is_none_or(|remembered| remembered.is_same_as(&secret)) {
            self.edit(agent, Edit::Secret(secret));
        }
    }

    /// Begins the time after which an agent without its cluster Secret counts as gone.
    fn note_if_leaving(&self, agent: &AgentName) {
        if self.has_lost_secret(agent) {
            self.leaving.lock().insert(agent.clone(), Instant::now());
        }
    }

    /// Returns true if the agent has had a cluster Secret, and has none now.
    pub(crate) fn has_lost_secret(&self, agent: &AgentName) -> bool {
        self.clusters.is_read() && !self.clusters.has(agent) && self.entry_is(agent, |entry| entry.registered)
    }

    /// Revokes the certificates that Tiphys has issued for this name so far, except `successor` and its renewals.
    pub(crate) fn revoke_predecessors(&self, agent: &AgentName, successor: &Certificate) {
        self.edit(agent, Edit::Succeed(Succession { at: clock::now(), issued: successor.since() }));
    }

    /// Gives a name that has lost its cluster Secret to the cluster that has joined with this certificate. The new Secret must
    /// not let the former cluster back in.
    pub(crate) fn rejoin(&self, agent: &AgentName, certificate: &Certificate) {
        self.revoke_predecessors(agent, certificate);
        self.edit(agent, Edit::Rejoin);
    }

    /// Returns true if the agent is connected, or keeps trying and lacks only its cluster Secret.
    fn is_present(&self, agent: &AgentName) -> bool {
        let is_trying =
            self.entry(agent).refusal(clock::now()).is_some_and(|it| it.reason == RefusalReason::SecretGone);
        self.agents.get_connected(agent).is_some() || (is_trying && !self.agents.is_removed(agent))
    }

    /// Returns true if a user has deleted the agent. It is not listed, even if it keeps trying to connect.
    fn is_deleted(&self, agent: &AgentName) -> bool {
        self.agents.is_removed(agent)
            && !self.clusters.has(agent)
            && self.agents.get_connected(agent).is_none()
    }

    /// Returns true if a cluster that joined under this name would get something that exists already: the place of a known
    /// agent, Applications, or the destination of another cluster.
    pub(crate) fn is_name_in_use(&self, agent: &AgentName) -> bool {
        let destination = self.clusters.resolve(&json!({"name": agent}));
        self.is_known(agent)
            || destination != Destination::Agent(agent.clone())
            || self.has_applications(agent)
    }

    /// Returns true if the agent is disconnected, and its cluster Secret lets a rebuilt cluster take over its name.
    pub(crate) fn is_replaceable(&self, agent: &AgentName) -> bool {
        let labels = self.clusters.labels(agent);
        let is_allowed = labels.get(label::ALLOW_REPLACEMENT).is_some_and(|value| value == "true");
        is_allowed && self.agents.get_connected(agent).is_none()
    }

    /// Returns the agents that are shown to users: those with a cluster Secret or a recent session, those that are
    /// being refused, and once accepted ones that still have Applications. The value is `None` for an agent that has
    /// not connected since this process started.
    pub(crate) fn listed(&self) -> BTreeMap<AgentName, Option<Arc<Agent>>> {
        let mut listed: BTreeMap<_, _> =
            self.clusters.agents().into_iter().map(|name| (name, None)).collect();
        let now = clock::now();
        for agent in self.agents.all() {
            if listed.contains_key(&agent.name) || agent.has_recent_session(now) {
                listed.insert(agent.name.clone(), Some(agent));
            }
        }

        let only_in_registry: Vec<AgentName> =
            self.state.lock().entries.keys().filter(|name| !listed.contains_key(*name)).cloned().collect();
        for name in only_in_registry {
            if self.is_listed_by_entry(&name, now) {
                let agent = self.agents.get(&name);
                listed.insert(name, agent);
            }
        }
        listed.retain(|name, _| !self.is_deleted(name));
        listed
    }

    /// Returns true if [`Self::listed`] includes this agent.
    pub(crate) fn is_listed(&self, name: &AgentName) -> bool {
        if self.is_deleted(name) {
            return false;
        }
        let now = clock::now();
        self.clusters.has(name)
            || self.agents.get(name).is_some_and(|agent| agent.has_recent_session(now))
            || self.is_listed_by_entry(name, now)
    }

    fn is_listed_by_entry(&self, name: &AgentName, now: Timestamp) -> bool {
        let entry = self.entry(name);
        entry.refusal(now).is_some() || (entry.accepted && self.has_applications(name))
    }

    /// Returns true if the agent has Applications. The answer can be up to [`MAX_SEARCH_AGE`] old.
    fn has_applications(&self, name: &AgentName) -> bool {
        let mut cached = self.last_search.lock();
        cached.take_if(|result| result.time.elapsed() > MAX_SEARCH_AGE);
        let result =
            cached.get_or_insert_with(|| SearchResult { time: Instant::now(), agents: (self.search)() });
        result.agents.contains(name)
    }

    /// Returns a message that says why the agent is refused and how to mend that. Returns `None` if the agent is
    /// connected, or was not refused recently.
    pub(crate) fn refusal(&self, agent: &AgentName) -> Option<String> {
        let reason = if self.agents.is_removed(agent) {
            RefusalReason::Removed
        } else {
            self.entry(agent).refusal(clock::now())?.reason
        };
        self.agents.get_connected(agent).is_none().then(|| reason.message(agent))
    }

    /// Records that an agent was refused. `other` is the UID of the cluster or control plane that caused the refusal.
    ///
    /// Nothing is recorded while the agent is connected. The refused caller is then an impostor or a second cluster
    /// with the same name, and an operator might approve it by mistake. A repeated refusal is recorded only once in a
    /// `REFUSAL_INTERVAL`.
    pub(crate) fn refuse(&self, agent: &AgentName, reason: RefusalReason, other: Option<String>) {
        let at = Timestamp::from_second(clock::now().as_second()).unwrap_or_default();
        let is_stored = self.entry(agent).refused.is_some_and(|known| {
            (known.reason, &known.other) == (reason, &other) && at.duration_since(known.at) < REFUSAL_INTERVAL
        });
        if !is_stored && self.agents.get_connected(agent).is_none() {
            self.edit(agent, Edit::Refuse(Refusal { reason, other, at }));
        }
    }

    /// Like [`Self::refuse`], for a refusal of credentials. It does not replace one that waits for an approval: the agent of a
    /// former cluster may keep trying while its successor waits.
    pub(crate) fn refuse_credentials(&self, agent: &AgentName, reason: RefusalReason, other: Option<String>) {
        let entry = self.entry(agent);
        let awaits_approval =
            entry.refusal(clock::now()).is_some_and(|known| known.other.is_some() && known.other != other);
        if !awaits_approval && !self.agents.is_removed(agent) {
            self.refuse(agent, reason, other);
        }
    }

    fn edit(&self, agent: &AgentName, edit: Edit) {
        self.change(|state| state.edit(agent, edit));
    }

    /// Changes the entries in memory, and wakes the writer if that leaves something to write.
    fn change(&self, change: impl FnOnce(&mut RegistryState)) {
        let mut state = self.state.lock();
        change(&mut state);
        for agent in std::mem::take(&mut state.changed) {
            self.clusters.remember(&agent, state.entries.get(&agent).and_then(|entry| entry.secret.as_ref()));
        }
        if !state.unwritten.is_empty() {
            self.edited.notify_one();
        }
    }

    /// Keeps the entries in memory up to date with the registry's ConfigMaps, each of which holds one shard of the
    /// agents.
    async fn follow_shards(&self) {
        let read = |map: ConfigMap| {
            // A copy under another name, such as a backup, has the label too, but does not count.
            let is_shard = agent_registry::shards().any(|name| name == map.name_any());
            is_shard.then(|| Arc::new(agent_registry::entries(&map)))
        };
        let mut shards = Reflector::new(self.maps.clone(), Select::Labels(agent_registry::LABEL), read)
            .warning(UNAVAILABLE)
            .reporting_to(&self.shards_status);
        let is_connected =
            |name: &AgentName| self.agents.get(name).is_some_and(|agent| agent.connected_since().is_some());
        loop {
            for Change { old, new, .. } in shards.changed().await.unwrap_or_default() {
                let old = old.unwrap_or_default();
                self.change(|state| state.set_shard(&old, new.as_deref(), is_connected));
                // `agent delete` changes only the entry of an agent that has no Secret.
                for (agent, entry) in new.iter().flat_map(|new| new.iter()) {
                    let Some(old) = old.get(agent) else { continue };
                    if old != entry && (!old.registered || self.agents.is_removed(agent)) {
                        self.note_if_leaving(agent);
                    }
                }
            }
        }
    }

    /// Keeps the clusters in memory up to date with the ConfigMap in which earlier releases record them. Never returns.
    async fn follow_legacy(&self) {
        let mut states = Reflector::one(self.maps.clone(), LEGACY_CLUSTERS)
            .warning(UNAVAILABLE)
            .reporting_to(&self.legacy_status);
        loop {
            if let Ok(map) = states.next_state().await {
                self.change(|state| state.set_legacy(map.and_then(|map| map.data).unwrap_or_default()));
            }
        }
    }

    /// Checks the agents that have lost their cluster Secret. Once such an agent has not been present for
    /// [`FORGET_REMOVED_AFTER`], its sessions are forgotten, and all components are told again that its cluster is gone.
    async fn forget_removed(&self, all: &Components) {
        loop {
            tokio::time::sleep(FORGET_REMOVED_AFTER / 5).await;
            let has_stopped_leaving = |agent: &AgentName, last_connected: &mut Instant| {
                if self.is_present(agent) {
                    *last_connected = Instant::now();
                }
                !self.has_lost_secret(agent) || last_connected.elapsed() >= FORGET_REMOVED_AFTER
            };
            let decided: Vec<_> = self.leaving.lock().extract_if(.., has_stopped_leaving).collect();
            for (agent, _) in &decided {
                // An agent stays if its Secret was created again, or a user has admitted it without one.
                if !self.has_lost_secret(agent) {
                    continue;
                }
                self.edit(agent, Edit::ForgetSessions);
                for component in all.iter() {
                    component.on_cluster(agent);
                }
                // The registry has been told, too.
                self.leaving.lock().remove(agent);
            }
        }
    }

    /// Writes edits shortly after they are made, and retries with a backoff. Only the first failure in a row is
    /// reported.
    async fn keep_written(&self) {
        let mut backoff = Backoff::random(WRITE_BACKOFF);
        let mut is_failing = false;
        loop {
            self.edited.notified().await;
            tokio::time::sleep(WRITE_DELAY).await;
            let Err(error) = self.write().await else {
                backoff.reset();
                is_failing = false;
                continue;
            };
            if !is_failing {
                is_failing = true;
                self.report_write_failure(&error);
            }
            tokio::time::sleep(backoff.next_delay(Duration::ZERO)).await;
            self.edited.notify_one();
        }
    }

    fn report_write_failure(&self, error: &kube::Error) {
        let remedy = if is_forbidden(error) {
            "; `tiphys validate principal` names the missing permissions"
        } else {
            ""
        };
        let problem = format!("{UNAVAILABLE} after a restart: {}{remedy}", api_message(error));
        tracing::warn!("{problem}");
        self.agents.recent_errors.record(None, &problem);
    }

    /// Writes all unwritten edits to their ConfigMaps. If one ConfigMap cannot be written, the others still are, and
    /// the last error is returned.
    async fn write(&self) -> Result<(), kube::Error> {
        let mut edits = self.state.lock().unwritten.clone();
        let mut outcome = self.write_legacy(&edits).await;
        let legacy = &self.state.lock().legacy.clone();
        if outcome.is_err() {
            // The legacy ConfigMap would overrule these edits, so they wait until it can be written.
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

    /// Applies the edits to the ConfigMap in which earlier releases record each agent's cluster, for the agents that it
    /// has. Its entries take precedence over the registry's, so they would otherwise undo the edits.
    async fn write_legacy(&self, edits: &Edits) -> Result<(), kube::Error> {
        let has_any =
            |legacy: &BTreeMap<String, String>| edits.keys().any(|agent| legacy.contains_key(agent.as_str()));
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
                if let Some(cluster) = entry.cluster {
                    data.insert(agent.to_string(), cluster);
                }
            }
            Some(map)
        };
        let written = compare_and_swap::update(&self.maps, LEGACY_CLUSTERS, change).await?;
        // The watch may report this write later than the write to the registry. Until then, the old legacy data would
        // overrule the new entries, so it is replaced here.
        self.change(|state| state.set_legacy(written.and_then(|map| map.data).unwrap_or_default()));
        Ok(())
    }
}
