//! Asks the principal for pauses, for agents that get none on the event stream.

use std::time::Duration;

use serde_json::json;
use tiphys_core::model::Mode;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_proto::control::{StateRequest, StateResponse};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::{FleetState, PauseState};
use crate::connection::{Error, Link, PauseClient};

/// Least time between two requests, whatever the principal answers.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);

/// The principal is of an earlier release, or an argocd-agent.
fn is_unknown(error: &Error) -> bool {
    matches!(error, Error::Refused(status) if status.code() == Code::Unimplemented)
}

/// A connection that is replaced when its token expires or a request fails.
struct Connection<'a, L> {
    link: &'a L,
    fleet: &'a PauseState,
    mode: Mode,
    client: Option<PauseClient>,
    known: String,
}

impl<L: Link> Connection<'_, L> {
    /// Returns the fleet's state if it has changed.
    async fn ask(&mut self, wait: bool) -> Result<Option<FleetState>, Error> {
        let client = match self.client.take().filter(PauseClient::is_fresh) {
            Some(client) => client,
            None => self.link.fleet_client(self.mode).await?,
        };
        let (witnessed, may_deploy) = {
            let state = self.fleet.state.lock();
            (json!(state.witnessed()).to_string(), state.may_deploy)
        };
        let StateResponse { tag, state } =
            client.ask(StateRequest { known: self.known.clone(), wait, witnessed, may_deploy }).await?;
        let state = match state.as_str() {
            "" => None,
            text => Some(serde_json::from_str(text).map_err(|error| {
                Error::Refused(Box::new(Status::internal(format!("unknown state of the fleet: {error}"))))
            })?),
        };
        self.client = Some(client);
        self.known = tag;
        Ok(state)
    }
}

impl PauseState {
    /// Asks for pauses at each interval until cancelled.
    pub(crate) async fn poll<L: Link>(&self, link: &L, mode: Mode, interval: Duration) {
        tracing::info!("Distributed Control: polling, interval: {}s", interval.as_secs_f64());
        let mut connection = Connection { link, fleet: self, mode, client: None, known: String::new() };
        let mut backoff = Backoff::random(Schedule::default());
        loop {
            let wait = match connection.ask(false).await {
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

    /// Waits for the end of a shutdown. Returns false if cancelled.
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

async fn wait_for_resume<L: Link>(fleet: &PauseState, link: &L, mode: Mode) {
    let mut connection = Connection { link, fleet, mode, client: None, known: String::new() };
    let mut backoff = Backoff::random(Schedule::default());
    loop {
        let wait = match connection.ask(true).await {
            Ok(Some(state)) if !state.shutdown => return,
            Ok(_) => {
                backoff.reset();
                SHORTEST_INTERVAL
            }
            // The next session tells whether the fleet is paused.
            Err(error) if is_unknown(&error) => return,
            Err(error) => {
                let wait = backoff.next_delay(Duration::ZERO);
                tracing::warn!(%error, retry_in = ?wait, "cannot ask whether the fleet is still shut down");
                wait
            }
        };
        tokio::time::sleep(wait).await;
    }
}
