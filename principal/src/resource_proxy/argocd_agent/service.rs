//! The services on which argocd-agent opens streams to answer requests.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use tiphys_proto::log_stream::log_stream_service_server::LogStreamService;
use tiphys_proto::log_stream::{LogStreamData, LogStreamResponse};
use tiphys_proto::terminal_stream::TerminalStreamData;
use tiphys_proto::terminal_stream::terminal_stream_service_server::TerminalStreamService;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::streams::{LogStream, Streams, Terminal};
use crate::agents::Agent;
use crate::resource_proxy::AgentStreams;

/// Largest message in bytes. Agents send 64 KiB of a log at a time.
pub(crate) const MAX_MESSAGE: usize = 1 << 20;
/// Time limit for the first message, which has the UUID of the request.
const FIRST_MESSAGE_LIMIT: Duration = Duration::from_secs(10);
/// Most messages in the queue to a command.
const MAX_QUEUED: usize = 16;

impl AgentStreams {
    /// The agent that opens a stream, and its reserved place.
    fn admit<'a, T>(
        &'a self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<(Arc<Agent>, OwnedSemaphorePermit), Status>> + use<'a, T> {
        let agent = self.agent(request);
        async move {
            let agent = agent.await?;
            let place = agent.state::<Streams>().admit().ok_or_else(|| {
                tracing::warn!(agent = %agent.name, "the agent has too many streams open");
                Status::resource_exhausted("too many streams are open already")
            })?;
            Ok((agent, place))
        }
    }
}

async fn first<T>(messages: &mut Streaming<T>) -> Result<T, Status> {
    match tokio::time::timeout(FIRST_MESSAGE_LIMIT, messages.message()).await {
        Ok(Ok(Some(first))) => Ok(first),
        Ok(Ok(None)) => Err(Status::invalid_argument("the stream ended before it named a request")),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded("the stream did not name a request in time")),
    }
}

fn unknown(agent: &Agent, uuid: &str) -> Status {
    let uuid: String = uuid.chars().take(64).collect();
    tracing::warn!(agent = %agent.name, uuid, "the agent opened a stream for an unknown request");
    Status::not_found("no request with this UUID waits for an answer of this agent")
}

#[tonic::async_trait]
impl LogStreamService for AgentStreams {
    async fn stream_logs(
        &self,
        request: Request<Streaming<LogStreamData>>,
    ) -> Result<Response<LogStreamResponse>, Status> {
        let (agent, _place) = self.admit(&request).await?;
        let mut messages = request.into_inner();
        let first = first(&mut messages).await?;
        let request_uuid = first.request_uuid.clone();
        let (end, ended) = oneshot::channel();
        let cut = CancellationToken::new();
        let log = LogStream { first, messages, end, cut: cut.clone() };
        if !agent.state::<Streams>().logs.deliver(&request_uuid, log) {
            return Err(unknown(&agent, &request_uuid));
        }
        tokio::select! {
            biased;
            // This status tells the agent not to retry.
            outcome = ended => {
                outcome.map_err(|_| Status::cancelled("the reader of the log has disconnected"))??;
            }
            () = cut.cancelled() => return Err(Status::cancelled("the reader of the log took too long")),
        }
        Ok(Response::new(LogStreamResponse { request_uuid, status: 200, ..LogStreamResponse::default() }))
    }
}

#[tonic::async_trait]
impl TerminalStreamService for AgentStreams {
    type StreamTerminalStream = Pin<Box<dyn Stream<Item = Result<TerminalStreamData, Status>> + Send>>;

    async fn stream_terminal(
        &self,
        request: Request<Streaming<TerminalStreamData>>,
    ) -> Result<Response<Self::StreamTerminalStream>, Status> {
        let (agent, place) = self.admit(&request).await?;
        let mut messages = request.into_inner();
        let first = first(&mut messages).await?;
        let uuid = first.request_uuid.clone();
        let (outgoing, mut input) = mpsc::channel(MAX_QUEUED);
        if !agent.state::<Streams>().terminals.deliver(&uuid, Terminal { first, messages, outgoing }) {
            return Err(unknown(&agent, &uuid));
        }
        let stream = futures::stream::poll_fn(move |context| {
            _ = &place;
            input.poll_recv(context)
        });
        Ok(Response::new(Box::pin(stream)))
    }
}
