//! The gRPC service at which agents ask for rendered manifests.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use prost::Message as _;
use tiphys_core::process::tasks;
use tiphys_model::causes::outline;
use tiphys_model::{AgentName, Mode, Object};
use tiphys_proto::manifests::manifests_server::{Manifests, ManifestsServer};
use tiphys_proto::manifests::{Answer, Chunk, Failure, Query};
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::in_use::InUse;
use super::{Error, RepoServer};
use crate::fleet::admission::authenticator::Authenticator;

/// Size limit of a query, in bytes. A cluster with 5,000 CRDs needs half of it.
const MAX_QUERY: usize = 1 << 20;
/// An answer is streamed in chunks of this many bytes.
const CHUNK: usize = 64 << 10;
/// How many answers may be rendered or sent for one agent at a time. Argo CD's controller has 30 workers by default.
const ANSWERS: usize = 32;
/// Memory limit for the pending queries of one agent, in bytes: 500 ordinary ones, or 40 from a cluster with 5,000 CRDs.
const QUERY_MEMORY: usize = 32 << 20;
/// Each query counts as at least this many bytes against [`QUERY_MEMORY`].
const MIN_QUERY: usize = 64 << 10;
/// Limit on the number of API versions and digests in a query, because each takes more memory than bytes on the wire.
const MAX_ITEMS: usize = 30_000;

pub(crate) struct ManifestService {
    authenticator: Authenticator,
    repo_server: Arc<RepoServer>,
}

/// Limits the memory and the repo-server's time that the queries of one agent can take.
struct AgentLimits {
    /// Has a permit for each of the [`ANSWERS`] that may be in progress.
    answers: Arc<Semaphore>,
    /// Has a permit for each byte of [`QUERY_MEMORY`].
    memory: Arc<Semaphore>,
    /// A lock for each Application with a pending query, so that no Application is rendered twice at the same time.
    applications: InUse<String, AsyncMutex<()>>,
}

impl Default for AgentLimits {
    fn default() -> Self {
        Self {
            answers: Arc::new(Semaphore::new(ANSWERS)),
            memory: Arc::new(Semaphore::new(QUERY_MEMORY)),
            applications: InUse::default(),
        }
    }
}

impl AgentLimits {
    /// Reserves memory for a query until the permit is dropped. Fails at once if the agent has used up its share.
    fn reserve(&self, bytes: u32) -> Result<OwnedSemaphorePermit, Status> {
        let reserved = Arc::clone(&self.memory).try_acquire_many_owned(bytes);
        reserved.map_err(|_| {
            Status::resource_exhausted("too many queries of this agent wait for their manifests")
        })
    }
}

impl ManifestService {
    pub(crate) fn server(
        authenticator: &Authenticator,
        repo_server: Arc<RepoServer>,
    ) -> ManifestsServer<Self> {
        ManifestsServer::new(Self { authenticator: authenticator.clone(), repo_server })
            .max_decoding_message_size(MAX_QUERY)
    }
}

#[tonic::async_trait]
impl Manifests for ManifestService {
    type RenderStream = BoxStream<'static, Result<Chunk, Status>>;

    /// Authenticates the agent, waits until its limits allow another rendering, and streams the answer. Autonomous agents are
    /// refused, and so is a query beyond the agent's share of memory. An error of the rendering is part of the answer.
    async fn render(&self, request: Request<Query>) -> Result<Response<Self::RenderStream>, Status> {
        let size = size_in_memory(request.get_ref())?;
        // Only an agent with a session has passed admission.
        let identity = self.authenticator.identify(&request)?;
        let agent = self.repo_server.agents.wait_for_session(&identity.agent).await?;
        if agent.mode != Mode::Managed {
            return Err(Status::permission_denied(
                "an autonomous agent writes its own specs, and gets no manifests",
            ));
        }

        let query = request.into_inner();
        let limits = agent.state::<AgentLimits>();
        let memory = limits.reserve(size)?;
        let application_lock = limits.applications.get(query.application.clone()).lock_owned().await;
        let permit = Arc::clone(&limits.answers)
            .acquire_owned()
            .await
            .map_err(|error| Status::internal(error.to_string()))?;

        // The repo-server keeps rendering when a call is cancelled. A task keeps the lock and the permits until it is done.
        let repo_server = Arc::clone(&self.repo_server);
        let rendering = tasks::spawn(async move {
            let answer = repo_server.answer(&agent.name, &query).await;
            drop(application_lock);
            drop(memory);
            chunks(&answer, permit)
        });
        rendering.await.map(Response::new).map_err(|_| Status::unavailable("this principal stops"))
    }
}

/// Estimates the memory that a query takes, in bytes. Fails if it has more than [`MAX_ITEMS`] API versions and digests.
fn size_in_memory(query: &Query) -> Result<u32, Status> {
    let api_versions = query.cluster.as_ref().map_or(0, |cluster| cluster.api_versions.len());
    let items = query.known.len() + query.previous.len() + api_versions;
    let size = MIN_QUERY.max(query.encoded_len() + items * size_of::<Bytes>());
    match u32::try_from(size) {
        Ok(size) if items <= MAX_ITEMS => Ok(size),
        _ => Err(Status::invalid_argument(format!("the cluster has more than {MAX_ITEMS} API versions"))),
    }
}

/// Encodes an answer as a stream of chunks, which holds `permit` until it has ended or is dropped.
fn chunks(answer: &Answer, permit: OwnedSemaphorePermit) -> BoxStream<'static, Result<Chunk, Status>> {
    let next = |(mut rest, permit): (Bytes, _)| async move {
        if rest.is_empty() {
            return None;
        }
        let data = rest.split_to(CHUNK.min(rest.len()));
        Some((Ok(Chunk { data }), (rest, permit)))
    };
    stream::unfold((answer.encode_to_vec().into(), permit), next).boxed()
}

/// Returns the outcome under which the metrics count a query, or `None` if it is not counted.
fn outcome_label(rendered: &Result<Answer, Error>) -> Option<&'static str> {
    match rendered {
        Ok(answer) if answer.sources.iter().all(|source| source.manifests.is_empty()) => Some("unchanged"),
        Ok(_) => Some("rendered"),
        // This is routine: an agent asks for the revisions of an operation whenever those of the spec have not helped.
        Err(Error::NoOperation) => None,
        Err(error) => Some(error.metric_label()),
    }
}

impl RepoServer {
    /// Renders the Application that a query names, and counts the outcome. An error is reported, and sent as the answer.
    async fn answer(&self, agent: &AgentName, query: &Query) -> Answer {
        let original = self.original(agent, &query.application);
        let rendered = match &original {
            Ok(original) => {
                let rendered = self.render(agent, original, query).await;
                rendered.and_then(|answer| self.verified(original, query, answer))
            }
            Err(error) => Err(error.clone()),
        };
        if let Some(outcome) = outcome_label(&rendered) {
            self.metrics.renderings.with_label_values(&[agent.as_str(), outcome]).inc();
        }

        let error = match rendered {
            Ok(answer) => return answer,
            Err(error) => error,
        };
        self.report(agent, original.ok().as_deref(), &error);
        let code = if let Error::OfRepoServer(code, _) = error { code.into() } else { 0 };
        let failure = Failure { kind: error.cause().into(), message: error.to_string(), code };
        Answer { failure: Some(failure), ..Answer::default() }
    }

    /// Renders an Application with the repo-server, and logs when an outage of the repo-server begins or ends.
    async fn render(&self, agent: &AgentName, original: &Object, query: &Query) -> Result<Answer, Error> {
        let plan = self.plan(agent, original, query)?;
        let began = Instant::now();
        let answer = self.client()?.render(&plan, query).await;
        self.metrics.render_duration.observe(began.elapsed().as_secs_f64());

        let outage = if let Err(Error::Unavailable(why)) = &answer { Some(why.clone()) } else { None };
        let previous_outage = std::mem::replace(&mut *self.outage.lock(), outage.clone());
        match (previous_outage, outage) {
            (None, Some(why)) => {
                tracing::warn!(error = why, "clusters without Git access get no new commits");
            }
            (Some(_), None) => tracing::info!("the repo-server answers again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        answer
    }

    /// Logs an error, and records a Kubernetes Event if the cluster hides the error by using its stored manifests. Other
    /// errors need no Event, because they appear in the Application's status. `original` is the Application that the Event is
    /// about; if the query names none that is rendered for this agent, it is `None`, and no Event is recorded.
    ///
    /// An unavailable repo-server is also added to the principal's recent errors.
    fn report(&self, agent: &AgentName, original: Option<&Object>, error: &Error) {
        tracing::debug!(%agent, %error, "no manifests are rendered");
        let is_hidden_by_cluster = match error {
            Error::NoOperation | Error::Unsupported(_) | Error::Failed(_) | Error::OfRepoServer(..) => false,
            Error::Disabled(_)
            | Error::Unknown(_)
            | Error::Held(_)
            | Error::Refused(_)
            | Error::Unavailable(_) => true,
        };
        if is_hidden_by_cluster && let Some(original) = original {
            // This error repeats the repo-server's.
            let why = if let Error::Unavailable(why) = error { outline(why) } else { error.to_string() };
            self.agents.event_recorder.not_rendered(agent, original, &why);
        }
        if let Error::Unavailable(why) = error {
            self.agents.recent_errors.record(None, why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_queries_of_an_agent_are_bounded_in_bytes() {
        let admitted = |digests: usize| {
            let limits = AgentLimits::default();
            let query = Query { known: vec![Bytes::new(); digests], ..Query::default() };
            let reserve = || limits.reserve(size_in_memory(&query).ok()?).ok();
            Vec::from_iter(std::iter::from_fn(reserve)).len()
        };
        assert_eq!([4, MAX_ITEMS, MAX_ITEMS + 1].map(admitted), [512, 32, 0]);
    }
}
