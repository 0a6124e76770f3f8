//! The topology: a graph of which clusters look up the services of which other clusters in their catalogs, or send them
//! messages. Both count alike, as uses. The graph is only shown to users, and decides nothing.
//!
//! An edge has full weight when both its agents have just connected, decays over time, and is reinforced by uses.
//! The principal with an agent's session keeps the edges from that agent, and stores a snapshot in Redis for the next
//! principal.

mod changes;
pub(crate) mod metrics;
pub(crate) mod routes;
mod weights;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_admin::topology::Edge;
use tiphys_core::process::clock;
use tiphys_core::process::tasks::Tasks;
use tiphys_model::uses::{MAX_AGE, Use, Uses};
use tiphys_model::{AgentName, Event, EventKind, Payload, Target};
use tiphys_sync::redis::{self, Redis};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::changes::EdgeChange;
use self::weights::Edges;
use crate::component::Component;
use crate::feed::{Feed, Record};
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::{Agent, SessionHandle};

/// Up to this many connected agents, edges that were never used are listed, too. Their number is the square of the
/// agents'.
const MAX_MESH: usize = 50;
/// Up to this many agents, changes of edges are logged. One reconnect causes four lines for each other agent.
const MAX_LOGGED: usize = 10;
/// How often the weights are computed in order to log their changes. An edge decays by one step in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two snapshots of one agent's edges in Redis.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// The number of requests to Redis that may run at the same time. Each needs a connection of its own.
const MAX_REDIS_REQUESTS: usize = 4;

/// The component that keeps the graph of which clusters look up the services of which other clusters.
pub(crate) struct Topology {
    registry: Arc<AgentRegistry>,
    redis: Option<Redis>,
    feed: Option<Arc<dyn Feed>>,
    /// The principal runs with `--catalog` or `--message-rules`. Otherwise no edge is ever used, and changes of edges are not
    /// logged.
    is_used: bool,
    redis_permits: Semaphore,
    tasks: Tasks,
}

/// The used edges that start at one agent. Each agent has one, as `agent.state::<EdgesFrom>()`.
#[derive(Default)]
struct EdgesFrom(Mutex<Edges>);

#[tonic::async_trait]
impl Component for Topology {
    async fn run(&self, cancel: CancellationToken) {
        if self.is_used {
            cancel.run_until_cancelled(self.log_changes()).await;
        }
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        if !reports_uses(&session.agent) {
            return None;
        }
        let (received, reports) = watch::channel(Reports::default());
        let following = Arc::clone(&self).follow_reports(Arc::clone(&session.agent), reports);
        self.tasks.spawn(session.cancel.clone().run_until_cancelled_owned(following));
        Some(Arc::new(UsesTopic(received)))
    }
}

impl Topology {
    pub(crate) fn new(
        registry: Arc<AgentRegistry>,
        redis: Option<redis::Config>,
        feed: Option<Arc<dyn Feed>>,
        is_used: bool,
        tasks: Tasks,
    ) -> Self {
        Self {
            registry,
            redis: redis.map(Redis::new),
            feed,
            is_used,
            redis_permits: Semaphore::new(MAX_REDIS_REQUESTS),
            tasks,
        }
    }

    /// Adds each of an agent's reports of uses to its edges, publishes changed counts to Kafka, and stores a snapshot in
    /// Redis if the edges have changed. Before the session's first report, the snapshot that another principal may have left
    /// is merged in.
    async fn follow_reports(self: Arc<Self>, agent: Arc<Agent>, mut reports: watch::Receiver<Reports>) {
        let state = agent.state::<EdgesFrom>();
        let EdgesFrom(edges) = &*state;
        let both_joined = |to: &AgentName| {
            let own = agent.joined()?;
            let other = self.registry.agents().get(to)?.joined()?;
            Some(own.max(other))
        };

        let mut is_restored = false;
        while reports.changed().await.is_ok() {
            if !is_restored {
                is_restored = true;
                let snapshot = Box::pin(self.load(&agent.name)).await;
                merge_snapshot(&mut edges.lock(), snapshot);
            }

            let report = reports.borrow_and_update().sum();
            let mut next = edges.lock().clone();
            self.publish(&agent.name, &next, &report);
            weights::add(&mut next, report, both_joined, clock::now());

            let former = std::mem::replace(&mut *edges.lock(), next.clone());
            let has_changed = former != next;
            drop(former);
            if has_changed {
                Box::pin(self.store(&agent.name, &next)).await;
            }
            tokio::time::sleep(SNAPSHOT_INTERVAL).await;
        }
    }

    /// Publishes each count of uses in `report` that differs from the `known` one to Kafka.
    fn publish(&self, from: &AgentName, known: &Edges, report: &Uses) {
        let Some(feed) = &self.feed else { return };
        for (to, uses) in report {
            if known.get(to).is_none_or(|edge| edge.uses.count != uses.count) {
                feed.push(&Record::Uses { from, to, count: uses.count });
            }
        }
    }

    /// Logs how the edges from agents that report their uses change, as long as the fleet is small. Never returns.
    async fn log_changes(&self) {
        let agents = self.registry.agents();
        let could_exist = |edge: &Edge| {
            agents.get(&edge.from).is_some_and(|from| from.connected_since().is_some())
                && agents.get(&edge.to).is_some_and(|to| to.joined().is_some())
        };
        let mut before = Vec::new();
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            if agents.count() > MAX_LOGGED {
                before.clear();
                continue;
            }
            let with_pruned = false;
            let mut after = self.edges(with_pruned);
            after.retain(|edge| agents.get(&edge.from).is_some_and(|from| reports_uses(&from)));
            for (change, Edge { from, to, weight, .. }) in changes::between(&before, &after, could_exist) {
                match change {
                    EdgeChange::Created => tracing::info!(%from, %to, weight, "edge created"),
                    EdgeChange::Reinforced => tracing::debug!(%from, %to, weight, "edge reinforced"),
                    EdgeChange::Decayed => tracing::debug!(%from, %to, weight, "edge decayed"),
                    EdgeChange::Pruned => tracing::info!(%from, %to, "edge pruned"),
                    EdgeChange::Removed => tracing::info!(%from, %to, "edge removed: an agent has left"),
                }
            }
            before = after;
        }
    }

    /// Reads the snapshot of an agent's edges from Redis. If there is none, or it cannot be read, the result is empty,
    /// and the weights begin anew.
    async fn load(&self, agent: &AgentName) -> Edges {
        let Some(redis) = &self.redis else { return Edges::new() };
        let _permit = self.redis_permits.acquire().await;
        // `Redis` logs its own failures.
        let text = redis.get(&key(agent)).await.ok().flatten();
        text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// Writes a snapshot of an agent's edges to Redis, where it expires after a week. Does nothing without Redis, and does not
    /// retry after a failure.
    async fn store(&self, agent: &AgentName, edges: &Edges) {
        let Some(redis) = &self.redis else { return };
        let _permit = self.redis_permits.acquire().await;
        let text = serde_json::json!(edges).to_string();
        // `Redis` logs a failure, and the next report that changes an edge writes a new snapshot.
        let _ = redis.set(&key(agent), text.as_bytes(), MAX_AGE.unsigned_abs()).await;
    }

    /// Returns the edges from the listed agents whose present or last session is with this principal. If `with_pruned`
    /// is true, edges that have decayed but were used within the last week are included, with the weight 0.
    pub(crate) fn edges(&self, with_pruned: bool) -> Vec<Edge> {
        let agents = self.registry.agents().all();
        let now = clock::now();
        let joined: BTreeMap<&AgentName, Timestamp> =
            agents.iter().filter_map(|agent| Some((&agent.name, agent.joined()?))).collect();

        let mut edges = Vec::new();
        for from in &agents {
            if !from.is_elsewhere() && self.registry.is_listed(&from.name) {
                edges.extend(edges_from(from, &joined, with_pruned, now));
            }
        }
        edges
    }
}

fn reports_uses(agent: &Agent) -> bool {
    agent.has(Feature::Uses) || agent.has(Feature::Messages)
}

/// Returns the edges from one agent: to the clusters that it has used and, in a small fleet, to all other connected
/// agents. `joined` has the start of each connected agent's session. `with_pruned` is as in [`Topology::edges`].
fn edges_from(
    from: &Agent,
    joined: &BTreeMap<&AgentName, Timestamp>,
    with_pruned: bool,
    now: Timestamp,
) -> Vec<Edge> {
    let used = if reports_uses(from) { from.state::<EdgesFrom>().0.lock().clone() } else { Edges::new() };
    let mut targets: Vec<&AgentName> = used.keys().collect();
    if joined.len() <= MAX_MESH {
        targets.extend(joined.keys().copied().filter(|to| !used.contains_key(*to)));
    }
    targets.retain(|to| **to != from.name);

    let mut edges = Vec::new();
    for to in targets {
        let edge = used.get(to);
        // Edges from a disconnected agent have no weight. Edges to one can, because its cluster's exports may still be
        // used.
        let weight = joined.get(&from.name).and_then(|own| {
            let both_joined = joined.get(to).map(|other| *own.max(other));
            weights::weight(edge, both_joined, now)
        });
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
    edges
}

/// Adds the edges of a snapshot. Of two edges to the same cluster, the one that was used later stays; in a tie, the
/// snapshot's.
fn merge_snapshot(edges: &mut Edges, snapshot: Edges) {
    for (to, stored) in snapshot {
        if edges.get(&to).is_none_or(|known| known.uses.last <= stored.uses.last) {
            edges.insert(to, stored);
        }
    }
}

fn key(agent: &AgentName) -> String {
    format!("tiphys|topology|{agent}")
}

/// The last report of each kind in an agent's session.
#[derive(Default)]
struct Reports {
    lookups: Uses,
    messages: Uses,
}

impl Reports {
    fn sum(&self) -> Uses {
        let mut sum = self.lookups.clone();
        for (to, messages) in &self.messages {
            let both = sum.entry(to.clone()).or_insert(Use { count: 0, last: messages.last });
            both.count = both.count.saturating_add(messages.count);
            both.last = both.last.max(messages.last);
        }
        sum
    }
}

/// The topic that receives an agent's counts of uses. It acknowledges a report before that is stored, which is safe
/// because the agent sends it again in each session.
struct UsesTopic(watch::Sender<Reports>);

impl Topic for UsesTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::Uses, Target::Messages]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::UsesSet, Payload::Document(document)) => {
                Outcome::of_document(document, |mut uses: Uses| {
                    tiphys_model::uses::trim(&mut uses, |used| used.last, clock::now());
                    self.0.send_modify(|reports| {
                        if event.target == Target::Messages {
                            reports.messages = uses;
                        } else {
                            reports.lookups = uses;
                        }
                    });
                })
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_and_messages_add_up() {
        let uses = |entries: &[(&str, u64, i64)]| {
            let mut uses = Uses::new();
            for &(to, count, second) in entries {
                uses.insert(
                    to.parse().unwrap(),
                    Use { count, last: Timestamp::from_second(second).unwrap() },
                );
            }
            uses
        };
        let reports = Reports {
            lookups: uses(&[("a", 1, 10), ("b", 2, 30)]),
            messages: uses(&[("b", 3, 20), ("c", 4, 5)]),
        };
        assert_eq!(reports.sum(), uses(&[("a", 1, 10), ("b", 5, 30), ("c", 4, 5)]));
    }
}
