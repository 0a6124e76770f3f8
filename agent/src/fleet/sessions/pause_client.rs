//! The client that asks the principal for the fleet's pauses, on a connection of its own.

use tiphys_model::timing::PAUSE_REQUEST_TIMEOUT;
use tiphys_net::transport::Channel;
use tiphys_proto::control::control_client::ControlClient;
use tiphys_proto::control::{StateRequest, StateResponse};

use super::Error;
use super::authorized_channel::AuthorizedChannel;

/// A connection on which the agent asks for the fleet's pauses.
#[derive(Clone, Debug)]
pub struct PauseClient(AuthorizedChannel);

impl PauseClient {
    /// Creates a client with a token, which must have been issued just now.
    ///
    /// # Errors
    /// Returns [`Error::BadToken`] if the token is not ASCII.
    pub fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        AuthorizedChannel::new(channel, token).map(Self)
    }

    /// Returns true while the token is young enough for new requests.
    pub(crate) fn is_fresh(&self) -> bool {
        self.0.is_fresh()
    }

    /// Asks for the fleet's state. The response omits it if it still has the tag `request.known`. With `request.wait`, the
    /// principal delays its answer until the state changes.
    pub(crate) async fn ask(&self, request: StateRequest) -> Result<StateResponse, Error> {
        let request = self.0.request(request);
        let mut client = ControlClient::new(self.0.channel.clone());
        match tokio::time::timeout(PAUSE_REQUEST_TIMEOUT, client.state(request)).await {
            Err(_) => Err(Error::TimedOut),
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(Error::Refused(Box::new(status))),
        }
    }
}
