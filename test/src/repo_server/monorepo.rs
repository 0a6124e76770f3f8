//! Stand-ins for a repo-server that caches the renderings of a monorepo, and for a controller's comparison of an Application with
//! `manifest-generate-paths`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use parking_lot::Mutex;
use tiphys_net::transport;
use tiphys_proto::repository::repo_server_service_client::RepoServerServiceClient;
use tiphys_proto::repository::repo_server_service_server::RepoServerService;
use tiphys_proto::repository::{
    ManifestRequest, ManifestResponse, PathsRequest, PathsResponse, RevisionRequest, RevisionResponse,
};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::dial_options;
use crate::rollouts::{BRANCH, commit};

/// A repo-server with one repository, whose branch [`BRANCH`] begins at commit 0. No two of its renderings are equal, as with a
/// chart that has a random password.
#[derive(Default)]
pub struct Monorepo {
    /// The time that the Git server takes to name the commit of a branch.
    latency: Duration,
    /// While this is true, `UpdateRevisionForPaths` does its work and withholds its response.
    pub is_slow: watch::Sender<bool>,
    /// The directory that each commit after the first has changed.
    changes: Mutex<Vec<String>>,
    cache: Mutex<BTreeMap<CacheKey, Bytes>>,
    renderings: AtomicUsize,
    lookups: AtomicUsize,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    installation: String,
    application: String,
    namespace: String,
    source: Bytes,
    kube_version: String,
    revision: String,
}

impl Monorepo {
    pub fn with_latency(latency: Duration) -> Self {
        Self { latency, ..Self::default() }
    }

    /// Adds a commit that changes one directory, and returns its number.
    pub fn push(&self, directory: &str) -> u32 {
        self.changes.lock().push(directory.to_owned());
        self.head()
    }

    /// Returns how many requests the cache has not answered.
    pub fn renderings(&self) -> usize {
        self.renderings.load(Ordering::Relaxed)
    }

    /// Returns how many requests have named the branch instead of a commit.
    pub fn lookups(&self) -> usize {
        self.lookups.load(Ordering::Relaxed)
    }

    fn head(&self) -> u32 {
        self.changes.lock().len() as u32
    }

    async fn resolve(&self, revision: String) -> String {
        if revision != BRANCH {
            return revision;
        }
        self.lookups.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(self.latency).await;
        commit(self.head())
    }

    /// Moves a cached rendering to the request's revision. Returns `None` if its paths have changed, or the cache lacks it.
    fn move_rendering(&self, request: &PathsRequest) -> Option<()> {
        let number = |revision: &str| (0..=self.head()).position(|number| commit(number) == revision);
        let between = number(&request.synced_revision)?..number(&request.revision)?;
        if self.changes.lock().get(between)?.iter().any(|directory| request.paths.contains(directory)) {
            return None;
        }
        let key = |revision: &str| CacheKey {
            installation: request.installation.clone(),
            application: request.application.clone(),
            namespace: request.namespace.clone(),
            source: request.source.clone(),
            kube_version: request.kube_version.clone(),
            revision: revision.to_owned(),
        };
        let mut cache = self.cache.lock();
        let rendering = cache.remove(&key(&request.synced_revision))?;
        cache.insert(key(&request.revision), rendering);
        Some(())
    }
}

#[tonic::async_trait]
impl RepoServerService for Monorepo {
    type GenerateManifestStream = stream::Iter<std::array::IntoIter<Result<ManifestResponse, Status>, 1>>;

    async fn generate_manifest(
        &self,
        request: Request<ManifestRequest>,
    ) -> Result<Response<Self::GenerateManifestStream>, Status> {
        let request = request.into_inner();
        let revision = self.resolve(request.revision).await;
        let mut response = ManifestResponse { revision: revision.clone(), ..ManifestResponse::default() };
        // The principal's lookup of a branch has no installation ID, and nothing to render.
        if !request.installation.is_empty() {
            let key = CacheKey {
                installation: request.installation,
                application: request.application,
                namespace: request.namespace,
                source: request.source,
                kube_version: request.kube_version,
                revision,
            };
            let render = || Bytes::from(self.renderings.fetch_add(1, Ordering::Relaxed).to_string());
            response.manifests.push(self.cache.lock().entry(key).or_insert_with(render).clone());
        }
        Ok(Response::new(stream::iter([Ok(response)])))
    }

    async fn resolve_revision(
        &self,
        _: Request<RevisionRequest>,
    ) -> Result<Response<RevisionResponse>, Status> {
        Err(Status::unimplemented("there are no charts"))
    }

    async fn update_revision_for_paths(
        &self,
        request: Request<PathsRequest>,
    ) -> Result<Response<PathsResponse>, Status> {
        let request = request.into_inner();
        let may_have_changed = self.move_rendering(&request).is_none();
        let mut slow = self.is_slow.subscribe();
        // The sender is a field, so the wait cannot fail.
        let _ = slow.wait_for(|is_slow| !is_slow).await;
        Ok(Response::new(PathsResponse { may_have_changed, revision: request.revision }))
    }
}

/// The result of a controller's comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compared {
    pub may_have_changed: bool,
    pub revision: String,
    pub manifests: Vec<Bytes>,
}

/// Calls an agent's port as a controller that has last compared the revision `last`: it asks for changes, and then for manifests.
pub async fn compare(
    address: SocketAddr,
    mut request: ManifestRequest,
    last: &str,
    time_limit: Duration,
) -> anyhow::Result<Compared> {
    let mut client = RepoServerServiceClient::new(transport::dial(&dial_options(address)?).await?);
    let mut paths = Request::new(PathsRequest {
        application: request.application.clone(),
        namespace: request.namespace.clone(),
        source: request.source.clone(),
        kube_version: request.kube_version.clone(),
        no_revision_cache: request.no_revision_cache,
        revision: request.revision.clone(),
        synced_revision: last.to_owned(),
        // The principal must use those of the original instead.
        paths: vec!["chosen-by-the-cluster".to_owned()],
        ..PathsRequest::default()
    });
    paths.set_timeout(time_limit);
    let PathsResponse { may_have_changed, revision } =
        client.update_revision_for_paths(paths).await?.into_inner();
    if !revision.is_empty() {
        request.revision = revision;
    }
    let response = client.generate_manifest(request).await?.into_inner().message().await?.unwrap_or_default();
    Ok(Compared { may_have_changed, revision: response.revision, manifests: response.manifests })
}
