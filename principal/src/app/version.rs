//! The Version RPC.

use tiphys_proto::version::version_server::Version;
use tiphys_proto::version::{VersionRequest, VersionResponse};
use tonic::{Request, Response, Status};

use crate::fleet::admission::authenticator::Authenticator;

/// Tells authenticated agents the principal's version.
pub(crate) struct VersionService {
    pub(crate) authenticator: Authenticator,
    pub(crate) version: String,
}

#[tonic::async_trait]
impl Version for VersionService {
    async fn version(&self, request: Request<VersionRequest>) -> Result<Response<VersionResponse>, Status> {
        self.authenticator.identify(&request)?;
        Ok(Response::new(VersionResponse { version: self.version.clone() }))
    }
}
