//! Calls the control plane's repo-server.

use std::time::Duration;

use bytes::Bytes;
use tiphys_manifests::{MAX_SIZE, packed};
use tiphys_net::transport::{self, Channel, DialOptions};
use tiphys_proto::manifests::{Answer, Rendered};
use tiphys_proto::repository::repo_server_service_client::RepoServerServiceClient;
use tiphys_proto::repository::{ManifestRequest, ManifestResponse};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Code, Status};

use super::Error;
use super::rule::{Plan, Resolver};

/// Time for all sources of an Application. Controllers give up sooner, but their agents wait.
const TIMEOUT: Duration = Duration::from_mins(5);
/// Time for a response that has begun.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Responses that are in memory uncompressed at a time. Each of the others has at most [`WINDOW`] there.
const READERS: usize = 4;
/// In bytes.
const WINDOW: u32 = 256 << 10;
/// Longest error of the repo-server that is passed on, in bytes. The controller gets it in a header.
const MAX_ERROR: usize = 8 << 10;
/// Renderings of an Application while the branch of one of its refs moves.
const ATTEMPTS: usize = 3;

type Connection = RepoServerServiceClient<Channel>;

pub(super) struct Client {
    dial: DialOptions,
    readers: Semaphore,
}

impl Client {
    pub(super) fn new(dial: DialOptions) -> Self {
        Self { dial: DialOptions { stream_window: Some(WINDOW), ..dial }, readers: Semaphore::new(READERS) }
    }

    /// Renders all sources. Manifests with a `known` digest are omitted.
    pub(super) async fn render(&self, plan: &Plan, known: &[Bytes]) -> Result<Answer, Error> {
        let render = async {
            let connection = self.connect().await?;
            for _ in 0..ATTEMPTS {
                if let Some(sources) = self.render_once(&connection, plan, known).await? {
                    let (namespace, installation) = (plan.namespace.clone(), plan.installation.clone());
                    return Ok(Answer { failure: None, namespace, installation, sources });
                }
            }
            Err(Status::unavailable("a branch has moved during each rendering"))
        };
        self.finish(plan, render).await
    }

    /// The revision of each source.
    pub(super) async fn resolve(&self, plan: &Plan) -> Result<Vec<String>, Error> {
        let resolve = async {
            let (connection, mut revisions) = (self.connect().await?, Vec::new());
            for source in &plan.sources {
                revisions.push(self.revision(&connection, &source.resolver).await?);
            }
            Ok(revisions)
        };
        self.finish(plan, resolve).await
    }

    /// A connection for each rendering spreads them over the repo-server's replicas, as Argo CD's controller does.
    async fn connect(&self) -> Result<Connection, Status> {
        let channel =
            transport::dial(&self.dial).await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Connection::new(channel).max_decoding_message_size(MAX_SIZE))
    }

    /// `None` if the sources are not of one moment.
    async fn render_once(
        &self,
        connection: &Connection,
        plan: &Plan,
        known: &[Bytes],
    ) -> Result<Option<Vec<Rendered>>, Status> {
        // A response does not say from which commit it has taken the files of a ref.
        let mut commits = Vec::new();
        // The controller shows an error as one of the source that it has asked for, which is the first.
        let of_source = |index: usize| {
            move |status: Status| match index == 0 || is_unavailable(&status) {
                true => status,
                false => Status::new(
                    status.code(),
                    format!("in source {} of {}: {}", index + 1, plan.sources.len(), status.message()),
                ),
            }
        };
        for (index, source) in plan.sources.iter().enumerate() {
            if let Some(name) = source.reference.as_ref().filter(|_| source.request.has_several_sources) {
                commits.push((
                    name,
                    self.revision(connection, &source.resolver).await.map_err(of_source(index))?,
                ));
            }
        }
        let mut rendered = Vec::new();
        for (index, source) in plan.sources.iter().enumerate() {
            let mut request = source.request.clone();
            for (name, commit) in &commits {
                request.refs.entry((*name).clone()).and_modify(|it| it.revision.clone_from(commit));
            }
            // Its own revision stays a name: the commit of a tag lacks the tag's signature.
            let (response, _reader) = self.generate(connection, request).await.map_err(of_source(index))?;
            if commits
                .iter()
                .any(|(name, it)| source.reference.as_ref() == Some(name) && *it != response.revision)
            {
                return Ok(None);
            }
            let known = known.to_vec();
            let packed = tokio::task::spawn_blocking(move || packed::pack(response, &known)).await;
            let packed = packed.map_err(std::io::Error::from)??;
            rendered.push(Rendered {
                source: source.request.source.clone(),
                named: source.request.revision.clone(),
                ..packed
            });
        }
        Ok(Some(rendered))
    }

    async fn revision(&self, connection: &Connection, resolver: &Resolver) -> Result<String, Status> {
        Ok(match resolver.clone() {
            Resolver::Git(request) => self.generate(connection, *request).await?.0.revision,
            Resolver::Registry(request) => {
                connection.clone().resolve_revision(request).await?.into_inner().revision
            }
        })
    }

    /// A slow rendering holds no permit, because the headers come with the response.
    async fn generate(
        &self,
        connection: &Connection,
        request: ManifestRequest,
    ) -> Result<(ManifestResponse, SemaphorePermit<'_>), Status> {
        let mut responses = connection.clone().generate_manifest(request).await?.into_inner();
        let reader = self.readers.acquire().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let read = async {
            let response = responses.message().await?;
            // Only the status at the end makes it a success.
            responses.trailers().await?;
            response
                .filter(|it| !it.revision.is_empty())
                .ok_or_else(|| Status::unavailable("its response is empty"))
        };
        let response = tokio::time::timeout(READ_TIMEOUT, read).await;
        Ok((response.map_err(|_| Status::unavailable("its response has stalled"))??, reader))
    }

    async fn finish<T>(
        &self,
        plan: &Plan,
        calls: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let late = |_| Err(Status::unavailable(format!("it has not answered in {TIMEOUT:?}")));
        tokio::time::timeout(TIMEOUT, calls).await.unwrap_or_else(late).map_err(|status| {
            let mut message = plan.redact(status.message());
            message.truncate(message.floor_char_boundary(MAX_ERROR));
            match status.code() {
                Code::OutOfRange => {
                    Error::Unsupported(format!("the manifests of a source exceed {} MiB", MAX_SIZE >> 20))
                }
                _ if is_unavailable(&status) => {
                    Error::Unavailable(format!("the control plane's repo-server is unavailable: {message}"))
                }
                code => Error::OfRepoServer(code, message),
            }
        })
    }
}

/// The repo-server's own errors have no source, unlike those of the connection.
fn is_unavailable(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::Unimplemented)
}
