//! The routes. Each request has its [`Caller`] as an extension.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use futures::{StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{StatusCode, Uri};
use tiphys_runs::runner::{Caller, Command, Entry, Intent, Start, StartError, Taken, Verdict};
use tiphys_runs::{CommandRequest, Name, Outcome, Wait};
use tokio_util::sync::CancellationToken;

use crate::command_directory::CommandDirectory;
use crate::journal::{Answer, Journal, blocking};
use crate::launch::{self, Decision};
use crate::reply::{ApiError, Query, read_json};
use crate::run::Run;
use crate::sessions::Sessions;
use crate::{input, output, terminal};

/// A client may ask for output before the start has arrived.
const START_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Runner {
    pub(crate) commands: CommandDirectory,
    pub(crate) journal: Arc<Journal>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) stop: CancellationToken,
}

type Shared = State<Arc<Runner>>;

/// All routes of the runner: those of runs, and `others`.
pub(crate) fn routes(runner: Arc<Runner>, others: Router<Arc<Runner>>) -> Router {
    others
        .route("/commands", get(commands))
        .route("/check", post(check))
        .route("/runs", get(list))
        .route("/runs/{id}", get(show).put(start).delete(cancel))
        .route("/runs/{id}/output", get(download))
        .route("/runs/{id}/input", post(feed))
        .route("/runs/{id}/terminal", get(attach))
        .with_state(runner)
        .fallback(async || ApiError(StatusCode::NOT_FOUND, "the runner has no such route".to_owned()))
        .method_not_allowed_fallback(async || {
            ApiError(StatusCode::METHOD_NOT_ALLOWED, "this route of the runner has other methods".to_owned())
        })
}

impl Runner {
    async fn decide(&self, order: &CommandRequest, caller: &Caller) -> io::Result<Decision> {
        let (commands, order, caller) = (self.commands.clone(), order.clone(), caller.clone());
        let sessions = Arc::clone(&self.sessions);
        blocking(move || launch::decide(&commands, &sessions, &order, &caller)).await
    }

    async fn find(&self, id: &str, query: &Query, timeout: Duration) -> Result<Run, ApiError> {
        let id: Name = id.parse().map_err(ApiError::bad_request)?;
        let command: Option<Name> = query.get("command")?;
        let run = match self.journal.find(&id, timeout).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            found => found?,
        };
        run.filter(|run| command.as_ref().is_none_or(|command| *command == run.record.entry.order.command))
            .ok_or_else(|| ApiError(StatusCode::NOT_FOUND, format!("the runner has no run {id}")))
    }
}

async fn commands(State(runner): Shared) -> Result<Json<Vec<Command>>, ApiError> {
    let files = blocking(move || runner.commands.all()).await?.map_err(io::Error::other)?;
    let commands = files.into_iter().map(|(name, file)| match file {
        Ok(file) => Command {
            name,
            parameters: file.parameter_names(),
            about: file.about,
            read_only: file.read_only,
            approval: file.approval,
            terminal: file.terminal,
            session: file.session.is_some(),
            problem: None,
        },
        Err(mistakes) => Command { name, problem: Some(mistakes.join("; ")), ..Command::default() },
    });
    Ok(Json(commands.collect()))
}

async fn check(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Verdict>, ApiError> {
    let Decision { file, launch } = runner.decide(&read_json(body).await?, &caller).await?;
    let (directory, age, lack) = runner.journal.room().await?;
    let lack = lack.map(|message| StartError { waits_for: Some(Wait::Runner), message });
    let read_only = file.is_some_and(|file| file.read_only);
    let timeout_seconds = launch.as_ref().map_or(0, |launch| launch.timeout_seconds);
    Ok(Json(Verdict {
        folder: directory,
        folder_age_seconds: age.as_secs(),
        read_only,
        timeout_seconds,
        obstacle: launch.err().or(lack),
        knows_stdin: true,
    }))
}

async fn start(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    body: Body,
) -> Result<Response, ApiError> {
    let id: Name = id.parse().map_err(ApiError::bad_request)?;
    let start: Start = read_json(body).await?;
    let (intent, decision) = (start.intent, runner.decide(&start.order, &caller).await?);
    let (first, running) = match runner.journal.answer(id, start, caller.clone(), decision).await? {
        Answer::NoRoom(reason) => return Err(ApiError(StatusCode::TOO_MANY_REQUESTS, reason)),
        Answer::Rejected(outcome) => (*outcome, None),
        Answer::Run(run) => {
            if intent == Intent::Cancel {
                run.cancel(&caller).await?;
            }
            let first = run.outcome.borrow().clone();
            run.hand_over(&first);
            let running = (!first.state.is_final()).then_some(run);
            (first, running)
        }
    };
    let last =
        stream::iter(running).then(|run| async move { run.end().await.inspect(|last| run.hand_over(last)) });
    let lines = stream::iter([Ok(first)]).chain(last).map(|outcome: io::Result<Outcome>| {
        let mut line = serde_json::to_vec(&outcome?)?;
        line.push(b'\n');
        io::Result::Ok(line)
    });
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

async fn list(State(runner): Shared, uri: Uri) -> Result<Json<Vec<Entry>>, ApiError> {
    let command: Option<Name> = Query::of(&uri)?.get("command")?;
    let mut entries = runner.journal.newest().await?;
    entries.retain(|entry| command.as_ref().is_none_or(|command| *command == entry.order.command));
    Ok(Json(entries))
}

async fn show(State(runner): Shared, Path(id): Path<String>, uri: Uri) -> Result<Json<Entry>, ApiError> {
    Ok(Json(runner.find(&id, &Query::of(&uri)?, Duration::ZERO).await?.entry()))
}

/// Answers when the command has ended.
async fn cancel(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Json<Entry>, ApiError> {
    let run = runner.find(&id, &Query::of(&uri)?, Duration::ZERO).await?;
    run.cancel(&caller).await?;
    run.end().await?;
    Ok(Json(run.entry()))
}

async fn download(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let query = Query::of(&uri)?;
    let timeout = if query.is_on("follow") { START_TIMEOUT } else { Duration::ZERO };
    output::download(
        runner.find(&id, &query, timeout).await?,
        &caller,
        &query,
        runner.journal.downloads.token(),
    )
}

async fn feed(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
    body: Body,
) -> Result<Json<Taken>, ApiError> {
    let query = Query::of(&uri)?;
    input::take(&runner.find(&id, &query, START_TIMEOUT).await?, &caller, &query, body).await.map(Json)
}

async fn attach(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let query = Query::of(request.uri())?;
    let run = runner.find(&id, &query, START_TIMEOUT).await?;
    terminal::attach(run, &caller, &query, request, runner.stop.clone())
}
