//! Keeps which other clusters the catalog of each agent's cluster looks up. It is only shown, and decides nothing.
//!
//! The principal that has an agent keeps the edges from it, and a snapshot of them in Redis for the next one.

mod changes;
mod weights;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_admin::topology::Edge;
use tiphys_core::model::uses::{MAX_AGE, Uses};
use tiphys_core::model::{AgentName, Event, EventKind, Payload, Target};
use tiphys_core::process::clock;
use tiphys_core::process::tasks::Tasks;
use tiphys_sync::redis::{self, Redis};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::changes::Change;
use self::weights::Edges;
use crate::agents::{Agent, SessionHandle};
use crate::component::Component;
use crate::feed::Feed;
use crate::feed::record::Record;
use crate::registry::AgentRegistry;

/// In larger fleets, edges that come only from joining are not listed: they are the square of the agents.
const MAX_MESH: usize = 50;
/// In larger fleets, changes of edges are not logged: one reconnect would cause four lines for each other agent.
const MAX_LOGGED: usize = 10;
/// Weights are computed on demand, so the log has to look. An edge decays by one step in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest time between two snapshots of one agent.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// Requests to Redis at the same time. Each has a connection.
const AT_ONCE: usize = 4;

pub(crate) struct Topology {
    registry: Arc<AgentRegistry>,
    redis: Option<Redis>,
    feed: Option<Arc<Feed>>,
    /// Without it no edge is ever used, and none is logged.
    has_catalog: bool,
    turns: Semaphore,
    tasks: Tasks,
}

#[derive(Default)]
struct EdgesFrom(Mutex<Edges>);

#[tonic::async_trait]
impl Component for Topology {
    async fn run(&self, cancel: CancellationToken) {
        if self.has_catalog {
            cancel.run_until_cancelled(self.log_changes()).await;
        }
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        session.agent.has(Feature::Uses).then(|| {
            let (received, reports) = watch::channel(Uses::new());
            let keeper = Arc::clone(&self).keep(Arc::clone(&session.agent), reports);
            self.tasks.spawn(session.cancel.clone().run_until_cancelled_owned(keeper));
            Arc::new(UsesTopic(received)) as _
        })
    }
}

impl Topology {
    pub(crate) fn new(
        registry: Arc<AgentRegistry>,
        redis: Option<redis::Config>,
        feed: Option<Arc<Feed>>,
        has_catalog: bool,
        tasks: Tasks,
    ) -> Self {
        Self {
            registry,
            redis: redis.map(Redis::new),
            feed,
            has_catalog,
            turns: Semaphore::new(AT_ONCE),
            tasks,
        }
    }

    async fn keep(self: Arc<Self>, agent: Arc<Agent>, mut reports: watch::Receiver<Uses>) {
        let (edges, mut is_restored) = (agent.state::<EdgesFrom>(), false);
        while reports.changed().await.is_ok() {
            if !std::mem::replace(&mut is_restored, true) {
                let stored = Box::pin(self.load(&agent.name)).await;
                let mut edges = edges.0.lock();
                for (to, stored) in stored {
                    let known = edges.entry(to).or_insert(stored);
                    *known = std::cmp::max_by_key(*known, stored, |edge| edge.uses.last);
                }
            }
            let joined = |to: &AgentName| Some(agent.joined()?.max(self.registry.agents.get(to)?.joined()?));
            let (report, mut next) = (reports.borrow_and_update().clone(), edges.0.lock().clone());
            self.publish(&agent.name, &next, &report);
            weights::add(&mut next, report, joined, clock::now());
            if std::mem::replace(&mut *edges.0.lock(), next.clone()) != next {
                Box::pin(self.store(&agent.name, &next)).await;
            }
            tokio::time::sleep(SNAPSHOT_INTERVAL).await;
        }
    }

    fn publish(&self, from: &AgentName, known: &Edges, report: &Uses) {
        let Some(feed) = &self.feed else { return };
        for (to, uses) in
            report.iter().filter(|(to, uses)| known.get(*to).is_none_or(|it| it.uses.count != uses.count))
        {
            feed.push(&Record::Uses { from, to, count: uses.count });
        }
    }

    /// Logs the edges from agents that have a catalog. Never returns.
    async fn log_changes(&self) {
        let (agents, mut before) = (&self.registry.agents, Vec::new());
        let could_exist = |edge: &Edge| {
            agents.get(&edge.from).is_some_and(|from| from.connected_since().is_some())
                && agents.get(&edge.to).is_some_and(|to| to.joined().is_some())
        };
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            if agents.all().len() > MAX_LOGGED {
                before.clear();
                continue;
            }
            let mut after = self.edges(false);
            after.retain(|edge| agents.get(&edge.from).is_some_and(|from| from.has(Feature::Uses)));
            for (change, Edge { from, to, weight, .. }) in changes::between(&before, &after, could_exist) {
                match change {
                    Change::Created => tracing::info!(%from, %to, weight, "edge created"),
                    Change::Reinforced => tracing::debug!(%from, %to, weight, "edge reinforced"),
                    Change::Decayed => tracing::debug!(%from, %to, weight, "edge decayed"),
                    Change::Pruned => tracing::info!(%from, %to, "edge pruned"),
                    Change::Removed => tracing::info!(%from, %to, "edge removed: an agent has left"),
                }
            }
            before = after;
        }
    }

    /// Without a snapshot, the weights begin anew. [`Redis`] logs its failures.
    async fn load(&self, agent: &AgentName) -> Edges {
        let Some(redis) = &self.redis else { return Edges::new() };
        let _turn = self.turns.acquire().await;
        let text = redis.get(&key(agent)).await.ok().flatten();
        text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// After a failure, the next report tries again.
    async fn store(&self, agent: &AgentName, edges: &Edges) {
        let Some(redis) = &self.redis else { return };
        let _turn = self.turns.acquire().await;
        _ = redis
            .set(&key(agent), serde_json::json!(edges).to_string().as_bytes(), MAX_AGE.unsigned_abs())
            .await;
    }

    /// The edges from the agents that are or were last connected here. `with_pruned` adds used ones with the weight 0.
    pub(crate) fn edges(&self, with_pruned: bool) -> Vec<Edge> {
        let (agents, now) = (self.registry.agents.all(), clock::now());
        let joined: BTreeMap<&AgentName, Timestamp> =
            agents.iter().filter_map(|it| Some((&it.name, it.joined()?))).collect();
        let mut edges = Vec::new();
        for from in
            agents.iter().filter(|agent| !agent.is_elsewhere() && self.registry.is_listed(&agent.name))
        {
            let used = if from.has(Feature::Uses) {
                from.state::<EdgesFrom>().0.lock().clone()
            } else {
                Edges::new()
            };
            let mesh = joined.keys().copied().filter(|to| !used.contains_key(*to));
            let mesh = mesh.take(if joined.len() <= MAX_MESH { MAX_MESH } else { 0 });
            for to in used.keys().chain(mesh).filter(|to| **to != from.name) {
                // An agent that has left has no edges, but others may still use its cluster's exports.
                let edge = used.get(to);
                let weight = joined
                    .get(&from.name)
                    .and_then(|own| weights::weight(edge, joined.get(to).map(|other| *own.max(other)), now));
                let last_used = edge.map(|edge| edge.uses.last);
                let is_recent = last_used.is_some_and(|last| now.duration_since(last) <= MAX_AGE);
                if weight.is_some() || (with_pruned && is_recent) {
                    edges.push(Edge {
                        from: from.name.clone(),
                        to: to.clone(),
                        weight: weight.unwrap_or_default(),
                        last_used,
                    });
                }
            }
        }
        edges
    }
}

fn key(agent: &AgentName) -> String {
    format!("tiphys|topology|{agent}")
}

/// Acknowledges a report before it is stored: the agent sends it again in each session.
struct UsesTopic(watch::Sender<Uses>);

impl Topic for UsesTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::Uses]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::UsesSet, Payload::Document(document)) => {
                Outcome::of_document(document, |mut uses: Uses| {
                    tiphys_core::model::uses::trim(&mut uses, |it| it.last, clock::now());
                    self.0.send_replace(uses);
                })
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}
