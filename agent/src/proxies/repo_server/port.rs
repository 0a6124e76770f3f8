//! The port at which the application controller expects its repo-server.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use tiphys_core::process::clock;
use tiphys_core::process::options::Problem;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::{Policy, ServerTls, TlsCredentials};
use tiphys_model::argocd::ProjectSpec;
use tiphys_model::object::ObjectExt as _;
use tiphys_net::transport::{self, Limits, serve_grpc};
use tiphys_proto::repository::repo_server_service_server::{RepoServerService, RepoServerServiceServer};
use tiphys_proto::repository::{
    ManifestRequest, ManifestResponse, PathsRequest, PathsResponse, RevisionRequest, RevisionResponse,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::ManifestService;
use super::paths::{self, Comparison};
use super::wanted::Wanted;
use crate::fleet::sessions::Link;

/// The validity of the port's generated certificate. The controller does not verify it, just as with a real repo-server.
const LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);
/// The timeout that is assumed for a call without the header `grpc-timeout`. It is the controller's default.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// The TCP port at which the agent stands in for Argo CD's repo-server, with a generated TLS certificate. It is bound, but not
/// served yet.
pub struct Port {
    listener: TcpListener,
    tls: ServerTls,
}

impl Port {
    /// Generates a certificate for `localhost`, with which `listener` will be served.
    ///
    /// # Errors
    /// Fails if no certificate can be generated.
    pub fn new(listener: TcpListener) -> Result<Self, Problem> {
        let tls = generate_tls().map_err(|error| {
            Problem::new(
                format!("cannot generate a certificate for --repo-server-port: {error}"),
                "check this machine's clock",
            )
        })?;
        Ok(Self { listener, tls })
    }

    pub(super) async fn serve<L: Link>(self, service: Arc<ManifestService<L>>, stop: &CancellationToken) {
        let incoming = transport::listen(self.listener, Some(self.tls), Limits::default());
        serve_grpc(incoming, Routes::new(RepoServerServiceServer::new(Calls(service))), stop).await;
    }
}

fn generate_tls() -> Result<ServerTls, Box<dyn std::error::Error>> {
    let ca = Ca::generate("tiphys agent", clock::now(), LIFETIME)?;
    let issued = ca.issue_server(&["localhost"], clock::now(), LIFETIME)?;
    let credentials = TlsCredentials::new(issued.chain, issued.key, ca.certificate_pem());
    Ok(ServerTls::new(&credentials, Policy::default())?)
}

/// Serves the application controller's calls. It shares the service with the tasks that outlast a call.
struct Calls<L>(Arc<ManifestService<L>>);

#[tonic::async_trait]
impl<L: Link> RepoServerService for Calls<L> {
    type GenerateManifestStream = stream::Iter<std::array::IntoIter<Result<ManifestResponse, Status>, 1>>;

    async fn generate_manifest(
        &self,
        request: Request<ManifestRequest>,
    ) -> Result<Response<Self::GenerateManifestStream>, Status> {
        let time_limit = time_limit(&request);
        let wanted = Wanted::try_from(request.into_inner())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let response = self.0.generate(wanted, time_limit).await?;
        Ok(Response::new(stream::iter([Ok(response)])))
    }

    /// Refuses the call. The controller makes it only for the source hydrator, which needs Git access.
    async fn resolve_revision(
        &self,
        _: Request<RevisionRequest>,
    ) -> Result<Response<RevisionResponse>, Status> {
        Err(Status::unimplemented("the source hydrator needs Git access, and this cluster has none"))
    }

    async fn update_revision_for_paths(
        &self,
        request: Request<PathsRequest>,
    ) -> Result<Response<PathsResponse>, Status> {
        let time_limit = time_limit(&request);
        let request = request.into_inner();
        // The controller asks for the hooks of a deletion without verification, whatever the AppProject requires.
        if self.0.application(&request.application).is_some_and(|application| application.is_deleting()) {
            return Ok(Response::new(paths::changed()));
        }
        // Without the AppProject, only `GenerateManifest` tells which verification the manifests need.
        let Some(project) = self.0.project(&request.application) else {
            return Ok(Response::new(paths::changed()));
        };
        let comparison = Comparison::decode(request, ProjectSpec::of(&project).has_signature_keys())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let response = self.0.compare(comparison, time_limit).await?;
        Ok(Response::new(response))
    }
}

/// Returns how long a call may wait for the principal. The agent gives up a little sooner than the controller, so that the
/// Application shows the cause.
fn time_limit<T>(request: &Request<T>) -> Duration {
    let header = request.metadata().get("grpc-timeout");
    let given = header.and_then(|header| parse_timeout(header.to_str().ok()?));
    given.unwrap_or(TIME_LIMIT) / 10 * 9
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
