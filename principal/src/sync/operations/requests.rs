//! Decides whether a status has seen the requests that users made: a sync, its termination, a refresh, an approval.
//!
//! A stream keeps its order, and an agent reads each status when it sends it. So a status has seen a request if it arrived after
//! the request's acknowledgement. The time at which it is handled says nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, Kind, Mode, Object, ResourceKey};
use tiphys_rules::sync::annotations;
use tiphys_rules::sync::operations::{self, Requested};
use tiphys_rules::sync::outbox::{Acked, Item, Key};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;
use tokio_util::sync::CancellationToken;

use crate::component::Component;
use crate::fleet::sessions::Agent;
use crate::sync::outbound::{Outbound, SendAs};
use crate::sync::resync::messages::request_state;
use crate::sync::spec::inventory::Inventory;
use crate::sync::status::apply::has_unreported_request;

/// How long the principal waits for a newer status to arrive by itself, before it asks the agent for one.
const DELAY: Duration = Duration::from_secs(1);

/// Tracks users' requests on their way to the clusters.
///
/// A status *crosses* a request if it has left the cluster before the request arrived there.
#[derive(Debug)]
pub(crate) struct Requests {
    inventory: Arc<Inventory>,
    outbound: Arc<Outbound>,
    /// The Applications whose last status may have crossed a request.
    crossed: WorkQueue<ResourceKey, Arc<Agent>>,
}

/// An agent's Applications with a request that no status has answered yet.
#[derive(Debug, Default)]
struct Unanswered {
    deliveries: Mutex<BTreeMap<ResourceKey, Delivery>>,
}

#[derive(Debug, Default)]
struct Delivery {
    /// The sequence number of the last request's acknowledgement, to compare with [`Event::acks_before`].
    ack: u64,
    /// Whether a status lacked the request, and may have been older than it. The cluster may send no further one by itself.
    is_crossed: bool,
}

#[tonic::async_trait]
impl Component for Requests {
    /// Asks for a newer status where the last one has crossed a request, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let work =
            |key: ResourceKey, agent: Arc<Agent>| async move { self.ask_for_newer_status(&agent, &key) };
        self.crossed.run(1, DELAY, cancel, work).await;
    }
}

impl Requests {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { inventory: Arc::clone(&outbound.inventory), outbound, crossed: WorkQueue::default() }
    }

    /// Asks the agent for an Application's status, unless a newer one has arrived since one crossed a request. Returns
    /// false if this has to be tried again later.
    fn ask_for_newer_status(&self, agent: &Agent, key: &ResourceKey) -> bool {
        // A disconnected agent need not be asked, because its next connection begins with a resync.
        if agent.connected_since().is_none() {
            return true;
        }
        // The request has to arrive first.
        if agent.outbox.read(|outbox| outbox.is_pending(key)) {
            return false;
        }

        let unanswered = agent.state::<Unanswered>();
        let is_crossed = unanswered
            .deliveries
            .lock()
            .get_mut(key)
            .is_some_and(|delivery| std::mem::take(&mut delivery.is_crossed));
        if is_crossed
            && let Some(application) = self.inventory.application_store().get(key)
            && self.is_sent(&application)
        {
            self.outbound.ensure_operation_id(&application);
            if can_be_asked(agent) {
                request_state(&self.inventory, agent, key.kind, &application);
            } else if !annotations::requests(&application).is_empty() {
                // Repeating the refresh makes argocd-agent send a status.
                self.outbound.send(agent, key.kind, &application, SendAs::Update);
            }
        }
        true
    }

    /// Remembers the number of an acknowledgement if it is for a user's request on an Application.
    pub(crate) fn on_acked(&self, agent: &Agent, acked: &Acked<Outgoing>) {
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
            let ack = agent.outbox.acks();
            agent.state::<Unanswered>().deliveries.lock().entry(key.clone()).or_default().ack = ack;
        }
    }

    /// Returns true if the `status` event may have left the cluster before a request on the Application arrived there, or if
    /// that request is not sent.
    pub(crate) fn may_be_older(
        &self,
        agent: &Agent,
        key: &ResourceKey,
        status: &Event,
        existing: Option<&Object>,
    ) -> bool {
        // A request moves from the API server through the watch and the outbox to the agent. The checks have the same
        // order, so that one of them finds it even if it moves meanwhile.
        has_unreported_request(existing, self.inventory.application_store().reported(key).as_deref())
            || agent.outbox.read(|outbox| outbox.is_pending(key))
            || agent.state::<Unanswered>().deliveries.lock().get(key).is_some_and(|delivery| status.acks_before < delivery.ack)
            // Another principal delivers the requests, so this one cannot know.
            || agent.is_elsewhere()
            // An ID does not prove that the operation has left the control plane.
            || existing.is_some_and(|existing| {
                matches!(operations::requested(existing), Requested::WithId(_)) && !self.is_sent(existing)
            })
    }

    /// Returns false if an Application leads to no agent, as with the label `ignore-sync`. It may still get statuses, but its
    /// requests are not sent, so no newer status would answer them.
    fn is_sent(&self, application: &Object) -> bool {
        self.inventory.agent_running(application).is_some()
    }

    /// Forgets an Application's requests. Call it after a status that has seen all of them.
    pub(crate) fn answered(&self, agent: &Agent, key: &ResourceKey) {
        agent.state::<Unanswered>().deliveries.lock().remove(key);
    }

    /// Plans to ask the agent for a newer status. Call it after a status that lacks a request, and may be older than that.
    pub(crate) fn crossed(&self, agent: &Arc<Agent>, key: &ResourceKey) {
        agent.state::<Unanswered>().deliveries.lock().entry(key.clone()).or_default().is_crossed = true;
        self.crossed.enqueue_failed(key.clone(), Arc::clone(agent));
    }

    /// Forgets the agent's unanswered requests on Applications that no longer exist.
    pub(crate) fn forget_deleted(&self, agent: &Agent) {
        let applications = self.inventory.application_store();
        agent.state::<Unanswered>().deliveries.lock().retain(|key, _| applications.get(key).is_some());
    }
}

/// Returns true if the agent can be asked for a status. A managed argocd-agent cannot: it sends one only after a change,
/// such as a refresh.
pub(crate) fn can_be_asked(agent: &Agent) -> bool {
    agent.has(Feature::Resync) || agent.mode == Mode::Autonomous
}
