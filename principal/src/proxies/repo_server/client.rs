//! Calls the control plane's repo-server.

use std::time::Duration;

use bytes::Bytes;
use tiphys_manifests::{MAX_SIZE, packed};
use tiphys_net::transport::{self, Channel, DialOptions};
use tiphys_proto::manifests::{Answer, Query, Rendered};
use tiphys_proto::repository::repo_server_service_client::RepoServerServiceClient;
use tiphys_proto::repository::{ManifestRequest, ManifestResponse};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Code, Status};

use super::Error;
use super::lookups::Lookups;
use super::paths::{self, Cached};
use super::rule::{Plan, Planned, Resolver};
use super::turns::Turns;

/// Time limit for rendering all sources of an Application. Argo CD's controller gives up sooner, but its agent keeps waiting.
const TIMEOUT: Duration = Duration::from_mins(5);
/// Time limit for reading a response of the repo-server, once its headers have arrived.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How many responses may be in memory uncompressed at a time. Each further one takes at most [`WINDOW`] bytes while it waits.
const READERS: usize = 4;
/// HTTP/2 flow-control window of a call, in bytes. It limits the memory of a response that is not being read yet.
const WINDOW: u32 = 256 << 10;
/// Errors of the repo-server are cut to this many bytes, because the cluster's controller gets them in a header.
const MAX_ERROR: usize = 8 << 10;
/// How many times rendering is tried in all, if a branch that other sources refer to (`ref`) gets a new commit during each
/// attempt. Errors are not retried.
const ATTEMPTS: usize = 3;

type Connection = RepoServerServiceClient<Channel>;

pub(super) struct Client {
    dial: DialOptions,
    readers: Semaphore,
    turns: Turns,
    lookups: Lookups,
}

impl Client {
    pub(super) fn new(dial: DialOptions) -> Self {
        Self {
            dial: DialOptions { stream_window: Some(WINDOW), ..dial },
            readers: Semaphore::new(READERS),
            turns: Turns::default(),
            lookups: Lookups::default(),
        }
    }

    /// Renders all sources of an Application when it is its agent's turn. The answer omits the manifests whose digest the
    /// query knows, because the agent has them already.
    pub(super) async fn render(&self, plan: &Plan, query: &Query) -> Result<Answer, Error> {
        let render = async {
            let connection = self.connect().await?;
            let mut cached = paths::cached(&plan.sources, query);
            for _ in 0..ATTEMPTS {
                if let Some(sources) = self.render_once(&connection, plan, &query.known, &mut cached).await? {
                    return Ok(Answer {
                        failure: None,
                        namespace: plan.namespace.clone(),
                        installation: plan.installation.clone(),
                        sources,
                    });
                }
            }
            Err(Status::unavailable("a branch has moved during each rendering"))
        };
        // The installation ID stands for the agent.
        self.turns.run(&plan.installation, self.run_with_timeout(plan, render)).await?
    }

    /// Returns the exact revision of each source, in the order of the sources, without rendering them.
    pub(super) async fn resolve(&self, plan: &Plan) -> Result<Vec<String>, Error> {
        let resolve = async {
            let connection = self.connect().await?;
            let mut revisions = Vec::new();
            for source in &plan.sources {
                revisions.push(self.revision(&connection, &source.resolver).await?);
            }
            Ok(revisions)
        };
        self.run_with_timeout(plan, resolve).await
    }

    /// Opens a new connection to the repo-server. One connection for each rendering spreads the load over the repo-server's
    /// replicas, as Argo CD's controller does.
    async fn connect(&self) -> Result<Connection, Status> {
        let channel =
            transport::dial(&self.dial).await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Connection::new(channel).max_decoding_message_size(MAX_SIZE))
    }

    /// Makes one attempt to render all sources. Returns `None` if a branch that other sources refer to has moved meanwhile,
    /// so that the manifests would mix two commits. `cached` has an entry for each source, and is kept up to date.
    async fn render_once(
        &self,
        connection: &Connection,
        plan: &Plan,
        known: &[Bytes],
        cached: &mut [Option<Cached>],
    ) -> Result<Option<Vec<Rendered>>, Status> {
        let commits = self.resolve_refs(connection, plan).await?;

        let mut rendered = Vec::new();
        for (index, source) in plan.sources.iter().enumerate() {
            // The refs get commits. The source's own revision stays a name unless its cached rendering is kept, because the
            // commit of a tag lacks the tag's signature.
            let mut request = source.request.clone();
            for (name, commit) in &commits {
                if let Some(reference) = request.refs.get_mut(*name) {
                    reference.revision.clone_from(commit);
                }
            }
            if let Some(previous) = cached[index].take() {
                let kept = self.keep_rendering(connection, source, &mut request, previous).await;
                cached[index] = kept.map_err(|status| name_source(status, index, plan))?;
            }
            let refs = request.refs.clone();
            let generated = self.generate(connection, request).await;
            let (response, _reader) = generated.map_err(|status| name_source(status, index, plan))?;

            let has_moved = commits.iter().any(|(name, commit)| {
                source.reference.as_ref() == Some(*name) && *commit != response.revision
            });
            if has_moved {
                return Ok(None);
            }

            let last_change = paths::last_change(source, cached[index].as_ref(), &response.revision, &refs);
            let known = known.to_vec();
            let packed = tokio::task::spawn_blocking(move || packed::pack(response, &known)).await;
            let packed = packed.map_err(std::io::Error::from)??;
            rendered.push(Rendered {
                source: source.request.source.clone(),
                named: source.request.revision.clone(),
                last_change,
                ..packed
            });
        }
        Ok(Some(rendered))
    }

    /// Moves the cached rendering of a source to the newest commits, unless they have touched its paths. Returns where the
    /// rendering is then, and makes `request` read it there. Returns `None` if the source has to be rendered anew.
    async fn keep_rendering(
        &self,
        connection: &Connection,
        source: &Planned,
        request: &mut ManifestRequest,
        cached: Cached,
    ) -> Result<Option<Cached>, Status> {
        let revision = match source.resolver {
            Resolver::Git(_) => self.revision(connection, &source.resolver).await?,
            // The versions of a chart or an image cannot be compared, so only its refs move.
            Resolver::Registry(_) => cached.revision.clone(),
        };
        if let Some(paths) = cached.move_request(source, request, &revision) {
            let compared = connection.clone().update_revision_for_paths(paths).await;
            match compared {
                Ok(response) if !response.get_ref().may_have_changed => {}
                Err(status) if is_unavailable(&status) => return Err(status),
                // A force-push can have removed the old commit. The error would also tell a cluster which commits exist.
                Ok(_) | Err(_) => return Ok(None),
            }
        }
        if matches!(source.resolver, Resolver::Git(_)) {
            // The branch could move on to a commit for which the cache has no rendering yet.
            request.revision.clone_from(&revision);
        }
        Ok(Some(cached.moved(request, revision)))
    }

    /// Returns the name (`$NAME`) and the current commit of each source from which other sources can take files.
    ///
    /// The commits are fixed before rendering, because a response does not say from which commit it has taken such files.
    async fn resolve_refs<'a>(
        &self,
        connection: &Connection,
        plan: &'a Plan,
    ) -> Result<Vec<(&'a String, String)>, Status> {
        let mut commits = Vec::new();
        for (index, source) in plan.sources.iter().enumerate() {
            if let Some(name) = &source.reference
                && source.request.has_several_sources
            {
                let resolved = self.revision(connection, &source.resolver).await;
                let commit = resolved.map_err(|status| name_source(status, index, plan))?;
                commits.push((name, commit));
            }
        }
        Ok(commits)
    }

    /// Asks the repo-server for the exact revision of one source.
    async fn revision(&self, connection: &Connection, resolver: &Resolver) -> Result<String, Status> {
        match resolver {
            Resolver::Git(request) => {
                let call = async {
                    let (response, _reader) = self.generate(connection, (**request).clone()).await?;
                    Ok::<_, Status>(response.revision)
                };
                self.lookups.merge(request, call).await
            }
            Resolver::Registry(request) => {
                let response = connection.clone().resolve_revision(request.clone()).await?;
                Ok(response.into_inner().revision)
            }
        }
    }

    /// Calls the repo-server's `GenerateManifest`. Returns the response with one of the [`READERS`] permits, which the caller
    /// keeps while the response is in memory.
    ///
    /// The permit is taken when the headers arrive. The repo-server sends those only with the result, so a slow rendering
    /// holds no permit.
    async fn generate(
        &self,
        connection: &Connection,
        request: ManifestRequest,
    ) -> Result<(ManifestResponse, SemaphorePermit<'_>), Status> {
        let mut responses = connection.clone().generate_manifest(request).await?.into_inner();
        let reader = self.readers.acquire().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let read = async {
            let response = responses.message().await?;
            // The call has succeeded only if the gRPC status in the trailers says so.
            responses.trailers().await?;
            response
                .filter(|response| !response.revision.is_empty())
                .ok_or_else(|| Status::unavailable("its response is empty"))
        };
        match tokio::time::timeout(READ_TIMEOUT, read).await {
            Ok(response) => Ok((response?, reader)),
            Err(_) => Err(Status::unavailable("its response has stalled")),
        }
    }

    /// Waits at most [`TIMEOUT`] for `calls`, and turns a failure into an error that the cluster may see.
    async fn run_with_timeout<T>(
        &self,
        plan: &Plan,
        calls: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let outcome = match tokio::time::timeout(TIMEOUT, calls).await {
            Ok(outcome) => outcome,
            Err(_) => Err(Status::unavailable(format!("it has not answered in {TIMEOUT:?}"))),
        };
        outcome.map_err(|status| error_for_cluster(&status, plan))
    }
}

/// Adds the number of the failed source to an error, unless it is the first source or the repo-server is unavailable.
/// Without it, the cluster's controller would blame the source that it has asked for, which is the first.
fn name_source(status: Status, index: usize, plan: &Plan) -> Status {
    if index == 0 || is_unavailable(&status) {
        return status;
    }
    let message = format!("in source {} of {}: {}", index + 1, plan.sources.len(), status.message());
    Status::new(status.code(), message)
}

/// Classifies a failed call, hides the credentials in its message, and cuts that to [`MAX_ERROR`] bytes.
fn error_for_cluster(status: &Status, plan: &Plan) -> Error {
    let mut message = plan.redact(status.message());
    message.truncate(message.floor_char_boundary(MAX_ERROR));
    match status.code() {
        Code::OutOfRange => {
            Error::Unsupported(format!("the manifests of a source exceed {} MiB", MAX_SIZE >> 20))
        }
        _ if is_unavailable(status) => {
            Error::Unavailable(format!("the control plane's repo-server is unavailable: {message}"))
        }
        code => Error::OfRepoServer(code, message),
    }
}

/// Returns true if the repo-server could not be reached, or cannot serve the call. A failure of the connection has an
/// underlying error (`Error::source`), which an error that the repo-server has sent lacks.
fn is_unavailable(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::Unimplemented)
}
