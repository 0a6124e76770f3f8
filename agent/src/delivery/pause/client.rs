//! Asks the principal for pauses, for agents that get none on the event stream.

use std::time::Duration;

use serde_json::json;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_model::Mode;
use tiphys_proto::control::{StateRequest, StateResponse};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{FleetState, PauseState};
use crate::earlier_releases;
use crate::fleet::sessions::{Error, Link, PauseClient};

/// The shortest delay after a successful request for the fleet's pauses, even if a shorter polling interval is configured, so
/// that quick answers do not flood the principal.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);

/// A connection for questions about pauses. It is reopened when its token expires or a request fails.
struct Connection<'a, L> {
    link: &'a L,
    pauses: &'a PauseState,
    mode: Mode,
    client: Option<PauseClient>,
    /// The tag of the last state that the principal has sent. The principal omits the state while its tag is the same.
    known_tag: String,
}

/// Tells the principal when to answer a request for the fleet's pauses: at once, for an agent that polls, or when they change,
/// for one that waits for the end of a shutdown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollMode {
    AtOnce,
    /// The principal holds the request open until the state changes, or for some minutes.
    OnChange,
}

impl<L: Link> Connection<'_, L> {
    /// Asks for the fleet's state. Returns `None` if it has not changed since the last answer.
    async fn ask(&mut self, answer: PollMode) -> Result<Option<FleetState>, Error> {
        // The client is put back only after a success, so that a failure leads to a new connection.
        let client = match self.client.take().filter(PauseClient::is_fresh) {
            Some(client) => client,
            None => self.link.pause_client(self.mode).await?,
        };
        let request = {
            let state = self.pauses.state.lock();
            StateRequest {
                known: self.known_tag.clone(),
                wait: answer == PollMode::OnChange,
                witnessed: json!(state.witnessed()).to_string(),
                may_deploy: state.may_deploy,
            }
        };
        let StateResponse { tag, state } = client.ask(request).await?;
        let state = if state.is_empty() { None } else { Some(parse_state(&state)?) };
        self.client = Some(client);
        self.known_tag = tag;
        Ok(state)
    }
}

fn parse_state(text: &str) -> Result<FleetState, Error> {
    serde_json::from_str(text).map_err(|error| {
        Error::Refused(Box::new(Status::internal(format!("unknown state of the fleet: {error}"))))
    })
}

impl PauseState {
    /// Asks the principal for the pauses at each interval, and backs off after failures. Never returns.
    pub(super) async fn poll<L: Link>(&self, link: &L, mode: Mode, interval: Duration) {
        tracing::info!("Distributed Control: polling, interval: {}s", interval.as_secs_f64());
        let mut connection = Connection { link, pauses: self, mode, client: None, known_tag: String::new() };
        let mut backoff = Backoff::random(Schedule::default());
        loop {
            let wait = match connection.ask(PollMode::AtOnce).await {
                Ok(state) => {
                    backoff.reset();
                    if let Some(state) = state {
                        self.set(state);
                    }
                    interval
                }
                Err(error) => {
                    tracing::warn!(%error, "Distributed Control: cannot ask for pauses; the last ones stay");
                    backoff.next_delay(Duration::ZERO).max(interval)
                }
            };
            tokio::time::sleep(wait.max(SHORTEST_INTERVAL)).await;
        }
    }

    /// Fails the readiness check, and waits until the principal says that the fleet's shutdown is over, or an operator overrides
    /// it at this agent. Returns true then, and false if cancelled.
    pub(crate) async fn sleep<L: Link>(&self, link: &L, mode: Mode, cancel: &CancellationToken) -> bool {
        tracing::info!("the fleet is shut down; waiting for `tiphys fleet resume`");
        self.condition.not_ready("the fleet is shut down: tiphys fleet resume");
        tokio::select! {
            biased;
            () = cancel.cancelled() => false,
            () = self.awake.cancelled() => true,
            () = wait_for_resume(self, link, mode) => true,
        }
    }
}

/// Long-polls the principal until it says that the shutdown is over, or turns out not to support pauses.
async fn wait_for_resume<L: Link>(pauses: &PauseState, link: &L, mode: Mode) {
    let mut connection = Connection { link, pauses, mode, client: None, known_tag: String::new() };
    let mut backoff = Backoff::random(Schedule::default());
    loop {
        let wait = match connection.ask(PollMode::OnChange).await {
            Ok(Some(state)) if !state.shutdown => return,
            Ok(_) => {
                backoff.reset();
                SHORTEST_INTERVAL
            }
            // The next session tells whether the fleet is paused.
            Err(Error::Refused(status)) if earlier_releases::lacks_pause_service(&status) => return,
            Err(error) => {
                let wait = backoff.next_delay(Duration::ZERO);
                tracing::warn!(%error, retry_in = ?wait, "cannot ask whether the fleet is still shut down");
                wait
            }
        };
        tokio::time::sleep(wait).await;
    }
}
