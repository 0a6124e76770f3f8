//! The HTTP routes that pause, resume or shut down this one agent.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Json, Router};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tiphys_core::process::clock;
use tiphys_sync::pause::{Command, Invalid, Request};
use tokio::sync::watch;

use super::PauseState;

/// Returns the routes below `/api/agent`. They check no permissions, so the server has to restrict the callers.
pub(crate) fn pages(pauses: PauseState, connected: watch::Receiver<bool>) -> Router {
    Router::new()
        .route("/api/agent/state", get(async |State(pauses): State<PauseState>| Json(pauses.describe())))
        .route("/api/agent/pause", command(Command::Pause))
        .route("/api/agent/resume", command(Command::Running))
        .route("/api/agent/shutdown", command(Command::Shutdown))
        .layer(Extension(connected))
        .with_state(pauses)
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
