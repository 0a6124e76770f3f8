//! Commands for one agent over HTTP.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tiphys_shared::protocol::fleet::{Command, Invalid, Request};

use super::PauseState;

/// Any caller of these may change the agent's state.
pub(crate) fn pages(fleet: PauseState) -> Router {
    Router::new()
        .route("/api/agent/state", get(async |State(fleet): State<PauseState>| Json(fleet.describe())))
        .route("/api/agent/pause", command(Command::Pause))
        .route("/api/agent/resume", command(Command::Running))
        .route("/api/agent/shutdown", command(Command::Shutdown))
        .with_state(fleet)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Parameters {
    reason: String,
    updated_by: String,
    #[serde(rename = "for")]
    length: Option<String>,
    /// Wakes an agent that has shut down, although the principal has not ended the shutdown.
    #[serde(rename = "override")]
    is_override: bool,
}

fn command(command: Command) -> MethodRouter<PauseState> {
    post(
        move |State(fleet): State<PauseState>, parameters: Result<Query<Parameters>, QueryRejection>| async move {
            match parameters {
                Ok(Query(parameters)) => run(&fleet, command, parameters),
                Err(error) => refused(StatusCode::BAD_REQUEST, &error.body_text()),
            }
        },
    )
}

fn run(fleet: &PauseState, command: Command, parameters: Parameters) -> Response {
    let Parameters { reason, updated_by, length, is_override } = parameters;
    tracing::info!(command = command.as_str(), reason, updated_by, is_override, "command to this agent");
    if command == Command::Running && is_override {
        fleet.awake.cancel();
        return Json(fleet.describe()).into_response();
    }
    let request = Request { reason, updated_by, length, ..Request::default() };
    match fleet.command(command, request) {
        Ok(()) => Json(fleet.describe()).into_response(),
        Err(error @ Invalid::NoSuchPause(_)) => refused(
            StatusCode::NOT_FOUND,
            &format!("{error} at this agent; pauses of the fleet end by `tiphys fleet resume`"),
        ),
        Err(error) => refused(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

fn refused(status: StatusCode, message: &str) -> Response {
    (status, Json(json!({ "status": "error", "message": message }))).into_response()
}
