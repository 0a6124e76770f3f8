//! The requests about runs. A local runner's answers are given the form of a principal's.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;
use tiphys_net::body::Body;
use tiphys_runs::runner::{Command, Entry, Intent, Session, Start, Verdict};
use tiphys_runs::{CommandRequest, GRACE, Name, Offered, Outcome, Request, State, View};

use crate::failure::{Failure, OrFail as _};
use crate::operator::api::{Api, Retry};
use crate::operator::client::{ApiError, json};

/// Empty lines keep a followed run alive, so a longer silence is a lost connection.
const SILENCE: Duration = Duration::from_secs(40);
/// Time for a request to take effect after its connection was closed.
const LATE_START: Duration = Duration::from_secs(2);
/// Longest line of a followed run, in bytes.
const LONGEST: usize = 16 << 20;

/// The name under which the runner of `--local` is shown.
pub(crate) fn local_agent() -> Result<AgentName, Failure> {
    AgentName::new("local").or_fail("cannot name this machine")
}

pub(crate) async fn commands(api: &Api) -> Result<Vec<Offered>, Failure> {
    if !api.is_local() {
        return Ok(api.get("/api/commands").await?);
    }
    let (commands, agent): (Vec<Command>, _) = (api.get("/commands").await?, local_agent()?);
    let offered = |it: Command| Offered {
        command: Some(it.name),
        about: it.problem.unwrap_or(it.about),
        agents: vec![agent.clone()],
    };
    Ok(commands.into_iter().map(offered).collect())
}

pub(super) async fn start(api: &Api, request: &Request) -> Result<View, Failure> {
    let id = request.id.as_ref().or_fail("the run has no id")?;
    let started = match (&request.session, request.agents.first()) {
        _ if api.is_local() => start_locally(api, id, request.clone()).await,
        (Some(session), Some(agent)) => {
            let inside = Request { session: None, agents: Vec::new(), ..request.clone() };
            api.call(Method::POST, &api.at_runner(agent, &format!("sessions/{session}/exec")), Some(&inside))
                .await
        }
        _ => api.call(Method::POST, "/api/runs", Some(request)).await,
    };
    started.map_err(|error| if request.check { error.failure } else { unanswered(error, id) })
}

/// The failure of a request that starts the run `id`.
pub(crate) fn unanswered(error: ApiError, id: &Name) -> Failure {
    if error.is_transient && !error.is(StatusCode::BAD_GATEWAY) {
        error.failure.remedy(format!(
            "the run may have started; repeat the command with --id {id}, which starts it at most once"
        ))
    } else {
        error.failure
    }
}

async fn start_locally(api: &Api, id: &Name, mut request: Request) -> Result<View, ApiError> {
    if request.queue_for.is_some() {
        return Err(Failure::usage("a local runner has no queue").remedy("leave out --queue-for").into());
    }
    if let Some(session) = &request.session {
        request.command = Some(api.get::<Session>(&format!("/sessions/{session}")).await?.command);
    }
    let order = request.plan().map_err(Failure::usage)?.order;
    let verdict = check(api, &order).await?.about(&order);
    if let (true, false, Some(obstacle)) = (order.stdin, verdict.knows_stdin, &verdict.obstacle) {
        return Err(Failure::new(&obstacle.message).into());
    }
    if request.check {
        let outcome = verdict.obstacle.map(|obstacle| Outcome::new(State::Refused, obstacle.message));
        let (by, outcome) = (String::new(), outcome.unwrap_or_default());
        let entry = Entry { id: id.clone(), order, by, approved_by: None, created: clock::now(), outcome };
        return Ok(View { read_only: Some(verdict.read_only), ..view_of(entry)? });
    }
    let start = json(Some(&Start { order: order.clone(), folder: verdict.folder, intent: Intent::Start }))?;
    let (path, mut retry) = (format!("/runs/{id}"), Retry::new(GRACE));
    let put = async || Lines::new(api.open(Method::PUT, &path, start.clone()).await?).next::<Outcome>().await;
    let outcome = loop {
        match put().await {
            Ok(outcome) => break outcome,
            Err(error) => retry.back_off(error).await?,
        }
    };
    match api.get::<Entry>(&path).await {
        Ok(entry) if entry.order != order => {
            Err(Failure::new(format!("run {id} is another command")).remedy("choose another --id").into())
        }
        Ok(entry) => Ok(view_of(entry)?),
        // The runner has lost its folder.
        Err(error) if error.is(StatusCode::NOT_FOUND) => Err(Failure::new(outcome.message).into()),
        Err(error) => Err(error),
    }
}

async fn check(api: &Api, order: &CommandRequest) -> Result<Verdict, ApiError> {
    api.call(Method::POST, "/check", Some(order)).await
}

pub(crate) async fn list(api: &Api, limit: usize) -> Result<Vec<View>, Failure> {
    if api.is_local() {
        return api.get::<Vec<Entry>>("/runs").await?.into_iter().take(limit).map(view_of).collect();
    }
    Ok(api.get(&format!("/api/runs?limit={limit}")).await?)
}

/// Reads the run with `GET`, or cancels it with `DELETE`.
pub(crate) async fn one(api: &Api, method: Method, id: &Name) -> Result<View, Failure> {
    if api.is_local() {
        return view_of(api.call(method, &format!("/runs/{id}"), None::<&()>).await?);
    }
    Ok(api.call(method, &format!("/api/runs/{id}"), None::<&()>).await?)
}

/// Cancels a run whose start may still be on its way. Returns false if it is not found.
pub(super) async fn cancel_unanswered(api: &Api, id: &Name) -> bool {
    let (path, mut retry) =
        (format!("{}/runs/{id}", if api.is_local() { "" } else { "/api" }), Retry::new(LATE_START));
    while let Err(mut error) = api.open(Method::DELETE, &path, Vec::new()).await {
        error.is_transient |= error.is(StatusCode::NOT_FOUND);
        if retry.back_off(error).await.is_err() {
            return false;
        }
    }
    true
}

/// Passes on the changes of a run until the connection ends.
pub(super) async fn changes(api: &Api, known: &View, mut changed: impl FnMut(View)) -> Result<(), ApiError> {
    let id = &known.id;
    if let (true, Some(order)) = (api.is_local(), &known.order) {
        // Asking about an id that the runner has lost would record it as missed.
        let entry: Entry = api.get(&format!("/runs/{id}")).await?;
        let ask =
            Start { order: order.clone(), folder: check(api, order).await?.folder, intent: Intent::Ask };
        let mut lines = Lines::new(api.open(Method::PUT, &format!("/runs/{id}"), json(Some(&ask))?).await?);
        loop {
            changed(view_of(Entry { outcome: lines.next().await?, ..entry.clone() })?);
        }
    }
    let mut lines = Lines::new(api.open(Method::GET, &format!("/api/runs/{id}?follow"), Vec::new()).await?);
    loop {
        changed(lines.next().await?);
    }
}

fn view_of(Entry { id, order, by, approved_by, created, outcome }: Entry) -> Result<View, Failure> {
    let mut view = View {
        id,
        command: order.command.clone(),
        reason: order.reason.clone(),
        order: Some(order),
        by,
        created,
        until: None,
        approved_by,
        cancelled_by: None,
        invalid_signature: false,
        total: 0,
        counts: BTreeMap::new(),
        failed: 0,
        read_only: None,
        agents: [(local_agent()?, outcome)].into(),
    };
    recount(&mut view);
    Ok(view)
}

/// Makes the totals agree with the agents.
pub(crate) fn recount(view: &mut View) {
    view.total = view.agents.len();
    view.failed = view.agents.values().filter(|it| it.state == State::Finished && !it.is_ok()).count();
    view.counts.clear();
    for outcome in view.agents.values() {
        *view.counts.entry(outcome.state).or_default() += 1;
    }
}

/// Lines of JSON.
struct Lines {
    body: Body,
    rest: Vec<u8>,
}

impl Lines {
    fn new(body: Body) -> Self {
        Self { body, rest: Vec::new() }
    }

    /// The end of the answer is an error, because readers stop at a final state.
    async fn next<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        loop {
            while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                if !line.trim_ascii().is_empty() {
                    return Ok(serde_json::from_slice(&line).or_fail("the state of the run is unreadable")?);
                }
            }
            match tokio::time::timeout(SILENCE, self.body.frame()).await {
                Ok(Some(Ok(frame))) if self.rest.len() < LONGEST => {
                    self.rest.extend_from_slice(&frame.into_data().unwrap_or_default());
                }
                _ => return Err(ApiError::lost("the connection that follows the run has ended")),
            }
        }
    }
}
