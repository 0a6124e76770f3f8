//! The HTTP routes that pause, resume or shut down this one agent, and that show its state.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, any, get, post};
use axum::{Extension, Json, Router};
use http::{StatusCode, Uri};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_core::process::clock;
use tiphys_rules::pause::{Command, Invalid, Request};
use tokio::sync::watch;

use super::PauseState;

/// Returns the routes below `/api/agent` and `/api/cluster`. They check no permissions, so the server has to restrict the callers
/// of commands.
pub(crate) fn pages(pauses: PauseState, connected: watch::Receiver<bool>) -> Router {
    Router::new()
        .route("/api/agent/state", get(async |State(pauses): State<PauseState>| Json(pauses.describe())))
        .route("/api/agent/pause", command(Command::Pause))
        .route("/api/agent/resume", command(Command::Running))
        .route("/api/agent/shutdown", command(Command::Shutdown))
        .route("/api/cluster/control-state", get(control_state))
        .route("/api/cluster/stats", get(stats))
        .route("/api/cluster/{*rest}", any(refer_to_principal))
        .layer(Extension(connected))
        .with_state(pauses)
}

/// This agent's state, under the field names of the principal's `/api/cluster/control-state`. The author of a pause is left out,
/// because reads need no login.
#[derive(Serialize)]
struct ControlState {
    command: Command,
    version: u64,
    timestamp: Option<Timestamp>,
    reason: Option<String>,
    watch_mode: Option<&'static str>,
    note: &'static str,
}

async fn control_state(State(pauses): State<PauseState>) -> Json<ControlState> {
    let state = pauses.describe();
    Json(ControlState {
        command: state.command,
        version: state.version,
        timestamp: state.since,
        reason: state.reason,
        watch_mode: state.watch_mode,
        note: "This is the state of one agent; the principal has that of the fleet",
    })
}

/// The same state, under the field names of the principal's `/api/cluster/stats`.
#[derive(Serialize)]
struct Stats {
    watch_mode: Option<&'static str>,
    /// The interval in seconds, or `None` if the agent does not poll.
    polling_interval: Option<u64>,
    current_command: Command,
    current_version: u64,
    last_updated: Option<Timestamp>,
    reason: Option<String>,
}

async fn stats(State(pauses): State<PauseState>) -> Json<Stats> {
    let state = pauses.describe();
    Json(Stats {
        watch_mode: state.watch_mode,
        polling_interval: pauses.settings.polling.map(|interval| interval.as_secs()),
        current_command: state.command,
        current_version: state.version,
        last_updated: state.since,
        reason: state.reason,
    })
}

/// Refuses a request about the whole fleet. The agent does not pass it on, because one cluster must not control the others.
async fn refer_to_principal(uri: Uri) -> Response {
    let message = format!(
        "an agent does not serve {}, because one cluster may not control the fleet: send the request to the principal, or use \
         `tiphys fleet`; /api/agent/pause, /api/agent/resume and /api/agent/shutdown act on this agent alone",
        uri.path()
    );
    refused(StatusCode::NOT_FOUND, &message)
}

/// The query parameters of a command.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Parameters {
    reason: String,
    updated_by: String,
    /// How long a pause lasts. With `None`, it does not expire.
    #[serde(rename = "for")]
    length: Option<String>,
    /// With `resume`, ends the fleet's pauses or its shutdown for this agent alone, instead of a local pause. This is meant for a
    /// lost control plane, and is refused while a principal is connected and a pause of the fleet is active. Other commands
    /// ignore it.
    #[serde(rename = "override")]
    is_override: bool,
}

/// Returns the POST handler that carries out `command`.
fn command(command: Command) -> MethodRouter<PauseState> {
    post(
        move |State(pauses): State<PauseState>,
              Extension(connected): Extension<watch::Receiver<bool>>,
              parameters: Result<Query<Parameters>, QueryRejection>| async move {
            match parameters {
                Ok(Query(parameters)) => run(&pauses, command, parameters, *connected.borrow()),
                Err(error) => refused(StatusCode::BAD_REQUEST, &error.body_text()),
            }
        },
    )
}

/// Carries out a command, and answers with the agent's new state or with an error. An override is refused while the principal is
/// connected and a pause of the fleet is active.
fn run(pauses: &PauseState, command: Command, parameters: Parameters, is_connected: bool) -> Response {
    let Parameters { reason, updated_by, length, is_override } = parameters;
    tracing::info!(command = command.as_str(), reason, updated_by, is_override, "command to this agent");
    if command == Command::Running && is_override {
        if is_connected && pauses.state.lock().fleet.iter().any(|pause| pause.is_paused(clock::now())) {
            return refused(
                StatusCode::CONFLICT,
                "the principal is connected: end the pause by `tiphys fleet resume`",
            );
        }
        pauses.override_pauses();
        return Json(pauses.describe()).into_response();
    }
    let request = Request { reason, updated_by, length, ..Request::default() };
    match pauses.command(command, request) {
        Ok(()) => Json(pauses.describe()).into_response(),
        Err(error @ Invalid::NoSuchPause(_)) => refused(
            StatusCode::NOT_FOUND,
            &format!("{error} at this agent; pauses of the fleet end by `tiphys fleet resume`"),
        ),
        Err(error) => refused(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

/// The body of a response to a command that was refused.
#[derive(Serialize)]
struct ErrorBody<'a> {
    message: &'a str,
    status: &'static str,
}

fn refused(status: StatusCode, message: &str) -> Response {
    (status, Json(ErrorBody { message, status: "error" })).into_response()
}
