//! Stand-ins for Argo CD's repo-server, and for its controller's calls of one. The journeys have the real ones.

pub mod monorepo;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_core::security::tls::{ClientTls, Policy, ServerTls, TlsCredentials};
use tiphys_manifests::source;
use tiphys_net::transport::{self, DialOptions, Limits, serve_grpc};
use tiphys_proto::repository::repo_server_service_client::RepoServerServiceClient;
use tiphys_proto::repository::repo_server_service_server::{RepoServerService, RepoServerServiceServer};
use tiphys_proto::repository::{
    ManifestRequest, ManifestResponse, PathsRequest, PathsResponse, RevisionRequest, RevisionResponse,
};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::installation::ANY_PORT;
use crate::rollouts::{BRANCH, commit};

/// How the repo-server treats an Application.
#[derive(Clone, Debug, Default)]
pub enum Behaviour {
    #[default]
    Renders,
    /// Adds this many bytes that cannot be compressed.
    Pads(usize),
    /// Until it gets another behaviour.
    Hangs,
    Fails(tonic::Code, String),
    /// Adds the output of GPG about a signature, and no other result, like Argo CD 3.4.
    FindsSignature,
    /// Adds the result of checking `sourceIntegrity`, like Argo CD 3.5.
    ChecksIntegrity,
}

/// Has one repository, whose branch [`BRANCH`] is at the commit with the number `head`.
#[derive(Default)]
pub struct Repository {
    pub head: AtomicU32,
    /// Manifests of each Application besides the one that names its commit.
    pub others: Vec<Bytes>,
    /// By the name of the Application.
    pub behaviours: watch::Sender<BTreeMap<String, Behaviour>>,
    /// The last request for each Application.
    pub requests: Mutex<BTreeMap<String, ManifestRequest>>,
}

pub struct RepoServer {
    pub repository: Arc<Repository>,
    pub address: SocketAddr,
    _serving: DropGuard,
}

/// Serves a repo-server at the returned address, until the guard is dropped.
pub async fn serve<S: RepoServerService>(
    service: Arc<S>,
    tls: ServerTls,
) -> anyhow::Result<(SocketAddr, DropGuard)> {
    let listener = TcpListener::bind(ANY_PORT).await?;
    let address = listener.local_addr()?;
    let incoming = transport::listen(listener, Some(tls), Limits::default());
    let routes = Routes::new(RepoServerServiceServer::from_arc(service));
    let stop = CancellationToken::new();
    let serving = stop.clone();
    tokio::spawn(async move { serve_grpc(incoming, routes, &serving).await });
    Ok((address, stop.drop_guard()))
}

impl RepoServer {
    pub async fn start(repository: Repository, tls: ServerTls) -> anyhow::Result<Self> {
        let repository = Arc::new(repository);
        let (address, serving) = serve(Arc::clone(&repository), tls).await?;
        Ok(Self { repository, address, _serving: serving })
    }

    pub fn push(&self, number: u32) {
        self.repository.head.store(number, Ordering::Relaxed);
    }

    pub fn set(&self, application: &str, behaviour: Behaviour) {
        self.repository.behaviours.send_modify(|all| _ = all.insert(application.to_owned(), behaviour));
    }
}

#[tonic::async_trait]
impl RepoServerService for Repository {
    type GenerateManifestStream = stream::Iter<std::array::IntoIter<Result<ManifestResponse, Status>, 1>>;

    async fn generate_manifest(
        &self,
        request: Request<ManifestRequest>,
    ) -> Result<Response<Self::GenerateManifestStream>, Status> {
        let request = request.into_inner();
        let (name, named) = (request.application.clone(), request.revision.clone());
        self.requests.lock().insert(name.clone(), request);
        let mut behaviours = self.behaviours.subscribe();
        let ready = behaviours.wait_for(|all| !matches!(all.get(&name), Some(Behaviour::Hangs))).await;
        let behaviour = ready.ok().and_then(|all| all.get(&name).cloned()).unwrap_or_default();
        let revision = if named == BRANCH { commit(self.head.load(Ordering::Relaxed)) } else { named };
        let mut manifests = self.others.clone();
        manifests.insert(0, manifest(&revision));
        let mut checked = ManifestResponse::default();
        match behaviour {
            Behaviour::Renders | Behaviour::Hangs => {}
            Behaviour::FindsSignature => checked.verify_result = "gpg: Signature made".to_owned(),
            Behaviour::ChecksIntegrity => {
                checked.integrity_result = Some(Bytes::from_static(b"\n\x09\n\x07GIT/GPG"));
            }
            Behaviour::Pads(bytes) => {
                let mut padding = vec![0; bytes];
                fastrand::Rng::with_seed(1).fill(&mut padding);
                manifests.push(padding.into());
            }
            Behaviour::Fails(code, message) => return Err(Status::new(code, message)),
        }
        Ok(Response::new(stream::iter([Ok(ManifestResponse { manifests, revision, ..checked })])))
    }

    async fn resolve_revision(
        &self,
        _: Request<RevisionRequest>,
    ) -> Result<Response<RevisionResponse>, Status> {
        Err(Status::unimplemented("there are no charts"))
    }

    async fn update_revision_for_paths(
        &self,
        _: Request<PathsRequest>,
    ) -> Result<Response<PathsResponse>, Status> {
        Err(Status::unimplemented("this repository has no directories"))
    }
}

fn manifest(revision: &str) -> Bytes {
    json!({"kind": "ConfigMap", "data": {"revision": revision}}).to_string().into()
}

/// Accepts any certificate, as Argo CD does.
pub fn dial_options(address: SocketAddr) -> anyhow::Result<DialOptions> {
    let tls = ClientTls::new(&TlsCredentials::default(), Policy::unverified())?;
    Ok(DialOptions::new(address.ip().to_string(), address.port(), Some(tls)))
}

/// The request of a controller that polls for an Application with this spec.
pub fn request(application: &str, spec: &Value) -> anyhow::Result<ManifestRequest> {
    Ok(ManifestRequest {
        application: application.to_owned(),
        namespace: spec["destination"]["namespace"].as_str().unwrap_or_default().to_owned(),
        source: source::encode(&spec["source"], "source")?,
        kube_version: "1.34".to_owned(),
        ..ManifestRequest::default()
    })
}

/// Calls an agent's port as the controller does. Returns the commit, after checking that the manifests are its own.
pub async fn generate(
    address: SocketAddr,
    request: ManifestRequest,
    time_limit: Duration,
) -> Result<String, Status> {
    let dial = dial_options(address).map_err(|error| Status::internal(error.to_string()))?;
    let channel = transport::dial(&dial).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut request = Request::new(request);
    request.set_timeout(time_limit);
    let mut client = RepoServerServiceClient::new(channel).max_decoding_message_size(usize::MAX);
    let response = client.generate_manifest(request).await?.into_inner().message().await?.unwrap_or_default();
    if response.manifests.first() != Some(&manifest(&response.revision)) {
        return Err(Status::data_loss(format!("the response for {} has other manifests", response.revision)));
    }
    Ok(response.revision)
}
