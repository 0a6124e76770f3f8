//! Keeps the view of a run current, through restarts of principals, and decides when to stop waiting.

use std::time::Duration;

use http::StatusCode;
use tiphys_core::model::AgentName;
use tiphys_runs::{Outcome, State, View, Wait};
use tokio::sync::watch;

use super::requests::{changes, recount};
use crate::failure::Failure;
use crate::operator::api::{Api, Retry};

/// Time for a principal to come back.
const PRINCIPAL_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for an agent or a runner to come back.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    Now,
    /// The remaining agents wait for something that can take days.
    Parked,
    Final,
}

pub(super) struct Progress {
    pub(super) view: View,
    /// The view does not change any more.
    pub(super) is_over: bool,
}

impl Progress {
    /// True if nothing more is to be learnt about the agent.
    pub(super) fn is_settled(&self, agent: &AgentName) -> bool {
        self.is_over || self.view.agents.get(agent).is_none_or(|outcome| outcome.state.is_final())
    }
}

/// Updates the agents of the view, and at last sets `is_over`.
pub(super) async fn follow(
    api: &Api,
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

async fn receive(api: &Api, progress: &watch::Sender<Progress>) -> Failure {
    let (known, mut retry) = (progress.borrow().view.clone(), Retry::new(PRINCIPAL_TIMEOUT));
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

/// Returns true if an agent has changed. A principal that lags behind takes no outcome back.
fn merge(view: &mut View, news: View) -> bool {
    let mut is_changed = false;
    for (agent, outcome) in news.agents {
        if let Some(known) = view.agents.get_mut(&agent).filter(|it| !it.state.is_final() && **it != outcome)
        {
            (*known, is_changed) = (outcome, true);
        }
    }
    view.approved_by = news.approved_by.or_else(|| view.approved_by.take());
    view.cancelled_by = news.cancelled_by.or_else(|| view.cancelled_by.take());
    recount(view);
    is_changed
}

async fn wait(mut progress: watch::Receiver<Progress>, until: Until) {
    loop {
        let timeout = timeout_of(&progress.borrow_and_update().view, until);
        if timeout.is_zero() || !matches!(tokio::time::timeout(timeout, progress.changed()).await, Ok(Ok(())))
        {
            return;
        }
    }
}

/// The time to wait for the next change.
fn timeout_of(view: &View, until: Until) -> Duration {
    let any = |is_such: fn(&Outcome) -> bool| view.agents.values().any(is_such);
    match until {
        _ if view.is_final() => Duration::ZERO,
        Until::Now => Duration::ZERO,
        Until::Final => Duration::MAX,
        Until::Parked if any(|it| it.state == State::Running && it.away_since.is_none()) => Duration::MAX,
        // Agents that are disconnected can have all places of --max-parallel, so that no turn comes.
        Until::Parked if any(|it| it.state == State::Running) => AGENT_TIMEOUT,
        Until::Parked if any(|it| it.state == State::Waiting && it.waits_for.is_none()) => Duration::MAX,
        Until::Parked if any(|it| it.waits_for == Some(Wait::Runner)) => AGENT_TIMEOUT,
        Until::Parked => Duration::ZERO,
    }
}
