//! Questions about pauses of the fleet, on a connection of their own.

use std::time::Duration;

use tiphys_net::transport::Channel;
use tiphys_proto::control::control_client::ControlClient;
use tiphys_proto::control::{StateRequest, StateResponse};

use super::Error;
use super::authorized_channel::AuthorizedChannel;

/// The principal answers a waiting request within four minutes.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A connection for questions about the fleet.
#[derive(Clone, Debug)]
pub struct PauseClient(AuthorizedChannel);

impl PauseClient {
    /// `token` must have been issued just now.
    ///
    /// # Errors
    /// [`Error::BadToken`]
    pub fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        AuthorizedChannel::new(channel, token).map(Self)
    }

    /// The token is valid for new requests.
    pub(crate) fn is_fresh(&self) -> bool {
        self.0.is_fresh()
    }

    /// Returns the state if it differs from `known`. With `wait`, the principal answers when it does.
    pub(crate) async fn ask(&self, request: StateRequest) -> Result<StateResponse, Error> {
        let request = self.0.request(request);
        let mut client = ControlClient::new(self.0.channel.clone());
        match tokio::time::timeout(TIMEOUT, client.state(request)).await {
            Err(_) => Err(Error::TimedOut),
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(Error::Refused(Box::new(status))),
        }
    }
}
