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
use crate::fleet::sessions::Agent;
use crate::proxies::resource::AgentStreams;

/// Size limit of a message on a log or terminal stream, in bytes. Agents send 64 KiB of a log at a time.
pub(crate) const MAX_MESSAGE: usize = 1 << 20;
/// Time limit for the first message of a stream, which has the UUID of the request that it answers.
const FIRST_MESSAGE_LIMIT: Duration = Duration::from_secs(10);
/// Limit on the messages with a client's input that wait to be sent to a command.
const MAX_QUEUED: usize = 16;

impl AgentStreams {
    /// Returns the agent that is opening a stream, with a permit to keep while the stream is open. Fails if the agent has
    /// too many streams.
    fn admit<'a, T>(
        &'a self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<(Arc<Agent>, OwnedSemaphorePermit), Status>> + use<'a, T> {
        let agent = self.agent(request);
        async move {
            let agent = agent.await?;
            let permit = agent.state::<Streams>().admit().ok_or_else(|| {
                tracing::warn!(agent = %agent.name, "the agent has too many streams open");
                Status::resource_exhausted("too many streams are open already")
            })?;
            Ok((agent, permit))
        }
    }
}

/// Waits for the first message of a stream, at most for [`FIRST_MESSAGE_LIMIT`].
async fn first_message<T>(messages: &mut Streaming<T>) -> Result<T, Status> {
    match tokio::time::timeout(FIRST_MESSAGE_LIMIT, messages.message()).await {
        Ok(Ok(Some(first))) => Ok(first),
        Ok(Ok(None)) => Err(Status::invalid_argument("the stream ended before it named a request")),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded("the stream did not name a request in time")),
    }
}

/// Logs that an agent has opened a stream for which no request waits, and returns the status that refuses it.
fn refuse_unknown_request(agent: &Agent, uuid: &str) -> Status {
    let uuid: String = uuid.chars().take(64).collect();
    tracing::warn!(agent = %agent.name, uuid, "the agent opened a stream for an unknown request");
    Status::not_found("no request with this UUID waits for an answer of this agent")
}

#[tonic::async_trait]
impl LogStreamService for AgentStreams {
    /// Hands the stream to the client request that its first message names, and keeps the call open until that request is
    /// done with it.
    async fn stream_logs(
        &self,
        request: Request<Streaming<LogStreamData>>,
    ) -> Result<Response<LogStreamResponse>, Status> {
        let (agent, _permit) = self.admit(&request).await?;
        let mut messages = request.into_inner();
        let first = first_message(&mut messages).await?;
        let request_uuid = first.request_uuid.clone();
        let (end, ended) = oneshot::channel();
        let cut = CancellationToken::new();
        let log = LogStream { first, messages, end, cut: cut.clone() };
        if !agent.state::<Streams>().logs.deliver(&request_uuid, log) {
            return Err(refuse_unknown_request(&agent, &request_uuid));
        }
        tokio::select! {
            biased;
            outcome = ended => match outcome {
                Ok(result) => result?,
                // The status `cancelled` tells the agent not to retry.
                Err(_) => return Err(Status::cancelled("the reader of the log has disconnected")),
            },
            () = cut.cancelled() => return Err(Status::cancelled("the reader of the log took too long")),
        }
        Ok(Response::new(LogStreamResponse { request_uuid, status: 200, ..LogStreamResponse::default() }))
    }
}

#[tonic::async_trait]
impl TerminalStreamService for AgentStreams {
    type StreamTerminalStream = Pin<Box<dyn Stream<Item = Result<TerminalStreamData, Status>> + Send>>;

    /// Hands the stream of a command's output to the client request that its first message names, and answers with the
    /// stream of that client's input.
    async fn stream_terminal(
        &self,
        request: Request<Streaming<TerminalStreamData>>,
    ) -> Result<Response<Self::StreamTerminalStream>, Status> {
        let (agent, permit) = self.admit(&request).await?;
        let mut messages = request.into_inner();
        let first = first_message(&mut messages).await?;
        let uuid = first.request_uuid.clone();
        let (outgoing, mut input) = mpsc::channel(MAX_QUEUED);
        if !agent.state::<Streams>().terminals.deliver(&uuid, Terminal { first, messages, outgoing }) {
            return Err(refuse_unknown_request(&agent, &uuid));
        }
        let stream = futures::stream::poll_fn(move |context| {
            // The stream owns this closure, and with it the permit.
            let _permit = &permit;
            input.poll_recv(context)
        });
        Ok(Response::new(Box::pin(stream)))
    }
}
