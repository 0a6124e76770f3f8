//! Receives the answers to API requests that were sent as events.

use std::sync::Arc;

use futures::future::BoxFuture;
use tiphys_model::event::ResourceResponse;
use tiphys_model::{Event, Payload, Target};
use tiphys_sync::session::topic::{Outcome, Topic};

use crate::fleet::sessions::Agent;
use crate::fleet::sessions::pending_requests::PendingRequests;

/// The topic that passes one agent's answers to the API requests that wait for them.
pub(crate) struct ApiAnswers(pub(crate) Arc<Agent>);

impl Topic for ApiAnswers {
    fn targets(&self) -> &'static [Target] {
        &[Target::Resource]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match event.payload {
            Payload::ResourceResponse(response) => {
                let uuid = response.uuid.clone();
                if !self.0.state::<PendingRequests<ResourceResponse>>().deliver(&uuid, response) {
                    tracing::debug!("ignoring a late answer about a resource");
                }
                Outcome::Done
            }
            _ => Outcome::unsupported(&event.kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}
