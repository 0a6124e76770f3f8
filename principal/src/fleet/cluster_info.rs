//! Argo CD's cluster view: connection state and resource counts of each agent's cluster.
//!
//! Argo CD keeps this view in its Redis, where entries expire after ten minutes. An event only marks its agent as changed; one
//! task then writes the agent's current state. So a late event of an old stream cannot overwrite newer state, and Redis
//! may be unavailable for any time.

pub(crate) mod comparison;
pub(crate) mod facts;
pub(crate) mod restrictions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::Value;
use tiphys_core::process::clock;
use tiphys_model::cluster::{ClusterInfo, Compression, ConnectionState, Counts, Health};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{AgentName, Event, EventKind, Payload, Target};
use tiphys_rules::pause::shortened;
use tiphys_sync::redis::{self, Redis};
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::component::{Component, WaitingFor};
use crate::fleet::sessions::{Agents, SessionHandle, SessionHealth};
use crate::routing::cluster_view::ClusterView;
use crate::routing::clusters::Clusters;

/// How long the principal's start waits for Redis.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long Redis keeps an entry that is not written again. Argo CD uses the same time.
const ENTRY_EXPIRY: Duration = Duration::from_secs(600);
/// Unchanged entries are written again this often, before they expire.
const REFRESH: Duration = Duration::from_secs(180);
/// The delay between two rounds of writes. It limits the load on Redis, because an agent's counts may change
/// constantly.
const WRITE_DELAY: Duration = Duration::from_millis(200);

/// The Redis in which Argo CD keeps its cluster view.
#[derive(Clone, Debug)]
pub struct ClusterViewConfig {
    pub redis: redis::Config,
    /// The compression of the entries, which must be the one that Argo CD uses.
    pub compression: Compression,
}

/// Receives the resource counts and the health of one agent's cluster.
pub(crate) struct ClusterInfoTopic {
    pub(crate) agent: AgentName,
    pub(crate) agents: Arc<Agents>,
    /// The health of the cluster, which this topic shares with the agent's session.
    pub(crate) health: SessionHealth,
    /// The view that is told of changes, or `None` if Argo CD's cluster view is not updated.
    pub(crate) view: Option<Arc<ClusterView>>,
}

impl ClusterInfoTopic {
    /// Handles an agent's report: either the health of its cluster, or its numbers of Applications, APIs and resources.
    fn update(&self, event: &Event) -> Outcome {
        let Payload::Document(document) = &event.payload else {
            return Outcome::Refused("no statistics of a cluster".to_owned());
        };
        match &event.kind {
            EventKind::ClusterHealth => Outcome::of_document(document, |health| self.set_health(health)),
            EventKind::ClusterCacheInfoUpdate => self.update_counts(document),
            other => Outcome::unsupported(other, &event.target),
        }
    }

    /// Passes the counts that the agent reports to the view, unless they are invalid.
    fn update_counts(&self, document: &Value) -> Outcome {
        match Counts::deserialize(document) {
            Ok(counts) if counts.are_plausible() => {
                if let Some(view) = &self.view {
                    view.set_counts(&self.agent, counts);
                }
                Outcome::Done
            }
            Ok(_) => Outcome::Refused("a count is negative".to_owned()),
            Err(error) => Outcome::Refused(format!("invalid statistics of a cluster: {error}")),
        }
    }

    /// Stores the agent's report about its API server or runner, and about its application controller. Warns of a problem or a
    /// stall that begins with this report, and has the agent's entry in Argo CD's cluster view written again.
    fn set_health(&self, Health { problem, stalled }: Health) {
        let health =
            Health { problem: problem.as_deref().map(shortened), stalled: stalled.as_deref().map(shortened) };
        let former = self.health.replace(health.clone());
        if former != health {
            self.agents.note_change(&self.agent);
        }
        if former.problem.is_none()
            && let Some(problem) = health.problem
        {
            tracing::warn!(agent = %self.agent, problem, "an agent cannot use its API server or runner");
            let about = if problem.starts_with("its runner") { "" } else { "it has lost its API server: " };
            self.agents.recent_errors.record(Some(&self.agent), &format!("{about}{problem}"));
        }
        match (former.stalled, health.stalled) {
            (None, Some(stall)) => self.report_stall(&stall),
            (Some(_), None) => self.report_recovery(),
            (None, None) | (Some(_), Some(_)) => {}
        }
        if let Some(view) = &self.view {
            view.mark(&self.agent);
        }
    }

    fn report_stall(&self, stall: &str) {
        tracing::warn!(agent = %self.agent, stall, "an agent's application controller is stalled");
        let error = format!("its application controller is stalled: {stall}");
        self.agents.recent_errors.record(Some(&self.agent), &error);
        self.agents.event_recorder.controller_stalled(&self.agent, stall);
    }

    fn report_recovery(&self) {
        tracing::info!(agent = %self.agent, "an agent's application controller is no longer stalled");
        self.agents.event_recorder.controller_recovered(&self.agent);
    }
}

impl Topic for ClusterInfoTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::ClusterCacheInfo]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(self.update(&event)))
    }
}

/// The component that receives the health and the resource counts that agents report about their clusters.
pub(crate) struct ClusterReports {
    pub(crate) agents: Arc<Agents>,
    /// The writer of Argo CD's cluster view, or `None` if the principal has no Redis.
    pub(crate) writer: Option<ClusterViewWriter>,
    /// True if the principal has a repo-server, with which rollouts compare manifests.
    pub(crate) compares_manifests: bool,
}

impl ClusterReports {
    pub(crate) fn view(&self) -> Option<Arc<ClusterView>> {
        self.writer.as_ref().map(|writer| Arc::clone(&writer.view))
    }
}

#[tonic::async_trait]
impl Component for ClusterReports {
    /// Rollouts must not compare the manifests of an offline cluster without its API versions. Agents do not need Redis, though.
    async fn ready(&self, _waiting_for: WaitingFor<'_>) {
        if !self.compares_manifests {
            return;
        }
        let Some(writer) = &self.writer else { return };
        let loaded = tokio::time::timeout(LOAD_TIMEOUT, writer.load_api_versions()).await;
        if let Err(error) = loaded.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::info!(%error, "the API versions of offline clusters are read later");
        }
    }

    async fn run(&self, cancel: CancellationToken) {
        if let Some(writer) = &self.writer {
            cancel.run_until_cancelled(writer.write_changes()).await;
        }
    }

    fn on_connect(&self, session: &SessionHandle, _: &ClusterClaims) {
        if let Some(view) = self.view() {
            view.mark(&session.agent.name);
        }
    }

    fn on_cluster(&self, agent: &AgentName) {
        if self.agents.get(agent).is_some()
            && let Some(view) = self.view()
        {
            view.mark(agent);
        }
    }

    fn on_disconnect(&self, agent: &AgentName) {
        if let Some(view) = self.view() {
            view.mark(agent);
        }
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        Some(Arc::new(ClusterInfoTopic {
            agent: session.agent.name.clone(),
            agents: Arc::clone(&self.agents),
            health: session.health(),
            view: self.view(),
        }))
    }
}

/// Writes Argo CD's entries about clusters to Redis, for the agents that the view has marked as changed.
pub(crate) struct ClusterViewWriter {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) agents: Arc<Agents>,
    clusters: Clusters,
    redis: Redis,
    compression: Compression,
}

impl ClusterViewWriter {
    pub(crate) fn new(config: ClusterViewConfig, agents: Arc<Agents>, clusters: Clusters) -> Self {
        Self {
            view: Arc::default(),
            agents,
            clusters,
            redis: Redis::new(config.redis),
            compression: config.compression,
        }
    }

    /// Returns the entry of a cluster, or `None` if it is missing or cannot be decoded.
    async fn read(&self, key: &str) -> Result<Option<ClusterInfo>, redis::Error> {
        let entry = self.redis.get(key).await?;
        Ok(entry.and_then(|entry| ClusterInfo::decode(&entry, self.compression).ok()))
    }

    async fn load_api_versions(&self) -> Result<(), redis::Error> {
        for agent in self.clusters.agents() {
            if let Some(server) = self.clusters.server(&agent)
                && let Some(stored) = self.read(&ClusterInfo::key(&server, self.compression)).await?
            {
                self.view.set_api_versions(&agent, &stored.api_versions);
            }
        }
        Ok(())
    }

    /// Writes the entries of agents as they are marked, and those of all agents every [`REFRESH`]. Never returns.
    async fn write_changes(&self) {
        let mut refresh = tokio::time::interval_at(Instant::now() + REFRESH, REFRESH);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_refresh = tokio::select! {
                biased;
                _ = refresh.tick() => true,
                () = self.view.changed() => false,
            };
            redis::until_accepted(|| self.write_marked(is_refresh)).await;
            tokio::time::sleep(WRITE_DELAY).await;
        }
    }

    /// Writes the entries of all agents that are marked as changed. If `is_refresh` is true, every agent with a cluster Secret
    /// is marked first. After an error, the agents that are not written yet stay marked.
    async fn write_marked(&self, is_refresh: bool) -> Result<(), redis::Error> {
        if is_refresh {
            for agent in self.clusters.agents() {
                self.view.mark(&agent);
            }
        }
        loop {
            // The mark is removed before the write, so a change during the write marks the agent again.
            let Some(agent) = self.view.take_marked() else { return Ok(()) };
            if let Err(error) = self.write(&agent).await {
                self.view.mark(&agent);
                return Err(error);
            }
        }
    }

    /// Updates the entry of one agent's cluster in Redis with its connection state, resource counts and version of
    /// Kubernetes. Does nothing for an agent that has no cluster Secret, or is connected to another principal. No entry is
    /// created for an agent that has not connected since this process started.
    async fn write(&self, agent: &AgentName) -> Result<(), redis::Error> {
        let Some(server) = self.clusters.server(agent) else {
            tracing::debug!(%agent, "there is no cluster secret for the agent, so argocd does not show it");
            return Ok(());
        };
        let key = ClusterInfo::key(&server, self.compression);
        let stored = self.read(&key).await?;
        let known = self.agents.get(agent);
        // Redis is how the API versions reach the other replicas, and outlast a restart.
        let is_here = known.as_ref().is_some_and(|agent| agent.connected_since().is_some());
        if !is_here && let Some(stored) = &stored {
            self.view.set_api_versions(agent, &stored.api_versions);
        }
        // The principal that has the agent writes the entry or, for a candidate, Argo CD's own controller.
        if known.as_ref().is_some_and(|agent| agent.remote_session().is_some())
            || self.clusters.is_candidate(agent)
        {
            return Ok(());
        }

        let problem = known.as_ref().and_then(|agent| agent.cluster_problem());
        let stall = known.as_ref().and_then(|agent| agent.stall());
        let kubernetes_version = known.as_ref().and_then(|agent| agent.kubernetes_version());
        let connection = match known {
            Some(agent) => agent.connected_since().map_or(Connection::Ended, Connection::OpenSince),
            None => Connection::NeverSeen,
        };
        let counts = self.view.counts(agent);
        let Some(mut info) = merge(agent, stored, connection, counts, clock::now()) else { return Ok(()) };

        if let Some(versions) = self.view.api_versions(agent) {
            info.api_versions = BTreeSet::clone(&versions);
        }
        if let Some(version) = kubernetes_version {
            info.rest.insert("serverVersion".to_owned(), version.into());
        }
        let agent_version = self.agents.version(agent);
        if matches!(connection, Connection::OpenSince(_)) && !agent_version.is_empty() {
            info.connection_state.message += &format!(", version {agent_version}");
        }
        if let Some(problem) = problem {
            info.connection_state = ConnectionState::unreachable(agent.as_str(), &problem, clock::now());
        } else if let Some(stall) = stall {
            info.connection_state = ConnectionState::stalled(agent.as_str(), &stall, clock::now());
        }

        match info.encode(self.compression) {
            Ok(entry) => self.redis.set(&key, &entry, ENTRY_EXPIRY).await,
            Err(error) => {
                tracing::error!(%agent, %error, "the state of the agent's cluster cannot be written");
                Ok(())
            }
        }
    }
}

/// The state of an agent's connection to this principal: not seen since this process started, ended, or open since a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Connection {
    /// The agent has not connected since this process started.
    NeverSeen,
    /// The agent was connected earlier, and is not now.
    Ended,
    OpenSince(Timestamp),
}

/// Returns the `stored` entry of an agent's cluster, updated with the agent's connection state and counts. Returns
/// `None` if no entry is stored and the agent has not connected since this process started, so that nothing is known to
/// write.
fn merge(
    agent: &AgentName,
    stored: Option<ClusterInfo>,
    connection: Connection,
    counts: Option<Counts>,
    now: Timestamp,
) -> Option<ClusterInfo> {
    if connection == Connection::NeverSeen && stored.is_none() {
        return None;
    }
    let mut info = stored.unwrap_or_default();
    match connection {
        Connection::OpenSince(since) => {
            info.connection_state = ConnectionState::connected(agent.as_str(), since);
        }
        Connection::NeverSeen | Connection::Ended => {
            let state = ConnectionState::disconnected(agent.as_str(), now);
            // Keeps the time of the disconnection that was written first.
            if !info.connection_state.equals_ignoring_time(&state) {
                info.connection_state = state;
            }
        }
    }
    if let Some(counts) = counts {
        info.set_counts(counts);
    }
    Some(info)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SINCE: Timestamp = Timestamp::UNIX_EPOCH;

    fn later() -> Timestamp {
        SINCE + jiff::SignedDuration::from_secs(60)
    }

    fn agent() -> AgentName {
        AgentName::new("edge-1").unwrap()
    }

    #[test]
    fn connection_state_changes_and_counts_stay() {
        let counts = Counts { applications_count: 1, apis_count: 2, resources_count: 3 };
        let came = merge(&agent(), None, Connection::OpenSince(SINCE), Some(counts), later()).unwrap();
        assert_eq!(came.connection_state, ConnectionState::connected("edge-1", SINCE));
        let went = merge(&agent(), Some(came), Connection::Ended, Some(counts), later()).unwrap();
        assert_eq!(went.connection_state, ConnectionState::disconnected("edge-1", later()));
        assert_eq!(went.counts(), counts);
        let again = later() + jiff::SignedDuration::from_secs(60);
        let refreshed = merge(&agent(), Some(went.clone()), Connection::Ended, Some(counts), again).unwrap();
        assert_eq!(refreshed, went, "a refresh moves the time of the end");
    }

    #[test]
    fn absent_agent_is_disconnected_after_restart() {
        assert_eq!(merge(&agent(), None, Connection::NeverSeen, None, later()), None);
        let mut kept = ClusterInfo {
            connection_state: ConnectionState::connected("edge-1", SINCE),
            ..ClusterInfo::default()
        };
        kept.cache_info.last_cache_sync_time = Some("2026-11-21T15:00:00Z".to_owned());
        kept.applications_count = 7;
        let info = merge(&agent(), Some(kept.clone()), Connection::NeverSeen, None, later()).unwrap();
        assert_eq!(info.connection_state, ConnectionState::disconnected("edge-1", later()));
        assert_eq!((info.applications_count, info.cache_info), (7, kept.cache_info));
    }

    #[test]
    fn event_of_unknown_kind_leaves_the_counts() {
        let view = Arc::new(ClusterView::default());
        let topic = ClusterInfoTopic {
            agent: agent(),
            agents: Arc::default(),
            health: SessionHealth::default(),
            view: Some(Arc::clone(&view)),
        };
        let report = |kind: EventKind, document: Value| {
            topic.update(&Event::request(Target::ClusterCacheInfo, kind, Payload::Document(document)))
        };
        let counts = serde_json::json!({"applicationsCount": 3});
        assert_eq!(report(EventKind::ClusterCacheInfoUpdate, counts), Outcome::Done);
        let outcome = report(EventKind::from("cluster-load"), serde_json::json!({"load": 1}));
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        assert_eq!(view.counts(&agent()).unwrap().applications_count, 3);
    }
}
