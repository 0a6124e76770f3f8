//! Tells agents whether they are [candidates](tiphys_model::candidate), and sends them their Applications at the handover.
//!
//! The cluster Secret alone says who deploys, and `tiphys agent handover` changes it. The principal keeps no state about that.

pub(crate) mod routes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use serde_json::json;
use tiphys_model::candidate::{Answer, Candidacy, Request};
use tiphys_model::{AgentName, Event, EventKind, Kind, Payload, Target};
use tiphys_rules::sync::outbox::{Item, Key};
use tiphys_sync::redis::Redis;
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

use super::outbound::{Outbound, SendAs};
use crate::component::{Component, Stage};
use crate::fleet::sessions::pending_requests::{NoAnswer, PendingRequests};
use crate::fleet::sessions::{Agent, SessionHandle};
use crate::routing::clusters::Clusters;

/// The most requests that may wait for one candidate's answer.
const MAX_PENDING: usize = 32;

pub(crate) struct Candidates {
    pub(super) outbound: Arc<Outbound>,
    /// The Redis of the control plane's Argo CD, or `None` if the principal has none.
    pub(super) redis: Option<Redis>,
}

/// What is kept about each agent.
#[derive(Debug, Default)]
struct CandidateState {
    /// Whether the agent was a candidate when its cluster Secret was last looked at.
    is_candidate: AtomicBool,
    answers: PendingRequests<Answer>,
}

impl Component for Candidates {
    /// An agent must hear of the handover before it gets Applications.
    fn stage(&self) -> Stage {
        Stage::Hold
    }

    fn on_cluster(&self, name: &AgentName) {
        let inventory = &self.outbound.inventory;
        let Some(agent) = inventory.managed(name) else { return };
        let is_candidate = self.clusters().is_candidate(name);
        if agent.state::<CandidateState>().is_candidate.swap(is_candidate, Ordering::SeqCst) == is_candidate {
            return;
        }
        tracing::info!(agent = %name, is_candidate, "the responsibility for a cluster has changed");
        queue_candidacy(&agent);
        for application in inventory.originals_of_kind(Kind::Application, name) {
            self.outbound.send(&agent, Kind::Application, &application, SendAs::Create);
            // Users may have asked for a sync while no controller was responsible.
            self.outbound.resend_requests(&agent, &application);
        }
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        Some(Arc::new(CandidateTopic {
            agent: Arc::clone(&session.agent),
            clusters: self.clusters().clone(),
        }))
    }
}

impl Candidates {
    fn clusters(&self) -> &Clusters {
        &self.outbound.inventory.mapping().clusters
    }
}

fn queue_candidacy(agent: &Agent) {
    agent.outbox.fill(|outbox| outbox.set_state(Target::Candidate, "candidacy", Outgoing::State));
}

/// Sends a request to a candidate that is connected to this principal, and waits for its answer.
async fn ask(agent: &Agent, request: &Request) -> Result<Answer, NoAnswer> {
    let payload = |_| Payload::Document(json!(request));
    agent
        .state::<CandidateState>()
        .answers
        .ask(agent, MAX_PENDING, Target::Candidate, EventKind::Get, payload)
        .await
}

struct CandidateTopic {
    agent: Arc<Agent>,
    clusters: Clusters,
}

impl Topic for CandidateTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::Candidate]
    }

    fn on_open(&self) {
        let is_candidate = self.clusters.is_candidate(&self.agent.name);
        self.agent.state::<CandidateState>().is_candidate.store(is_candidate, Ordering::SeqCst);
        if is_candidate {
            queue_candidacy(&self.agent);
        }
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::Response, Payload::Document(document)) => Outcome::of_document(document, |answer| {
                // An answer that comes too late is dropped, and its request is repeated.
                self.agent.state::<CandidateState>().answers.deliver(&event.id.0, answer);
            }),
            _ => Outcome::unsupported(&event.kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}

impl Renderer for CandidateTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        if !self.agent.has(Feature::Candidate) {
            return None;
        }
        let candidacy = Candidacy { is_candidate: self.clusters.is_candidate(&self.agent.name) };
        Some(Event::request(Target::Candidate, EventKind::SpecUpdate, Payload::Document(json!(candidacy))))
    }
}
