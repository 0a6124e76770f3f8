//! Receives the fleet's pauses on the event stream.

use std::time::Duration;

use futures::future::BoxFuture;
use tiphys_model::event::Payload;
use tiphys_model::{Event, EventKind, Target};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::topic::{Outcome, Topic};

use super::PauseState;

/// The topic that takes the fleet's pauses from the event stream. An agent that polls for them ignores these events.
pub(super) struct PauseTopic(pub(super) PauseState);

impl Topic for PauseTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::FleetControl]
    }

    /// Records whether the new session's principal supports pauses, and logs how they arrive.
    fn compare(&self, peer: &Features) -> Option<Duration> {
        let is_supported = peer.has(Feature::Control);
        let settings = &self.0.settings;
        if is_supported && settings.polling.is_none() {
            tracing::info!("Distributed Control: the principal pushes pauses (event-driven, real-time)");
        } else if settings.is_enabled && !is_supported {
            tracing::warn!(
                "Distributed Control: the principal has no fleet control; a pause of this agent only stops reverts"
            );
        }
        self.0.set_supported(is_supported);
        None
    }

    fn is_urgent(&self) -> bool {
        true
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match (&event.kind, &event.payload) {
            (EventKind::ControlSet, _) if self.0.settings.polling.is_some() => Outcome::Done,
            (EventKind::ControlSet, Payload::Document(document)) => {
                Outcome::of_document(document, |state| self.0.set(state))
            }
            (kind, _) => Outcome::unsupported(kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}
