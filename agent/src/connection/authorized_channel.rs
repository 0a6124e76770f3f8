//! A connection with the token for its requests.

use tiphys_net::transport::Channel;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};

use super::Error;
use super::last_login::TOKEN_TIME;

#[derive(Clone, Debug)]
pub(super) struct AuthorizedChannel {
    pub(super) channel: Channel,
    token: MetadataValue<Ascii>,
    until: Instant,
}

impl AuthorizedChannel {
    /// `token` must have been issued just now.
    pub(super) fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        let token = token.parse().map_err(|_| Error::BadToken)?;
        Ok(Self { channel, token, until: Instant::now() + TOKEN_TIME })
    }

    /// The token is valid for new requests.
    pub(super) fn is_fresh(&self) -> bool {
        Instant::now() < self.until
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", self.token.clone());
        request
    }
}
