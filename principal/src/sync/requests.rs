//! Decides whether a status has seen the requests that users made: a sync, its termination, a refresh, an approval.
//!
//! A stream keeps its order, and an agent reads each status when it sends it. So a status has seen a request if it arrived after
//! the request's acknowledgement. The time at which it is handled says nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, Kind, Mode, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_sync::protocol::annotations;
use tiphys_sync::protocol::outbox::{Acked, Item, Key};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;
use tokio_util::sync::CancellationToken;

use super::inbound::status::has_unreported_request;
use super::outbound::Outbound;
use crate::agents::Agent;
use crate::component::Component;
use crate::sync::inventory::Inventory;
use crate::sync::resync_messages::request_state;

/// Time for a newer status to arrive by itself, after one has crossed a request.
const DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Requests {
    inventory: Arc<Inventory>,
    outbound: Arc<Outbound>,
    crossed: WorkQueue<ResourceKey, Arc<Agent>>,
}

/// An agent's Applications with a request that no status has answered yet.
#[derive(Debug, Default)]
struct Unanswered(Mutex<BTreeMap<ResourceKey, Delivery>>);

#[derive(Debug, Default)]
struct Delivery {
    /// Number of the last request's acknowledgement, as in [`Event::acks_before`].
    ack: u64,
    /// A status without the request was not believed. It may have been the cluster's last one.
    is_crossed: bool,
}

#[tonic::async_trait]
impl Component for Requests {
    /// Asks for a newer status where the last one has crossed a request, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let work = |key: ResourceKey, agent: Arc<Agent>| async move {
            // The next connection begins with a comparison.
            if agent.connected_since().is_none() {
                return true;
            }
            if agent.outbox.read(|outbox| outbox.is_pending(&key)) {
                return false;
            }
            let unanswered = agent.state::<Unanswered>();
            let is_crossed =
                unanswered.0.lock().get_mut(&key).is_some_and(|it| std::mem::take(&mut it.is_crossed));
            if let Some(application) = self.inventory.stores.applications().get(&key).filter(|_| is_crossed) {
                if can_be_asked(&agent) {
                    request_state(&self.inventory, &agent, key.kind, &application);
                } else if !annotations::requests(&application).is_empty() {
                    self.outbound.send(&agent, key.kind, &application, false);
                }
            }
            true
        };
        self.crossed.run(1, DELAY, cancel, work).await;
    }
}

impl Requests {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { inventory: Arc::clone(&outbound.inventory), outbound, crossed: WorkQueue::default() }
    }

    pub(super) fn on_acked(&self, agent: &Agent, acked: &Acked<Outgoing>) {
        let (Key::Resource(key), Outgoing::Object(sent)) = (&acked.key, acked.item.value()) else { return };
        let is_request = match acked.item {
            Item::Operation(_) | Item::Terminate(_) | Item::Withdraw(_) => true,
            Item::State { .. } => {
                !annotations::requests(sent).is_empty()
                    || sent.annotation(annotation::DELETION_APPROVED).is_some()
            }
            Item::Delete(_) | Item::Request(_) => false,
        };
        if is_request && key.kind == Kind::Application {
            agent.state::<Unanswered>().0.lock().entry(key.clone()).or_default().ack = agent.outbox.acks();
        }
    }

    /// True if `status` may have left the cluster before a request in `existing` was there.
    pub(super) fn may_be_older(
        &self,
        agent: &Agent,
        key: &ResourceKey,
        status: &Event,
        existing: Option<&Object>,
    ) -> bool {
        // In the order in which a request moves, so that it is found in one of these places.
        has_unreported_request(existing, self.inventory.stores.applications().reported(key).as_deref())
            || agent.outbox.read(|outbox| outbox.is_pending(key))
            || agent.state::<Unanswered>().0.lock().get(key).is_some_and(|it| status.acks_before < it.ack)
            // Another principal delivers the requests.
            || agent.is_elsewhere()
    }

    /// Call after a status that has seen all requests.
    pub(super) fn answered(&self, agent: &Agent, key: &ResourceKey) {
        agent.state::<Unanswered>().0.lock().remove(key);
    }

    /// Call after a status that lacks a request, and may be older.
    pub(super) fn crossed(&self, agent: &Arc<Agent>, key: &ResourceKey) {
        agent.state::<Unanswered>().0.lock().entry(key.clone()).or_default().is_crossed = true;
        self.crossed.enqueue_failed(key.clone(), Arc::clone(agent));
    }

    pub(super) fn forget_deleted(&self, agent: &Agent) {
        let applications = self.inventory.stores.applications();
        agent.state::<Unanswered>().0.lock().retain(|key, _| applications.get(key).is_some());
    }
}

/// False for a managed argocd-agent, which sends a status only after a change, such as a refresh.
pub(super) fn can_be_asked(agent: &Agent) -> bool {
    agent.has(Feature::Resync) || agent.mode == Mode::Autonomous
}
