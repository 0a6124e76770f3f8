//! Keeps the exports of each connected agent in a ConfigMap at the control plane, which clusters get like keys of the fleet.
//!
//! ```text
//! agent ══ exports-set ══▶ topic ─▶ writer of the session ─▶ ConfigMap exports.AGENT
//!                                          ▲                        │
//!                                          └──────── watch ─────────┘
//! ```
//!
//! Exports are in memory only during a session. So one principal writes each map, and that of an absent agent is left alone.

mod config_map;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_core::model::catalog::{Exports, FLEET_KEYS, NAMESPACE};
use tiphys_core::model::{AgentName, Event, EventKind, Payload, Target};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::client::api_message;
use tiphys_kube::compare_and_swap;
use tiphys_kube::reflector::{Reflector, Select};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use self::config_map::Decision;
use crate::agents::{Agent, Agents, SessionHandle};
use crate::component::{Component, Components};

/// Shortest time between two writes for one agent. Each write goes to all clusters.
const INTERVAL: Duration = Duration::from_secs(1);
/// Further pauses after a failure.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(30));
/// Agents whose maps are read or written at the same time.
const AT_ONCE: usize = 16;

pub(crate) struct Catalog {
    maps: Api<ConfigMap>,
    agents: Arc<Agents>,
    turns: Semaphore,
    tasks: Tasks,
}

/// Tells the writer of an agent that its map may have changed.
#[derive(Default)]
struct MapChanges(watch::Sender<()>);

#[tonic::async_trait]
impl Component for Catalog {
    /// Watches the maps, so that changes by others are undone.
    async fn watch(&self, _: &Components) {
        let wake = |agent: Arc<Agent>| agent.state::<MapChanges>().0.send_replace(());
        let labels = format!("{FLEET_KEYS}=true");
        let mut maps = Reflector::new(self.maps.clone(), Select::Labels(&labels), |_| Some(()))
            .warning("changes to the exports of agents are not undone");
        loop {
            for change in maps.changed().await.unwrap_or_default() {
                config_map::agent_of(&change.name)
                    .and_then(|agent| self.agents.get(&agent))
                    .into_iter()
                    .for_each(wake);
            }
        }
    }

    /// Starts the writer of a session, and returns the topic that feeds it.
    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        session.agent.has(Feature::Exports).then(|| {
            let (received, exports) = watch::channel(None);
            let writer = Arc::clone(&self).keep_written(Arc::clone(&session.agent), exports);
            self.tasks.spawn(session.cancel.clone().run_until_cancelled_owned(writer));
            Arc::new(ExportsTopic(received)) as _
        })
    }
}

impl Catalog {
    pub(crate) fn new(client: kube::Client, agents: Arc<Agents>, tasks: Tasks) -> Self {
        Self { maps: Api::namespaced(client, NAMESPACE), agents, turns: Semaphore::new(AT_ONCE), tasks }
    }

    async fn keep_written(self: Arc<Self>, agent: Arc<Agent>, mut exports: watch::Receiver<Option<Exports>>) {
        let mut changes = agent.state::<MapChanges>().0.subscribe();
        let (mut backoff, mut is_failing) = (Backoff::random(BACKOFF), false);
        loop {
            // Also before the first write: otherwise an agent could write more often by reconnecting.
            sleep(INTERVAL).await;
            if is_failing {
                sleep(backoff.next_delay(Duration::ZERO)).await;
            } else {
                backoff.reset();
                tokio::select! {
                    biased;
                    changed = exports.changed() => if changed.is_err() { return },
                    // The sender belongs to `agent`.
                    _ = changes.changed() => {}
                }
            }
            // The semaphore is never closed.
            let _turn = self.turns.acquire().await;
            changes.mark_unchanged();
            let Some(newest) = exports.borrow_and_update().clone() else { continue };
            // Boxed, because this task is idle most of the time, and each agent has one.
            let written = Box::pin(self.write(&agent.name, &newest)).await;
            if let (Err(error), false) = (&written, is_failing) {
                tracing::warn!(agent = %agent.name, namespace = NAMESPACE, error, "cannot write the exports of an agent; retrying");
                self.agents
                    .recent_errors
                    .record(Some(&agent.name), &format!("its exports are not written: {error}"));
            }
            is_failing = written.is_err();
        }
    }

    async fn write(&self, agent: &AgentName, exports: &Exports) -> Result<(), String> {
        let (name, mut is_foreign) = (config_map::name(agent), false);
        let change = |present| match config_map::decide(agent, exports, present) {
            Decision::Create(map) | Decision::Replace(map) => Some(map),
            decision @ (Decision::Nothing | Decision::Foreign) => {
                is_foreign = decision == Decision::Foreign;
                None
            }
        };
        compare_and_swap::update(&self.maps, &name, change).await.map_err(|error| api_message(&error))?;
        match is_foreign {
            true => Err(format!(
                "config map {name} was not written for this agent: delete it, or give it another name"
            )),
            false => Ok(()),
        }
    }
}

/// Acknowledges exports before they are written: the agent sends them again in each session.
pub(crate) struct ExportsTopic(watch::Sender<Option<Exports>>);

impl Topic for ExportsTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::Exports]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::ExportsSet, Payload::Document(document)) => {
                Outcome::of_document(document, |exports| _ = self.0.send_replace(Some(exports)))
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}
