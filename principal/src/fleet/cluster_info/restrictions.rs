//! Sends the `namespaces` and `clusterResources` of each cluster Secret to its agent, if that asks for settings.
//!
//! Nothing is sent for an agent without a Secret, so the loss of a Secret lifts no restriction.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::json;
use tiphys_model::{AgentName, Event, EventKind, Payload, Target};
use tiphys_rules::sync::outbox::{Item, Key};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

use crate::component::Component;
use crate::fleet::sessions::{Agent, Agents, SessionHandle};
use crate::routing::clusters::Clusters;

pub(crate) struct RestrictionSender {
    pub(crate) agents: Arc<Agents>,
    pub(crate) clusters: Clusters,
}

impl Component for RestrictionSender {
    fn on_cluster(&self, name: &AgentName) {
        if let Some(agent) = self.agents.get(name) {
            queue(&agent);
        }
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        Some(Arc::new(RestrictionTopic {
            agent: Arc::clone(&session.agent),
            clusters: self.clusters.clone(),
        }))
    }
}

fn queue(agent: &Agent) {
    if agent.has(Feature::AsksForSettings) {
        agent
            .outbox
            .fill(|outbox| outbox.set_state(Target::ClusterRestrictions, "restrictions", Outgoing::State));
    }
}

struct RestrictionTopic {
    agent: Arc<Agent>,
    clusters: Clusters,
}

impl Topic for RestrictionTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::ClusterRestrictions]
    }

    fn on_open(&self) {
        queue(&self.agent);
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::unsupported(&event.kind, &event.target)))
    }
}

impl Renderer for RestrictionTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        // The entry may have been queued for an earlier session of the agent, with other options.
        if !self.agent.has(Feature::AsksForSettings) {
            return None;
        }
        let document = json!(self.clusters.restrictions(&self.agent.name)?);
        Some(Event::request(Target::ClusterRestrictions, EventKind::SpecUpdate, Payload::Document(document)))
    }
}
