//! Keeps the exports of each connected agent in a ConfigMap at the control plane. Exports are the services that the edge catalog
//! of a cluster offers to other clusters. Those get the ConfigMap in the same way as the fleet-wide keys, which are
//! the catalog's key-value data.
//!
//! ```text
//! agent ══ exports-set ══▶ topic ─▶ writer of the session ─▶ ConfigMap exports.AGENT
//!                                          ▲                        │
//!                                          └──────── watch ─────────┘
//! ```
//!
//! The principal has an agent's exports in memory only during its session, so only one principal writes each ConfigMap.
//! The ConfigMap of an agent that stays disconnected keeps its exports, and gets an annotation that marks them as outdated.

mod config_map;
pub(crate) mod metrics;
pub(crate) mod options;
mod outages;
pub(crate) mod routes;
mod summary;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use tiphys_admin::catalog::ExportedService;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::client::api_message;
use tiphys_kube::compare_and_swap;
use tiphys_kube::reflector::{ReadStatus, Reflector, Select};
use tiphys_model::catalog::{DISCONNECTED_SINCE, EXPORTS_ENTRY, Exports, FLEET_KEYS, NAMESPACE};
use tiphys_model::{AgentName, Event, EventKind, Payload, Target};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::config_map::Decision;
use self::metrics::CatalogMetrics;
use self::outages::Outages;
use self::summary::Summary;
use crate::component::{Component, Components};
use crate::fleet::sessions::{Agent, Agents, SessionHandle};

/// The shortest time between two writes of one agent's exports. It limits the load, because each write goes to all
/// clusters.
const INTERVAL: Duration = Duration::from_secs(1);
/// The delays that are added to [`INTERVAL`] after a failed write.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(30));
/// The number of agents whose ConfigMaps may be read or written at the same time.
const MAX_CONCURRENT_WRITES: usize = 16;
/// How often the principal checks for agents that have been disconnected for too long, while any exporter is disconnected.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after the annotation for a disconnected agent could not be written to its ConfigMap.
const MARK_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The component that stores each cluster's exports, the services that it offers to other clusters, at the control plane.
pub(crate) struct Catalog {
    maps: Api<ConfigMap>,
    agents: Arc<Agents>,
    write_permits: Semaphore,
    tasks: Tasks,
    metrics: Arc<CatalogMetrics>,
    stored: Mutex<BTreeMap<AgentName, StoredExports>>,
    /// Notified after each change of `stored`.
    stored_changed: Notify,
    /// Tells whether the watch has read the ConfigMaps.
    status: ReadStatus,
}

/// The services in an agent's ConfigMap at the control plane, as the watch has last seen it, and whether that ConfigMap marks
/// the agent as disconnected.
#[derive(Clone)]
struct StoredExports {
    summary: Arc<Summary>,
    /// The time in the annotation that marks the agent as disconnected, if the ConfigMap has it.
    disconnected_since: Option<Timestamp>,
}

impl StoredExports {
    /// Reads a ConfigMap, or returns `None` if it is not one that a principal has written for an agent's exports.
    fn read(map: &ConfigMap) -> Option<Self> {
        let agent = config_map::agent_of(&map.name_any())?;
        if !config_map::is_of(&agent, map) {
            return None;
        }
        let text = map.data.as_ref().and_then(|data| data.get(EXPORTS_ENTRY));
        let mark = map.annotations().get(DISCONNECTED_SINCE);
        Some(Self {
            summary: Summary::of(text.map_or("", String::as_str)).into(),
            disconnected_since: mark.map(|time| time.parse().unwrap_or_default()),
        })
    }
}

/// The reason why an agent's exports were not written: the request to the API server has failed, or the ConfigMap of that name
/// was not written for this agent.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error("{}", api_message(.0))]
    Kube(Box<kube::Error>),
    #[error("ConfigMap {0} was not written for this agent: delete it, or give it another name")]
    ForeignConfigMap(String),
}

/// Wakes the task that writes an agent's exports when its ConfigMap may have changed.
#[derive(Default)]
struct MapChanges(watch::Sender<()>);

#[tonic::async_trait]
impl Component for Catalog {
    /// Watches the ConfigMaps with exports. Keeps a summary of each, and wakes its agent's writer, which undoes changes
    /// by others.
    async fn watch(&self, _: &Components) {
        let labels = format!("{FLEET_KEYS}=true");
        let mut maps =
            Reflector::new(self.maps.clone(), Select::Labels(&labels), |map| Some(StoredExports::read(&map)))
                .reporting_to(&self.status)
                .warning("changes to the exports of agents are not undone");
        loop {
            for change in maps.changed().await.unwrap_or_default() {
                let Some(name) = config_map::agent_of(&change.name) else { continue };
                if let Some(agent) = self.agents.get(&name) {
                    agent.state::<MapChanges>().0.send_replace(());
                }
                match change.new.flatten() {
                    Some(stored) => self.stored.lock().insert(name, stored),
                    None => self.stored.lock().remove(&name),
                };
                self.stored_changed.notify_one();
            }
        }
    }

    async fn run(&self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.mark_lost_agents()).await;
    }

    /// Starts a task that writes the agent's exports for the length of this session, and returns the topic that passes
    /// them to that task. Returns `None` for an agent without a catalog.
    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        if !session.agent.has(Feature::Exports) {
            return None;
        }
        let (received, exports) = watch::channel(None);
        let writer = Arc::clone(&self).keep_written(Arc::clone(&session.agent), exports);
        self.tasks.spawn(session.cancel.clone().run_until_cancelled_owned(writer));
        self.metrics.catalog_agents.inc();
        Some(Arc::new(ExportsTopic { received, metrics: Arc::clone(&self.metrics) }))
    }
}

impl Catalog {
    pub(crate) fn new(
        client: kube::Client,
        agents: Arc<Agents>,
        metrics: Arc<CatalogMetrics>,
        tasks: Tasks,
    ) -> Self {
        Self {
            maps: Api::namespaced(client, NAMESPACE),
            agents,
            write_permits: Semaphore::new(MAX_CONCURRENT_WRITES),
            tasks,
            metrics,
            stored: Mutex::default(),
            stored_changed: Notify::new(),
            status: ReadStatus::default(),
        }
    }

    /// Returns the services that all agents export, sorted by service and then by agent. Returns `None` until the
    /// ConfigMaps have been read. Once an agent's ConfigMap marks it as disconnected, which happens only after a grace period,
    /// none of its instances counts as passing.
    pub(crate) fn services(&self) -> Option<Vec<ExportedService>> {
        let mut all = Vec::new();
        for (agent, StoredExports { summary, disconnected_since }) in self.stored.lock().iter() {
            all.extend(summary.services.iter().map(|(name, counts)| ExportedService {
                name: name.clone(),
                agent: agent.clone(),
                instances: counts.instances,
                passing: if disconnected_since.is_some() { 0 } else { counts.passing },
                disconnected_since: *disconnected_since,
            }));
        }
        all.sort_by(|one, other| one.name.cmp(&other.name));
        self.status.is_read().then_some(all)
    }

    /// Annotates the ConfigMaps of agents that stay disconnected, so that other clusters treat their exported services as
    /// critical. Never returns. Only the principal with the lowest address writes this mark, and the agent's next session
    /// removes it.
    ///
    /// Nothing is marked while the control plane itself may be cut off, nor for an agent that waits out a shutdown of the fleet.
    async fn mark_lost_agents(&self) {
        let mut outages = Outages::new(Instant::now());
        let mut sessions = self.agents.routing_changes();
        loop {
            sleep(OUTAGE_CHECK_INTERVAL).await;
            sessions.mark_unchanged();
            let may_be_cut_off = self.may_be_cut_off();
            if may_be_cut_off {
                outages.forget(Instant::now());
            }

            // An agent that has shut down counts as present, because the services of its cluster go on running.
            let dormant = self.agents.all_dormant();
            let is_present =
                |name: &AgentName| self.agents.get_connected(name).is_some() || dormant.contains_key(name);
            let exporters = self.unmarked_exporters(is_present);

            for (agent, silence) in outages.observe(&exporters, Instant::now()) {
                if !self.agents.has_lowest_address() {
                    continue;
                }
                let since = clock::now() - silence;
                let mark = |map| {
                    // The agent may have come back while the ConfigMap was read.
                    if is_present(&agent) {
                        return None;
                    }
                    config_map::marked(&agent, map, since)
                };
                let name = config_map::name(&agent);
                if let Err(error) = Box::pin(compare_and_swap::update(&self.maps, &name, mark)).await {
                    tracing::warn!(%agent, error = api_message(&error), "cannot mark the exports of a disconnected agent");
                    sleep(MARK_RETRY_DELAY).await;
                    break;
                }
                tracing::warn!(%agent, "the exported services of a disconnected agent count as critical");
            }

            // While all exporters are connected, no grace period runs, and only a change can start one.
            if !may_be_cut_off && exporters.keys().all(|name| self.agents.get_connected(name).is_some()) {
                tokio::select! {
                    biased;
                    // This cannot fail, because the sender belongs to `self.agents`.
                    _ = sessions.changed() => {}
                    () = self.stored_changed.notified() => {}
                }
                outages.extend_connections(Instant::now());
            }
        }
    }

    /// Returns true if agents may look disconnected because of a problem on this side: all of several agents are gone
    /// at once, or another principal cannot be reached.
    fn may_be_cut_off(&self) -> bool {
        let known = self.agents.all();
        let has_lost_all = known.len() > 1 && known.iter().all(|agent| agent.session_token().is_none());
        has_lost_all || !self.agents.sees_all_principals()
    }

    /// Returns the agents whose ConfigMap with exports lacks the annotation for a disconnected agent. The value is true if
    /// `is_present` holds for the agent, or if it has disconnected only a moment ago.
    fn unmarked_exporters(&self, is_present: impl Fn(&AgentName) -> bool) -> BTreeMap<AgentName, bool> {
        // A whole session can begin and end between two checks, and must count, too.
        let has_just_left = |name: &AgentName| {
            let since = self.agents.get(name).and_then(|agent| agent.disconnected_since());
            since.is_some_and(|since| {
                clock::now().duration_since(since).unsigned_abs() < 2 * OUTAGE_CHECK_INTERVAL
            })
        };
        let stored = self.stored.lock().clone();
        let mut exporters = BTreeMap::new();
        for (name, exports) in stored {
            if exports.disconnected_since.is_none() {
                let is_connected = is_present(&name) || has_just_left(&name);
                exporters.insert(name, is_connected);
            }
        }
        exporters
    }

    /// Writes the agent's newest exports whenever they or its ConfigMap change, at most once in [`INTERVAL`]. After a
    /// failure, it retries with a backoff. Returns when the session's topic is dropped.
    async fn keep_written(self: Arc<Self>, agent: Arc<Agent>, mut exports: watch::Receiver<Option<Exports>>) {
        let mut changes = agent.state::<MapChanges>().0.subscribe();
        let mut backoff = Backoff::random(BACKOFF);
        let mut is_failing = false;
        loop {
            // The first write waits, too. Otherwise an agent could write more often by reconnecting.
            sleep(INTERVAL).await;
            if is_failing {
                sleep(backoff.next_delay(Duration::ZERO)).await;
            } else {
                backoff.reset();
                tokio::select! {
                    biased;
                    changed = exports.changed() => if changed.is_err() { return },
                    // This cannot fail, because the sender belongs to `agent`.
                    _ = changes.changed() => {}
                }
            }

            // This cannot fail, because the semaphore is never closed.
            let _permit = self.write_permits.acquire().await;
            changes.mark_unchanged();
            let Some(newest) = exports.borrow_and_update().clone() else { continue };
            // The future is boxed to save memory: each agent has such a task, and it is idle most of the time.
            let written = Box::pin(self.write(&agent.name, &newest)).await;
            if let Err(error) = &written
                && !is_failing
            {
                let error = error.to_string();
                tracing::warn!(agent = %agent.name, namespace = NAMESPACE, error, "cannot write the exports of an agent; retrying");
                let message = format!("its exports are not written: {error}");
                self.agents.recent_errors.record(Some(&agent.name), &message);
            }
            is_failing = written.is_err();
        }
    }

    /// Creates or updates the agent's ConfigMap so that it has these exports. Empty exports create none. Fails if a ConfigMap
    /// of that name exists and was not written for this agent.
    async fn write(&self, agent: &AgentName, exports: &Exports) -> Result<(), WriteError> {
        let _timer = self.metrics.catalog_sync_duration.start_timer();
        let name = config_map::name(agent);
        let mut is_foreign = false;
        let change = |present| match config_map::decide(agent, exports, present) {
            Decision::Create(map) | Decision::Replace(map) => Some(map),
            decision @ (Decision::Nothing | Decision::Foreign) => {
                is_foreign = decision == Decision::Foreign;
                None
            }
        };
        let written = compare_and_swap::update(&self.maps, &name, change).await;
        written.map_err(|error| WriteError::Kube(Box::new(error)))?;
        if is_foreign {
            return Err(WriteError::ForeignConfigMap(name));
        }
        Ok(())
    }
}

/// The topic that receives an agent's exports. It acknowledges them before they are written, which is safe because the
/// agent sends them again in each session.
pub(crate) struct ExportsTopic {
    received: watch::Sender<Option<Exports>>,
    metrics: Arc<CatalogMetrics>,
}

impl Drop for ExportsTopic {
    fn drop(&mut self) {
        self.metrics.catalog_agents.dec();
    }
}

impl Topic for ExportsTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::Exports]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::ExportsSet, Payload::Document(document)) => {
                self.metrics.catalog_sync_requests.inc();
                Outcome::of_document(document, |exports| {
                    self.received.send_replace(Some(exports));
                })
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}
