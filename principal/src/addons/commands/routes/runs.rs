//! Starts, shows, approves and cancels runs of remote commands.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tiphys_core::body;
use tiphys_core::process::clock;
use tiphys_runs::{self, Again, AgentSessions, Name, Offered, Outcome, Plan, Request, Run, Selection, View};
use tokio::sync::mpsc;

use super::operator::{APPROVE, START};
use crate::addons::commands::Runs;
use crate::addons::commands::store::{Error, Followed, RunRecord, WriteMode};
use crate::earlier_releases::user_at_runner;
use crate::endpoint::access::{Identity, Operator};
use crate::endpoint::{FLEET, Parts, Refused, Running, streamed};

/// Size limit of a request's body, in bytes. It is this large because the body can list the names of many agents.
const MAX_BODY: usize = 512 << 10;
/// A run that a client follows is checked at least this often, because its record does not change when an agent disconnects.
const INTERVAL: Duration = Duration::from_secs(2);

/// The ID of the run in a request's path.
type Id = Result<Path<Name>, PathRejection>;

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::NoSuchRun(_) => StatusCode::NOT_FOUND,
            Error::Record(ref error) if error.kind() == ErrorKind::WouldBlock => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Error::Conflict(_) | Error::Record(_) => StatusCode::CONFLICT,
            Error::TooMany => StatusCode::TOO_MANY_REQUESTS,
            Error::Forbidden { .. } => StatusCode::NOT_IMPLEMENTED,
            Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

pub(super) fn bad_request(message: String) -> Refused {
    Refused(StatusCode::BAD_REQUEST, message)
}

/// Parses a request's body as JSON whatever its content type, because `curl -d` sends another one. An empty body counts as an
/// empty object.
pub(super) async fn read<T: DeserializeOwned>(body: axum::body::Body) -> Result<T, Refused> {
    let unreadable =
        |error: &dyn std::error::Error| bad_request(format!("the request cannot be read: {error}"));
    let bytes = body::read_limited(body::boxed(body), MAX_BODY).await.map_err(|error| unreadable(&error))?;
    let text = tiphys_model::text::to_utf8(&bytes);
    serde_json::from_slice(if text.is_empty() { b"{}" } else { &text }).map_err(|error| unreadable(&error))
}

pub(super) async fn create(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    body: axum::body::Body,
) -> Result<Json<View>, Refused> {
    start(&runs, &operator, read(body).await?).await
}

/// Validates a request for a run, checks the user's permission, and records the run or, for a dry run, only checks it.
pub(super) async fn start(runs: &Runs, operator: &Operator, request: Request) -> Result<Json<View>, Refused> {
    let plan = request.plan().map_err(bad_request)?;
    let id = request.id.unwrap_or_else(Name::random);
    let run = prepare(runs, operator, plan, id).await?;
    // This follows the check of the permission, because it reveals which agents exist.
    runs.require_known(&request.agents).map_err(|error| bad_request(error.to_string()))?;
    submit(runs, run, request.check).await
}

/// Chooses the agents of a plan, checks that the user may start its command on all of them, and returns the new run.
async fn prepare(runs: &Runs, operator: &Operator, plan: Plan, id: Name) -> Result<Run, Refused> {
    let choosing = async {
        let agents = runs.select(&plan.selection).map_err(|error| bad_request(error.to_string()))?;
        operator.require(START, &plan.order.command, agents.keys().collect()).await?;
        Ok(agents)
    };
    let agents = match plan.selection {
        Selection::Agents(_) => choosing.await?,
        // A refusal would name agents that the user has not named, and may not be allowed to know.
        Selection::Selector(_) | Selection::All => operator.screen(choosing.await).await?,
    };
    let Identity { name, groups } = operator.identity.clone();
    Ok(Run::new(id, plan, (name, groups), agents, clock::now()))
}

/// Records a run, which starts its delivery. For a dry run, this only asks the runners whether they would start it.
async fn submit(runs: &Runs, run: Run, is_dry_run: bool) -> Result<Json<View>, Refused> {
    if is_dry_run {
        return Ok(Json(runs.check(run).await));
    }
    let record = runs.store.create(&run).await?;
    Ok(Json(runs.view(&record.run)))
}

/// Returns the current record of the run that a request's path names.
async fn record(runs: &Runs, id: Id) -> Result<Arc<RunRecord>, Refused> {
    let Path(id) = id?;
    let followed = runs.store.get(&id).await?;
    Ok(Arc::clone(&followed.borrow()))
}

/// Fails unless the user may see a run: as its author, as a viewer of the fleet, or with the permission to approve it.
async fn require_view(operator: &Operator, run: &Run) -> Result<(), Refused> {
    if run.by == operator.name() || operator.user.may("get", FLEET).await? {
        return Ok(());
    }
    let may_approve = operator.require(APPROVE, &run.plan.order.command, run.agents.keys().collect()).await;
    may_approve.map_err(|_| {
        let why = format!("{} may not get {FLEET}, and the run is another user's", operator.name());
        Refused(StatusCode::FORBIDDEN, why)
    })
}

/// Starts a new run with the command of an earlier one, or only checks it for a dry run. By default it has the agents where the
/// earlier one never started; the request's body can add those where it failed. Agents that no longer exist are marked as missed.
/// Fails if the signature of the earlier run is invalid.
pub(super) async fn again(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    id: Id,
    body: axum::body::Body,
) -> Result<Json<View>, Refused> {
    let again: Again = read(body).await?;
    let earlier = record(&runs, id).await?;
    require_view(&operator, &earlier.run).await?;
    if earlier.run.invalid_signature {
        let why = format!("the signature of run {} is not valid; start it with `tiphys run`", earlier.run.id);
        return Err(Error::Conflict(why).into());
    }

    let plan = earlier.run.again(&again).map_err(bad_request)?;
    let new_id = again.id.unwrap_or_else(|| earlier.run.id.again());
    let mut run = prepare(&runs, &operator, plan, new_id).await?;
    for name in runs.unknown(earlier.run.agents.keys()) {
        if let Some(outcome) = run.agents.get_mut(name) {
            *outcome = Outcome::new(tiphys_runs::State::Missed, "no agent has this name any more");
        }
    }
    submit(&runs, run, again.check).await
}

/// Records the user's approval of a run, if the user may approve its command on all its agents. The run's author is refused.
pub(super) async fn approve(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    id: Id,
) -> Result<Json<View>, Refused> {
    let RunRecord { run, .. } = &*record(&runs, id).await?;
    operator.require(APPROVE, &run.plan.order.command, run.agents.keys().collect()).await?;
    // A run that is recorded under the shared account may be this person's own.
    let account = user_at_runner(operator.name(), &operator.identity.groups);
    let approver = if run.by == account { account } else { operator.name() };
    let approve = |run: &mut Run| run.approve(approver, clock::now()).map(|()| WriteMode::IfChanged);
    let approved = runs.store.update(&run.id, approve).await?;
    Ok(Json(runs.view(&approved.run)))
}

/// Cancels a run, whoever its author is, if the user may start its command on all its agents.
pub(super) async fn cancel(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    id: Id,
) -> Result<Json<View>, Refused> {
    let RunRecord { run, .. } = &*record(&runs, id).await?;
    operator.require(START, &run.plan.order.command, run.agents.keys().collect()).await?;
    Ok(Json(runs.cancel(&run.id, &operator.caller()).await?))
}

/// The query parameters of a request for one run.
#[derive(Deserialize)]
pub(super) struct Showing {
    follow: Option<String>,
}

/// Answers with one run or, with the parameter `follow`, with a stream of its changes until it has ended.
pub(super) async fn show(
    State(parts): State<Parts>,
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    id: Id,
    query: Result<Query<Showing>, QueryRejection>,
) -> Result<Response, Refused> {
    let Path(id) = id?;
    let followed = runs.store.get(&id).await?;
    let record = Arc::clone(&followed.borrow());
    require_view(&operator, &record.run).await?;

    let Query(Showing { follow }) = query?;
    if follow.is_none_or(|follow| follow == "false") {
        return Ok(Json(runs.view(&record.run)).into_response());
    }
    Ok(streamed(&parts, "application/x-ndjson", |lines| send_changes(runs, followed, lines)))
}

/// Sends a line of JSON for each change of a run, with only the agents that have changed since the last line. While nothing
/// changes, empty lines keep the connection alive. Returns when the run has ended or is deleted, or the client has left.
async fn send_changes(runs: Arc<Runs>, mut followed: Followed, lines: mpsc::Sender<Bytes>) {
    let mut sent_outcomes = BTreeMap::new();
    let mut sent_summary = None;
    let mut is_closed = false;
    loop {
        let record = Arc::clone(&followed.borrow_and_update());
        let mut view = runs.view(&record.run);
        view.agents.retain(|agent, outcome| {
            let previous = sent_outcomes.insert(agent.clone(), outcome.clone());
            previous.as_ref() != Some(outcome)
        });
        let summary = Some(record.run.summary());
        let has_changed = !view.agents.is_empty() || summary != sent_summary;
        sent_summary = summary;

        let line = if has_changed { format!("{}\n", json!(view)) } else { "\n".to_owned() };
        if lines.send(Bytes::from(line)).await.is_err() || view.is_final() || is_closed {
            return;
        }
        // When the channel has closed, one more iteration sends the last state.
        let change = tokio::time::timeout(INTERVAL, followed.changed()).await;
        is_closed = matches!(change, Ok(Err(_)));
    }
}

#[derive(Deserialize)]
pub(super) struct Listing {
    limit: Option<usize>,
}

pub(super) async fn list(
    Running(runs): Running<Runs>,
    query: Result<Query<Listing>, QueryRejection>,
) -> Result<Json<Vec<View>>, Refused> {
    Ok(Json(runs.store.list(query?.limit.unwrap_or(usize::MAX)).await?))
}

pub(super) async fn sessions(Running(runs): Running<Runs>) -> Json<Vec<AgentSessions>> {
    Json(runs.sessions().await)
}

pub(super) async fn commands(Running(runs): Running<Runs>) -> Json<Vec<Offered>> {
    Json(runs.commands().await)
}
