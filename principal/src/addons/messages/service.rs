//! The gRPC service at which agents look up receivers and hand in batches of messages.

use std::sync::Arc;

use tiphys_model::AgentName;
use tiphys_model::messages::{MAX_BATCH, MAX_SELECTOR};
use tiphys_model::selector::Selector;
use tiphys_proto::messages::messages_server::{Messages, MessagesServer};
use tiphys_proto::messages::{Delivery, Query, Receipt, Receivers};
use tonic::{Request, Response, Status};

use super::MessageRelay;
use crate::fleet::admission::authenticator::Authenticator;

/// Authenticates each call. The sender is always the agent of the call's token and certificate, and it needs a session, because
/// only that has passed admission.
pub(crate) struct MessageService {
    authenticator: Authenticator,
    relay: Arc<MessageRelay>,
}

impl MessageService {
    pub(crate) fn server(authenticator: &Authenticator, relay: Arc<MessageRelay>) -> MessagesServer<Self> {
        MessagesServer::new(Self { authenticator: authenticator.clone(), relay })
            .max_decoding_message_size(MAX_BATCH)
    }
}

#[tonic::async_trait]
impl Messages for MessageService {
    async fn resolve(&self, request: Request<Query>) -> Result<Response<Receivers>, Status> {
        let identity = self.authenticator.identify(&request)?;
        let sender = self.relay.registry.agents().wait_for_session(&identity.agent).await?;
        let Query { name, selector } = request.into_inner();
        if !name.is_empty() {
            let receiver = AgentName::new(name).map_err(invalid)?;
            return Ok(Response::new(self.relay.resolve_name(&sender.name, &receiver)));
        }
        if selector.len() > MAX_SELECTOR {
            return Err(invalid("the selector is too long"));
        }
        let selector = Selector::parse(&selector).map_err(invalid)?;
        Ok(Response::new(self.relay.resolve_selector(&sender.name, &selector)))
    }

    async fn deliver(&self, request: Request<Delivery>) -> Result<Response<Receipt>, Status> {
        let identity = self.authenticator.identify(&request)?;
        let sender = self.relay.registry.agents().wait_for_session(&identity.agent).await?;
        let Delivery { receiver, batch } = request.into_inner();
        let receiver = AgentName::new(receiver).map_err(invalid)?;
        Ok(Response::new(self.relay.deliver(&sender, &receiver, batch).await))
    }
}

fn invalid(mistake: impl std::fmt::Display) -> Status {
    Status::invalid_argument(mistake.to_string())
}
