//! The topic on which agents are told their pauses over the event stream, and acknowledge them.

use std::sync::Arc;

use futures::future::BoxFuture;
use tiphys_model::event::Payload;
use tiphys_model::{Event, EventKind, Target};
use tiphys_rules::pause::acknowledgement::Acknowledgement;
use tiphys_rules::sync::outbox::{Item, Key};
use tiphys_sync::session::pump::Outgoing;
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

use super::PauseController;
use crate::delivery::pause::agent_pauses::Pauses;
use crate::fleet::sessions::Agent;

pub(crate) struct PauseTopic {
    pub(crate) agent: Arc<Agent>,
    pub(crate) fleet: Arc<PauseController>,
}

impl PauseTopic {
    fn on_acknowledgement(&self, answer: Acknowledgement) {
        let pauses = self.agent.state::<Pauses>();
        pauses.confirm(answer);
        self.fleet.update(&self.agent);
        // The controller's loop completes shutdowns and releases. It must be woken, because an agent may start during a
        // shutdown, or come from another principal.
        if pauses.awaits_shutdown() || pauses.releasing().is_some() {
            self.fleet.changed.send_replace(());
        }
    }
}

impl Topic for PauseTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::FleetControl]
    }

    fn on_open(&self) {
        PauseController::tell(&self.agent);
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn is_urgent(&self) -> bool {
        true
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::ControlAck, Payload::Document(document)) => {
                Outcome::of_document(document, |answer| self.on_acknowledgement(answer))
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}

impl Renderer for PauseTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        let document = Payload::Document(self.agent.state::<Pauses>().document());
        PauseController::may_tell(&self.agent)
            .then(|| Event::request(Target::FleetControl, EventKind::ControlSet, document))
    }
}
