//! Answers the queries of agents.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use prost::Message as _;
use tiphys_core::model::{AgentName, Mode, Object};
use tiphys_core::process::tasks;
use tiphys_proto::manifests::manifests_server::{Manifests, ManifestsServer};
use tiphys_proto::manifests::{Answer, Chunk, Failure, Query};
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Error, RepoServer};
use crate::agents::authenticator::Authenticator;

/// In bytes. A cluster with 5,000 CRDs needs half of it.
const MAX_QUERY: usize = 1 << 20;
/// In bytes.
const CHUNK: usize = 64 << 10;
/// Answers of one agent that are being rendered or sent. Argo CD's controller has 30 workers by default.
const ANSWERS: usize = 32;
/// Memory for the queries of one agent, in bytes: 500 ordinary ones, or 40 from a cluster with 5,000 CRDs.
const QUERY_MEMORY: usize = 32 << 20;
/// Least memory that a query is charged, in bytes.
const MIN_QUERY: usize = 64 << 10;
/// API versions and digests in a query. Each takes more memory than bytes on the wire.
const MAX_ITEMS: usize = 30_000;

pub(crate) struct ManifestService {
    authenticator: Authenticator,
    repo_server: Arc<RepoServer>,
}

/// Bounds the load that one agent causes.
struct Turns {
    answers: Arc<Semaphore>,
    /// A permit for each byte of [`QUERY_MEMORY`].
    memory: Arc<Semaphore>,
    /// An Application is rendered once at a time.
    applications: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
}

impl Default for Turns {
    fn default() -> Self {
        let [answers, memory] = [ANSWERS, QUERY_MEMORY].map(|permits| Arc::new(Semaphore::new(permits)));
        Self { answers, memory, applications: Mutex::default() }
    }
}

impl Turns {
    fn reserve(&self, bytes: u32) -> Result<OwnedSemaphorePermit, Status> {
        let reserved = Arc::clone(&self.memory).try_acquire_many_owned(bytes);
        reserved.map_err(|_| {
            Status::resource_exhausted("too many queries of this agent wait for their manifests")
        })
    }

    fn of(&self, application: &str) -> Arc<AsyncMutex<()>> {
        let mut all = self.applications.lock();
        all.retain(|_, turn| turn.strong_count() > 0);
        let turn = all.get(application).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(application.to_owned(), Arc::downgrade(&turn));
        turn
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

    async fn render(&self, request: Request<Query>) -> Result<Response<Self::RenderStream>, Status> {
        let size = size_in_memory(request.get_ref())?;
        // Only an agent with a session has passed admission.
        let agent =
            self.repo_server.agents.wait_for_session(&self.authenticator.identify(&request)?.agent).await?;
        if agent.mode != Mode::Managed {
            return Err(Status::permission_denied(
                "an autonomous agent writes its own specs, and gets no manifests",
            ));
        }
        let (query, turns, repo_server) =
            (request.into_inner(), agent.state::<Turns>(), Arc::clone(&self.repo_server));
        let memory = turns.reserve(size)?;
        let turn = turns.of(&query.application).lock_owned().await;
        let permit = Arc::clone(&turns.answers)
            .acquire_owned()
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        // The repo-server goes on when a call is cancelled, so the turn has to outlast the call.
        let rendering = tasks::spawn(async move {
            let answer = repo_server.answer(&agent.name, &query).await;
            drop((turn, memory));
            chunks(&answer, permit)
        });
        rendering.await.map(Response::new).map_err(|_| Status::unavailable("this principal stops"))
    }
}

fn size_in_memory(query: &Query) -> Result<u32, Status> {
    let items = query.known.len() + query.cluster.as_ref().map_or(0, |cluster| cluster.api_versions.len());
    let size = u32::try_from(MIN_QUERY.max(query.encoded_len() + items * size_of::<Bytes>())).ok();
    size.filter(|_| items <= MAX_ITEMS).ok_or_else(|| {
        Status::invalid_argument(format!("the cluster has more than {MAX_ITEMS} API versions"))
    })
}

fn chunks(answer: &Answer, permit: OwnedSemaphorePermit) -> BoxStream<'static, Result<Chunk, Status>> {
    let next = |(mut rest, permit): (Bytes, _)| async move {
        let data = rest.split_to(CHUNK.min(rest.len()));
        (!data.is_empty()).then_some((Ok(Chunk { data }), (rest, permit)))
    };
    stream::unfold((answer.encode_to_vec().into(), permit), next).boxed()
}

impl RepoServer {
    async fn answer(&self, agent: &AgentName, query: &Query) -> Answer {
        let original = self.original(agent, &query.application);
        let rendered = match &original {
            Ok(original) => self.render(agent, original, query).await,
            Err(error) => Err(error.clone()),
        };
        let outcome = match &rendered {
            Ok(answer) if answer.sources.iter().all(|source| source.manifests.is_empty()) => {
                Some("unchanged")
            }
            Ok(_) => Some("rendered"),
            // An agent asks for the operation whenever the spec has not helped.
            Err(Error::NoOperation) => None,
            Err(error) => Some(error.classify().1),
        };
        if let Some(outcome) = outcome {
            self.metrics.renderings.with_label_values(&[agent.as_str(), outcome]).inc();
        }
        rendered.unwrap_or_else(|error| {
            self.report(agent, original.ok().as_deref(), &error);
            let code = if let Error::OfRepoServer(code, _) = error { code.into() } else { 0 };
            let failure = Failure { kind: error.classify().0.into(), message: error.to_string(), code };
            Answer { failure: Some(failure), ..Answer::default() }
        })
    }

    async fn render(&self, agent: &AgentName, original: &Object, query: &Query) -> Result<Answer, Error> {
        let (plan, began) = (self.plan(agent, original, query)?, Instant::now());
        let answer = self.client(agent)?.render(&plan, &query.known).await;
        self.metrics.render_duration.observe(began.elapsed().as_secs_f64());
        let outage = if let Err(Error::Unavailable(why)) = &answer { Some(why.clone()) } else { None };
        match (std::mem::replace(&mut *self.outage.lock(), outage.clone()), outage) {
            (None, Some(why)) => {
                tracing::warn!(error = why, "clusters without Git access get no new commits")
            }
            (Some(_), None) => tracing::info!("the repo-server answers again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        answer
    }

    /// The Application shows errors by itself, except those after which the cluster goes on with stored manifests.
    fn report(&self, agent: &AgentName, original: Option<&Object>, error: &Error) {
        tracing::debug!(%agent, %error, "no manifests are rendered");
        match error {
            Error::NoOperation | Error::Unsupported(_) | Error::Failed(_) | Error::OfRepoServer(..) => {}
            Error::Disabled(_)
            | Error::Unknown(_)
            | Error::Held(_)
            | Error::Refused(_)
            | Error::Unavailable(_) => {
                original
                    .iter()
                    .for_each(|it| self.agents.event_recorder.not_rendered(agent, it, &error.to_string()));
            }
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
            let (turns, query) =
                (Turns::default(), Query { known: vec![Bytes::new(); digests], ..Query::default() });
            let reserve = || turns.reserve(size_in_memory(&query).ok()?).ok();
            Vec::from_iter(std::iter::from_fn(reserve)).len()
        };
        assert_eq!([4, MAX_ITEMS, MAX_ITEMS + 1].map(admitted), [512, 32, 0]);
    }
}
