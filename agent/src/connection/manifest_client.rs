//! Queries for manifests, on a connection of their own.

use prost::Message as _;
use tiphys_manifests::MAX_SIZE;
use tiphys_net::transport::Channel;
use tiphys_proto::manifests::manifests_client::ManifestsClient;
use tiphys_proto::manifests::{Answer, Query};
use tonic::Status;

use super::Error;
use super::authorized_channel::AuthorizedChannel;

#[derive(Clone, Debug)]
pub struct ManifestClient(AuthorizedChannel);

impl ManifestClient {
    /// `token` must have been issued just now.
    ///
    /// # Errors
    /// [`Error::BadToken`]
    pub fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        AuthorizedChannel::new(channel, token).map(Self)
    }

    /// The token is valid for new requests.
    pub fn is_fresh(&self) -> bool {
        self.0.is_fresh()
    }

    /// Has no time limit: the principal has one, and pings find a dead connection.
    ///
    /// # Errors
    /// [`Error::Refused`] unless the whole answer has arrived.
    pub async fn render(&self, query: Query) -> Result<Answer, Error> {
        let read = async {
            let mut client = ManifestsClient::new(self.0.channel.clone());
            let (mut chunks, mut whole) =
                (client.render(self.0.request(query)).await?.into_inner(), Vec::new());
            while let Some(chunk) = chunks.message().await? {
                whole.extend_from_slice(&chunk.data);
                if whole.len() > MAX_SIZE {
                    return Err(Status::out_of_range("the answer is too large"));
                }
            }
            let answer = Answer::decode(&whole[..]).map_err(|error| Status::data_loss(error.to_string()))?;
            let is_whole = answer.failure.is_some() || !answer.sources.is_empty();
            is_whole.then_some(answer).ok_or_else(|| Status::data_loss("the answer is empty"))
        };
        read.await.map_err(|status| Error::Refused(Box::new(status)))
    }
}
