//! The client that sends messages to other clusters through the principal, on a connection of its own.

use tiphys_net::transport::Channel;
use tiphys_proto::messages::messages_client::MessagesClient;
use tiphys_proto::messages::{Delivery, Query, Receipt, Receivers};
use tonic::Response;

use super::Error;
use super::authorized_channel::AuthorizedChannel;
use super::client_cache::TokenClient;

/// A connection on which the agent sends messages to other clusters. Its calls have no timeout.
#[derive(Clone, Debug)]
pub struct MessageClient(AuthorizedChannel);

impl MessageClient {
    /// Creates a client with a token, which must have been issued just now.
    pub(super) fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        AuthorizedChannel::new(channel, token).map(Self)
    }

    /// Asks the principal which agents a name or a selector stands for.
    pub(crate) async fn resolve(self, query: Query) -> Result<Receivers, Error> {
        let mut client = MessagesClient::new(self.0.channel.clone());
        let answer = client.resolve(self.0.request(query)).await;
        answer.map(Response::into_inner).map_err(|status| Error::Refused(Box::new(status)))
    }

    /// Sends a batch, and waits until its receiver has posted it to the sink, or has failed to.
    pub(crate) async fn deliver(self, delivery: Delivery) -> Result<Receipt, Error> {
        let mut client = MessagesClient::new(self.0.channel.clone());
        let answer = client.deliver(self.0.request(delivery)).await;
        answer.map(Response::into_inner).map_err(|status| Error::Refused(Box::new(status)))
    }
}

impl TokenClient for MessageClient {
    fn is_fresh(&self) -> bool {
        self.0.is_fresh()
    }
}
