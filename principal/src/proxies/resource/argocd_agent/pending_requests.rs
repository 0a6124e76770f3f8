//! Sends API requests to argocd-agent, and turns missing answers into refusals.

use http::StatusCode;
use tiphys_model::timing::AGENT_RESPONSE_TIMEOUT;
use tiphys_model::{AgentName, EventKind, Payload, Target};
use tiphys_net::http::refusal::Refusal;
use tiphys_sync::session::urgent::SendError;
use tokio_util::sync::CancellationToken;

use super::super::bad_request;
use crate::fleet::sessions::Agent;
use crate::fleet::sessions::pending_requests::{NoAnswer, PendingRequests};

/// Limit on the requests of one type (API requests, logs or terminals) that wait for one agent. Further ones get 429. It is low
/// because each answer may be as large as a message.
const MAX_PENDING: usize = 64;

/// Returns the token that is cancelled when the agent's session ends. Fails if the agent is not connected.
pub(super) fn session(agent: &Agent) -> Result<CancellationToken, Refusal> {
    agent.session_token().ok_or_else(|| disconnected(&agent.name))
}

/// Returns the refusal for a request whose agent has disconnected.
pub(super) fn disconnected(agent: &AgentName) -> Refusal {
    let why = format!("the connection of agent {agent} ended before it answered");
    Refusal::new(StatusCode::BAD_GATEWAY, "tunnel_broken", why)
}

/// Sends a request to an agent as an event, and waits for the answer. `payload` builds the event's content from the UUID
/// by which the answer is recognised.
pub(super) async fn ask<T>(
    agent: &Agent,
    awaited: &PendingRequests<T>,
    target: Target,
    kind: EventKind,
    payload: impl FnOnce(String) -> Payload,
) -> Result<T, Refusal> {
    awaited.ask(agent, MAX_PENDING, target, kind, payload).await.map_err(|cause| refusal(&agent.name, cause))
}

/// Converts the reason for a missing answer into the HTTP error that the client gets.
fn refusal(name: &AgentName, cause: NoAnswer) -> Refusal {
    match cause {
        NoAnswer::NotConnected | NoAnswer::Ended | NoAnswer::Unsent(SendError::NoStream) => {
            disconnected(name)
        }
        NoAnswer::TimedOut | NoAnswer::Unsent(SendError::Expired) => {
            let why = format!(
                "agent {name} did not answer within {AGENT_RESPONSE_TIMEOUT:?}; argocd-agent never answers with --enable-resource-proxy=false"
            );
            Refusal::new(StatusCode::GATEWAY_TIMEOUT, "timeout", why)
        }
        NoAnswer::Busy => {
            let why = format!("{MAX_PENDING} requests to agent {name} are under way already");
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", why)
        }
        NoAnswer::Unsent(unsent @ SendError::TooLarge) => {
            let why = format!("the request to agent {name} is {unsent}");
            Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "bad_request", why)
        }
        NoAnswer::Unsent(unsent @ SendError::Full) => {
            let why = format!("agent {name} cannot be asked now: {unsent}");
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", why)
        }
        NoAnswer::Unsent(unsent @ SendError::NotEncodable) => {
            bad_request(format!("the request to agent {name}: {unsent}"))
        }
    }
}
