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
use tiphys_core::process::clock;
use tiphys_net::body;
use tiphys_runs::{self, Again, AgentSessions, Name, Offered, Outcome, Plan, Request, Run, Selection, View};

use super::operator::{APPROVE, Operator, START};
use super::{FLEET, Parts, Refused, streamed};
use crate::commands::store::{Error, Record};

/// Largest body of a request, in bytes. It has the names of the agents.
const MAX_BODY: usize = 512 << 10;
/// A followed run is looked at this often, for agents that have left.
const INTERVAL: Duration = Duration::from_secs(2);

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

/// Reads JSON of any content type, as `curl -d` sends it. An empty body is an empty object.
pub(super) async fn read<T: DeserializeOwned>(body: axum::body::Body) -> Result<T, Refused> {
    let wrong = |error: &dyn std::error::Error| bad_request(format!("the request cannot be read: {error}"));
    let bytes = body::read_limited(body::boxed(body), MAX_BODY).await.map_err(|error| wrong(&error))?;
    let text = tiphys_core::text::to_utf8(&bytes);
    serde_json::from_slice(if text.is_empty() { b"{}" } else { &text }).map_err(|error| wrong(&error))
}

pub(super) async fn create(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    body: axum::body::Body,
) -> Result<Json<View>, Refused> {
    start(&parts, &operator, read(body).await?).await
}

pub(super) async fn start(
    parts: &Parts,
    operator: &Operator,
    request: Request,
) -> Result<Json<View>, Refused> {
    let run = prepare(
        parts,
        operator,
        request.plan().map_err(bad_request)?,
        request.id.unwrap_or_else(Name::random),
    )
    .await?;
    parts.runs.require_known(&request.agents).map_err(bad_request)?;
    submit(parts, run, request.check).await
}

/// Chooses the agents, and checks the permission for them.
async fn prepare(parts: &Parts, operator: &Operator, plan: Plan, id: Name) -> Result<Run, Refused> {
    let chosen = async {
        let agents = parts.runs.select(&plan.selection).map_err(bad_request)?;
        operator.require(START, &plan.order.command, agents.keys().collect()).await.map(|()| agents)
    };
    let agents = match plan.selection {
        Selection::Agents(_) => chosen.await?,
        Selection::Selector(_) | Selection::All => operator.screen(chosen.await).await?,
    };
    Ok(Run::new(id, plan, operator.identity.clone(), agents, clock::now()))
}

async fn submit(Parts { runs, .. }: &Parts, run: Run, is_check: bool) -> Result<Json<View>, Refused> {
    Ok(Json(if is_check { runs.check(run).await } else { runs.view(&runs.store.create(&run).await?.run) }))
}

async fn record(parts: &Parts, id: Id) -> Result<Arc<Record>, Refused> {
    Ok(Arc::clone(&parts.runs.store.get(&id?.0).await?.borrow()))
}

/// Authors, approvers and the viewers of the fleet see a run.
async fn require_view(operator: &Operator, run: &Run) -> Result<(), Refused> {
    if run.by == operator.name() || operator.token.may("get", FLEET).await? {
        return Ok(());
    }
    let refusal = |_| {
        Refused(
            StatusCode::FORBIDDEN,
            format!("{} may not get {FLEET}, and the run is another user's", operator.name()),
        )
    };
    operator.require(APPROVE, &run.plan.order.command, run.agents.keys().collect()).await.map_err(refusal)
}

pub(super) async fn again(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    id: Id,
    body: axum::body::Body,
) -> Result<Json<View>, Refused> {
    let (again, first): (Again, _) = (read(body).await?, record(&parts, id).await?);
    require_view(&operator, &first.run).await?;
    if first.run.invalid_signature {
        let why = format!("the signature of run {} is not valid; start it with `tiphys run`", first.run.id);
        return Err(Error::Conflict(why).into());
    }
    let plan = first.run.again(&again).map_err(bad_request)?;
    let mut run = prepare(&parts, &operator, plan, again.id.unwrap_or_else(|| first.run.id.again())).await?;
    for name in parts.runs.unknown(first.run.agents.keys()) {
        if let Some(outcome) = run.agents.get_mut(name) {
            *outcome = Outcome::new(tiphys_runs::State::Missed, "no agent has this name any more");
        }
    }
    submit(&parts, run, again.check).await
}

pub(super) async fn approve(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    id: Id,
) -> Result<Json<View>, Refused> {
    let Record { run, .. } = &*record(&parts, id).await?;
    operator.require(APPROVE, &run.plan.order.command, run.agents.keys().collect()).await?;
    let approve = |run: &mut Run| run.approve(operator.name(), clock::now()).map(|()| false);
    Ok(Json(parts.runs.view(&parts.runs.store.update(&run.id, approve).await?.run)))
}

pub(super) async fn cancel(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    id: Id,
) -> Result<Json<View>, Refused> {
    let Record { run, .. } = &*record(&parts, id).await?;
    operator.require(START, &run.plan.order.command, run.agents.keys().collect()).await?;
    Ok(Json(parts.runs.cancel(&run.id, &operator.caller()).await?))
}

#[derive(Deserialize)]
pub(super) struct Showing {
    follow: Option<String>,
}

pub(super) async fn show(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    id: Id,
    query: Result<Query<Showing>, QueryRejection>,
) -> Result<Response, Refused> {
    let mut followed = parts.runs.store.get(&id?.0).await?;
    let record = Arc::clone(&followed.borrow());
    require_view(&operator, &record.run).await?;
    if query?.0.follow.is_none_or(|follow| follow == "false") {
        return Ok(Json(parts.runs.view(&record.run)).into_response());
    }
    let runs = Arc::clone(&parts.runs);
    Ok(streamed(&parts, "application/x-ndjson", |lines| async move {
        let (mut sent, mut summary, mut is_closed) = (BTreeMap::new(), None, false);
        loop {
            let record = Arc::clone(&followed.borrow_and_update());
            let mut view = runs.view(&record.run);
            view.agents.retain(|agent, outcome| {
                sent.insert(agent.clone(), outcome.clone()).as_ref() != Some(outcome)
            });
            let present = Some(record.run.summary());
            let is_news = !view.agents.is_empty() || summary != present;
            summary = present;
            let line = if is_news { format!("{}\n", json!(view)) } else { "\n".to_owned() };
            if lines.send(Bytes::from(line)).await.is_err() || view.is_final() || is_closed {
                return;
            }
            is_closed = matches!(tokio::time::timeout(INTERVAL, followed.changed()).await, Ok(Err(_)));
        }
    }))
}

#[derive(Deserialize)]
pub(super) struct Listing {
    limit: Option<usize>,
}

pub(super) async fn list(
    State(parts): State<Parts>,
    query: Result<Query<Listing>, QueryRejection>,
) -> Result<Json<Vec<View>>, Refused> {
    Ok(Json(parts.runs.store.list(query?.limit.unwrap_or(usize::MAX)).await?))
}

pub(super) async fn sessions(State(parts): State<Parts>) -> Json<Vec<AgentSessions>> {
    Json(parts.runs.sessions().await)
}

pub(super) async fn commands(State(parts): State<Parts>) -> Json<Vec<Offered>> {
    Json(parts.runs.commands().await)
}
