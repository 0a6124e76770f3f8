//! Requests to an agent that wait for an answer.
//!
//! A request is one event, which is sent once; the answer carries the request's UUID. Pending requests are stored with
//! their agent, so that no other agent can answer them.

use std::collections::HashMap;

use parking_lot::Mutex;
use tiphys_model::timing::AGENT_RESPONSE_TIMEOUT;
use tiphys_model::{Event, EventKind, Payload, Target};
use tiphys_sync::session::urgent::SendError;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Agent;

#[derive(Debug, thiserror::Error)]
pub(crate) enum NoAnswer {
    #[error("the agent is not connected")]
    NotConnected,
    #[error("the agent's connection ended before it answered")]
    Ended,
    #[error("the agent did not answer in time")]
    TimedOut,
    #[error("too many requests to the agent are waiting for an answer")]
    Busy,
    #[error("the request was not sent to the agent: {0}")]
    Unsent(#[from] SendError),
}

/// Pending requests to one agent whose answers are of type `T`.
#[derive(Debug)]
pub(crate) struct PendingRequests<T> {
    answers: Mutex<HashMap<String, oneshot::Sender<T>>>,
}

impl<T> Default for PendingRequests<T> {
    fn default() -> Self {
        Self { answers: Mutex::default() }
    }
}

impl<T> PendingRequests<T> {
    /// Passes an answer to its request. Returns false if no request waits for it.
    pub(crate) fn deliver(&self, uuid: &str, answer: T) -> bool {
        let awaited = self.answers.lock().remove(uuid);
        awaited.is_some_and(|awaited| awaited.send(answer).is_ok())
    }

    /// Sends a request to the agent, and waits up to [`AGENT_RESPONSE_TIMEOUT`] for the answer. `payload` builds the body from
    /// the request's UUID. Fails with [`NoAnswer::Busy`] if `max_pending` requests are waiting already.
    pub(crate) async fn ask(
        &self,
        agent: &Agent,
        max_pending: usize,
        target: Target,
        kind: EventKind,
        payload: impl FnOnce(String) -> Payload,
    ) -> Result<T, NoAnswer> {
        let session = agent.session_token().ok_or(NoAnswer::NotConnected)?;
        let until = Instant::now() + AGENT_RESPONSE_TIMEOUT;
        let mut event = Event::request(target, kind, Payload::Empty);
        event.payload = payload(event.id.0.clone());
        let (sender, answer) = oneshot::channel();
        {
            let mut answers = self.answers.lock();
            // Requests whose callers have stopped waiting do not count towards the limit.
            answers.retain(|_, sender| !sender.is_closed());
            if answers.len() >= max_pending {
                return Err(NoAnswer::Busy);
            }
            answers.insert(event.id.0.clone(), sender);
        }
        let sent = agent.outbox.send_now(event, until);
        let answered = async {
            sent.await?;
            answer.await.map_err(|_| NoAnswer::Ended)
        };
        tokio::select! {
            biased;
            answer = answered => answer,
            () = session.cancelled() => Err(NoAnswer::Ended),
            () = tokio::time::sleep_until(until) => Err(NoAnswer::TimedOut),
        }
    }
}
