//! The requests about runs. A local runner's answers are given the form of a principal's.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use tiphys_core::body::Body;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_runs::runner::{Command, Entry, Intent, Session, Start, Verdict};
use tiphys_runs::{CommandRequest, GRACE, Name, Offered, Outcome, Request, State, View};

use crate::failure::{Failure, OrFail as _};
use crate::operator::client::{ApiClient, ApiError, Retry, json};

/// How long the connection that follows a run's state may be silent before it counts as lost. The server sends empty lines more
/// often, so a command that prints nothing does not reach this limit.
const SILENCE: Duration = Duration::from_secs(40);
/// How long a request to start a run may still take effect after its connection was closed.
const LATE_START: Duration = Duration::from_secs(2);
/// The longest line that is read from a followed run, in bytes.
const LONGEST: usize = 16 << 20;

/// Returns the name under which the runner of `--local` is shown in the place of an agent.
pub(crate) fn local_agent() -> Result<AgentName, Failure> {
    AgentName::new("local").or_fail("cannot name this machine")
}

/// Lists the commands that the runners offer, each with the agents that have it.
pub(crate) async fn commands(api: &ApiClient) -> Result<Vec<Offered>, Failure> {
    if !api.is_local() {
        return Ok(api.get("/api/commands").await?);
    }
    let commands: Vec<Command> = api.get("/commands").await?;
    let agent = local_agent()?;
    let offered = |command: Command| Offered {
        command: Some(command.name),
        about: command.problem.unwrap_or(command.about),
        agents: vec![agent.clone()],
    };
    Ok(commands.into_iter().map(offered).collect())
}

/// Starts a run, or only checks it if `request.check` is set. The request goes to the local runner, into a session, or to the
/// principal.
pub(super) async fn start(api: &ApiClient, request: &Request) -> Result<View, Failure> {
    let id = request.id.as_ref().or_fail("the run has no id")?;
    let started = if api.is_local() {
        start_locally(api, id, request.clone()).await
    } else if let (Some(session), Some(agent)) = (&request.session, request.agents.first()) {
        // The path names agent and session, so the body leaves them out.
        let path = api.at_runner(agent, &format!("sessions/{session}/exec"));
        let body = Request { session: None, agents: Vec::new(), ..request.clone() };
        api.call(Method::POST, &path, Some(&body)).await
    } else {
        api.call(Method::POST, "/api/runs", Some(request)).await
    };
    started.map_err(|error| if request.check { error.failure } else { unanswered(error, id) })
}

/// Converts the error of a request that starts the run `id`. If the request may have arrived nevertheless, the remedy says how
/// to repeat it safely.
pub(crate) fn unanswered(error: ApiError, id: &Name) -> Failure {
    if error.is_transient && !error.is(StatusCode::BAD_GATEWAY) {
        error.failure.remedy(format!(
            "the run may have started; repeat the command with --id {id}, which starts it at most once"
        ))
    } else {
        error.failure
    }
}

/// Starts a run at the local runner, with the steps that a principal would take: it asks whether the command would start,
/// starts it, and reads the runner's entry for it. With `request.check`, it only asks, and returns the verdict as a view.
async fn start_locally(api: &ApiClient, id: &Name, mut request: Request) -> Result<View, ApiError> {
    if request.queue_for.is_some() {
        return Err(Failure::usage("a local runner has no queue").remedy("leave out --queue-for").into());
    }
    if let Some(session) = &request.session {
        request.command = Some(api.get::<Session>(&format!("/sessions/{session}")).await?.command);
    }
    let order = request.plan().map_err(Failure::usage)?.order;

    let verdict = check(api, &order).await?.about(&order);
    if order.stdin
        && !verdict.knows_stdin
        && let Some(obstacle) = &verdict.obstacle
    {
        return Err(Failure::new(&obstacle.message).into());
    }
    if request.check {
        let outcome = match verdict.obstacle {
            Some(obstacle) => Outcome::new(State::Refused, obstacle.message),
            None => Outcome::default(),
        };
        let entry = Entry {
            id: id.clone(),
            order,
            by: String::new(),
            approved_by: None,
            created: clock::now(),
            outcome,
        };
        return Ok(View { read_only: Some(verdict.read_only), ..view_of(entry)? });
    }

    let path = format!("/runs/{id}");
    let start = Start { order: order.clone(), folder: verdict.folder, intent: Intent::Start };
    let outcome = first_outcome(api, &path, &start).await?;
    match api.get::<Entry>(&path).await {
        Ok(entry) if entry.order != order => {
            Err(Failure::new(format!("run {id} is another command")).remedy("choose another --id").into())
        }
        Ok(entry) => Ok(view_of(entry)?),
        // The runner has lost its data directory since the check.
        Err(error) if error.is(StatusCode::NOT_FOUND) => Err(Failure::new(outcome.message).into()),
        Err(error) => Err(error),
    }
}

/// Sends `start` to the local runner, and returns the first outcome that it reports, which need not be final. Transient
/// failures are retried for up to `GRACE`.
async fn first_outcome(api: &ApiClient, path: &str, start: &Start) -> Result<Outcome, ApiError> {
    let body = json(Some(start))?;
    let mut retry = Retry::new(GRACE);
    loop {
        let attempt = async { Lines::new(api.open(Method::PUT, path, body.clone()).await?).next().await };
        match attempt.await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => retry.back_off(error).await?,
        }
    }
}

/// Asks the local runner whether it would start a command.
async fn check(api: &ApiClient, order: &CommandRequest) -> Result<Verdict, ApiError> {
    api.call(Method::POST, "/check", Some(order)).await
}

pub(crate) async fn list(api: &ApiClient, limit: usize) -> Result<Vec<View>, Failure> {
    if api.is_local() {
        return api.get::<Vec<Entry>>("/runs").await?.into_iter().take(limit).map(view_of).collect();
    }
    Ok(api.get(&format!("/api/runs?limit={limit}")).await?)
}

/// Reads the run with `GET`, or cancels it with `DELETE`.
pub(crate) async fn one(api: &ApiClient, method: Method, id: &Name) -> Result<View, Failure> {
    if api.is_local() {
        return view_of(api.call(method, &format!("/runs/{id}"), None::<&()>).await?);
    }
    Ok(api.call(method, &format!("/api/runs/{id}"), None::<&()>).await?)
}

/// Cancels a run whose start may still be on its way. Returns false if that does not succeed within [`LATE_START`].
pub(super) async fn cancel_unanswered(api: &ApiClient, id: &Name) -> bool {
    let path = if api.is_local() { format!("/runs/{id}") } else { format!("/api/runs/{id}") };
    let mut retry = Retry::new(LATE_START);
    while let Err(mut error) = api.open(Method::DELETE, &path, Vec::new()).await {
        error.is_transient |= error.is(StatusCode::NOT_FOUND);
        if retry.back_off(error).await.is_err() {
            return false;
        }
    }
    true
}

/// Calls `changed` with each new state of the run `known`, until the connection ends, which is an error.
pub(super) async fn changes(
    api: &ApiClient,
    known: &View,
    mut changed: impl FnMut(View),
) -> Result<(), ApiError> {
    let id = &known.id;
    if api.is_local()
        && let Some(order) = &known.order
    {
        // The GET comes first, because the PUT would record a run that the runner has lost as missed.
        let path = format!("/runs/{id}");
        let entry: Entry = api.get(&path).await?;
        let folder = check(api, order).await?.folder;
        let ask = Start { order: order.clone(), folder, intent: Intent::Ask };
        let mut lines = Lines::new(api.open(Method::PUT, &path, json(Some(&ask))?).await?);
        loop {
            changed(view_of(Entry { outcome: lines.next().await?, ..entry.clone() })?);
        }
    }

    let mut lines = Lines::new(api.open(Method::GET, &format!("/api/runs/{id}?follow"), Vec::new()).await?);
    loop {
        changed(lines.next().await?);
    }
}

/// Converts the local runner's entry for a run into a principal's view of it, with one agent.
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

/// Recomputes the totals of a view from the outcomes of its agents.
pub(crate) fn recount(view: &mut View) {
    view.total = view.agents.len();
    let has_failed = |outcome: &&Outcome| outcome.state == State::Finished && !outcome.is_ok();
    view.failed = view.agents.values().filter(has_failed).count();
    view.counts.clear();
    for outcome in view.agents.values() {
        *view.counts.entry(outcome.state).or_default() += 1;
    }
}

/// Reads an answer that has one JSON document on each line.
struct Lines {
    body: Body,
    /// The bytes that have arrived and are not parsed yet.
    rest: Vec<u8>,
}

impl Lines {
    fn new(body: Body) -> Self {
        Self { body, rest: Vec::new() }
    }

    /// Parses the next line that is not blank. The end of the answer is a transient error, because callers stop reading by
    /// themselves once the run has a final state.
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
