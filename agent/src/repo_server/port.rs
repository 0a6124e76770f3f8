//! The port at which the application controller expects its repo-server.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use tiphys_core::process::clock;
use tiphys_core::process::options::Problem;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::{Policy, ServerTls, TlsCredentials};
use tiphys_net::transport::{self, Limits, serve_grpc};
use tiphys_proto::repository::repo_server_service_server::{RepoServerService, RepoServerServiceServer};
use tiphys_proto::repository::{
    ManifestRequest, ManifestResponse, PathsRequest, PathsResponse, RevisionRequest, RevisionResponse,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::Inner;
use super::wanted::Wanted;
use crate::connection::Link;

/// The controller does not check the certificate, as with the one that a repo-server generates.
const LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);
/// The controller's default.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// An open port that is not served yet.
pub struct Port {
    listener: TcpListener,
    tls: ServerTls,
}

impl Port {
    /// # Errors
    /// If no certificate can be generated.
    pub fn new(listener: TcpListener) -> Result<Self, Problem> {
        let generate = || -> Result<ServerTls, Box<dyn std::error::Error>> {
            let ca = Ca::generate("tiphys agent", clock::now(), LIFETIME)?;
            let issued = ca.issue_server(&["localhost"], clock::now(), LIFETIME)?;
            Ok(ServerTls::new(
                &TlsCredentials::new(issued.chain, issued.key, ca.certificate_pem()),
                Policy::default(),
            )?)
        };
        let tls = generate().map_err(|error| {
            Problem::new(
                format!("cannot generate a certificate for --repo-server-port: {error}"),
                "check this machine's clock",
            )
        })?;
        Ok(Self { listener, tls })
    }

    pub(super) async fn serve<L: Link>(self, inner: Arc<Inner<L>>, stop: &CancellationToken) {
        let incoming = transport::listen(self.listener, Some(self.tls), Limits::default());
        serve_grpc(incoming, Routes::new(RepoServerServiceServer::from_arc(inner)), stop).await;
    }
}

#[tonic::async_trait]
impl<L: Link> RepoServerService for Inner<L> {
    type GenerateManifestStream = stream::Iter<std::array::IntoIter<Result<ManifestResponse, Status>, 1>>;

    async fn generate_manifest(
        &self,
        request: Request<ManifestRequest>,
    ) -> Result<Response<Self::GenerateManifestStream>, Status> {
        let given = request.metadata().get("grpc-timeout").and_then(|it| parse_timeout(it.to_str().ok()?));
        // Answered a little sooner, so that the Application shows the cause.
        let time_limit = given.unwrap_or(TIME_LIMIT) / 10 * 9;
        let wanted = Wanted::try_from(request.into_inner())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(stream::iter([Ok(self.generate(wanted, time_limit).await?)])))
    }

    /// The controller calls it only for the source hydrator.
    async fn resolve_revision(
        &self,
        _: Request<RevisionRequest>,
    ) -> Result<Response<RevisionResponse>, Status> {
        Err(Status::unimplemented("the source hydrator needs Git access, and this cluster has none"))
    }

    /// The controller goes on with `GenerateManifest`.
    async fn update_revision_for_paths(
        &self,
        _: Request<PathsRequest>,
    ) -> Result<Response<PathsResponse>, Status> {
        Ok(Response::new(PathsResponse { may_have_changed: true }))
    }
}

/// Reads the header `grpc-timeout`: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number = digits.parse::<u32>().ok()?.into();
    match unit {
        "H" => Some(Duration::from_hours(number)),
        "M" => Some(Duration::from_mins(number)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}
