//! A connection to the principal, together with the access token for its requests.

use tiphys_model::timing::ACCESS_TOKEN_REUSE_TIME;
use tiphys_net::transport::Channel;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};

use super::Error;

#[derive(Clone, Debug)]
pub(super) struct AuthorizedChannel {
    pub(super) channel: Channel,
    token: MetadataValue<Ascii>,
    /// When the token becomes too old for new requests.
    until: Instant,
}

impl AuthorizedChannel {
    /// Pairs a connection with a token, which must have been issued just now, because its age is counted from here.
    pub(super) fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        let token = token.parse().map_err(|_| Error::BadToken)?;
        Ok(Self { channel, token, until: Instant::now() + ACCESS_TOKEN_REUSE_TIME })
    }

    /// Returns true while the token is young enough for new requests.
    pub(super) fn is_fresh(&self) -> bool {
        Instant::now() < self.until
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", self.token.clone());
        request
    }
}
