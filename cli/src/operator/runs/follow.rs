//! Keeps the view of a run current, through restarts of principals, and decides when to stop waiting.

use std::time::Duration;

use http::StatusCode;
use tiphys_model::AgentName;
use tiphys_runs::{Outcome, State, View, Wait};
use tokio::sync::watch;

use super::requests::{changes, recount};
use crate::failure::Failure;
use crate::operator::client::{ApiClient, Retry};

/// How long a run is followed while no principal answers. It leaves time for a restart.
const PRINCIPAL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a disconnected agent or an absent runner is waited for: when a run is followed with `Until::Parked`, and when the
/// output of an ended command is fetched.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a command follows a run: not at all, until the remaining agents wait for something that can take days, or to its
/// end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    /// Show the present state, and wait for nothing.
    Now,
    /// Follow until all remaining agents wait for something that can take days, such as an approval or the end of a pause. If
    /// only disconnected agents or absent runners hold the run up, following ends after `AGENT_TIMEOUT` without a change.
    Parked,
    /// Follow until every agent has a final outcome.
    Final,
}

/// The latest known state of a run that is being followed.
pub(super) struct Progress {
    pub(super) view: View,
    /// Whether following has ended, so that `view` does not change any more.
    pub(super) is_over: bool,
}

impl Progress {
    /// Returns true if the agent's outcome will not be updated again: it is final, or following has ended.
    pub(super) fn is_settled(&self, agent: &AgentName) -> bool {
        self.is_over || self.view.agents.get(agent).is_none_or(|outcome| outcome.state.is_final())
    }
}

/// Keeps the run in `progress` current for as long as `until` says, and then sets `is_over`. Fails, without setting it, if the
/// run cannot be read any more.
pub(super) async fn follow(
    api: &ApiClient,
    progress: &watch::Sender<Progress>,
    until: Until,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        () = wait(progress.subscribe(), until) => {}
        failure = receive(api, progress) => return Err(failure),
    }
    progress.send_modify(|progress| progress.is_over = true);
    Ok(())
}

/// Merges the changes of the run into `progress`, and reconnects after interruptions. Returns only when it gives up.
async fn receive(api: &ApiClient, progress: &watch::Sender<Progress>) -> Failure {
    let known = progress.borrow().view.clone();
    let mut retry = Retry::new(PRINCIPAL_TIMEOUT);
    loop {
        let changed = |news| {
            retry = Retry::new(PRINCIPAL_TIMEOUT);
            progress.send_if_modified(|progress| merge(&mut progress.view, news));
        };
        let Err(mut error) = changes(api, &known, changed).await else { continue };
        // Another principal may not have heard of the run yet.
        error.is_transient |= error.is(StatusCode::NOT_FOUND) && !api.is_local();
        if let Err(error) = retry.back_off(error).await {
            return error.failure;
        }
    }
}

/// Merges `news` into `view`, and returns true if an agent's outcome has changed. Final outcomes stay as they are, so that a
/// principal that lags behind cannot take one back.
fn merge(view: &mut View, news: View) -> bool {
    let mut is_changed = false;
    for (agent, outcome) in news.agents {
        let Some(known) = view.agents.get_mut(&agent) else { continue };
        if !known.state.is_final() && *known != outcome {
            *known = outcome;
            is_changed = true;
        }
    }
    view.approved_by = news.approved_by.or_else(|| view.approved_by.take());
    view.cancelled_by = news.cancelled_by.or_else(|| view.cancelled_by.take());
    recount(view);
    is_changed
}

/// Returns when the run has not changed for as long as [`timeout_of`] allows in its present state.
async fn wait(mut progress: watch::Receiver<Progress>, until: Until) {
    loop {
        let timeout = timeout_of(&progress.borrow_and_update().view, until);
        if timeout.is_zero() {
            return;
        }
        let has_changed = matches!(tokio::time::timeout(timeout, progress.changed()).await, Ok(Ok(())));
        if !has_changed {
            return;
        }
    }
}

/// Returns how long to wait for the next change of a run. Zero means that following ends now.
fn timeout_of(view: &View, until: Until) -> Duration {
    if view.is_final() {
        return Duration::ZERO;
    }
    match until {
        Until::Now => Duration::ZERO,
        Until::Final => Duration::MAX,
        Until::Parked => timeout_until_parked(view),
    }
}

/// Returns how long to wait for the next change of a run that is followed only while it can make progress soon.
fn timeout_until_parked(view: &View) -> Duration {
    let any = |is_such: fn(&Outcome) -> bool| view.agents.values().any(is_such);
    let runs_on_connected_agent =
        any(|outcome| outcome.state == State::Running && outcome.away_since.is_none());
    let runs_on_any_agent = any(|outcome| outcome.state == State::Running);
    let waits_for_turn = any(|outcome| outcome.state == State::Waiting && outcome.waits_for.is_none());
    let waits_for_runner = any(|outcome| outcome.waits_for == Some(Wait::Runner));

    if runs_on_connected_agent {
        Duration::MAX
    } else if runs_on_any_agent {
        // Disconnected agents can use up --max-parallel, so that the waiting ones never get their turn.
        AGENT_TIMEOUT
    } else if waits_for_turn {
        Duration::MAX
    } else if waits_for_runner {
        AGENT_TIMEOUT
    } else {
        Duration::ZERO
    }
}
