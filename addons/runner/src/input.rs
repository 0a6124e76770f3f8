//! The standard input of a run without a terminal. It comes in pieces with their positions, so that a lost answer does no harm,
//! and a lost connection is never taken for its end.

use std::time::Duration;

use axum::body::Body;
use http::StatusCode;
use tiphys_core::body;
use tiphys_keeper::Control;
use tiphys_runs::runner::{Caller, MAX_INPUT, Taken};
use tokio::time::{Instant, timeout_at};

use crate::reply::{ApiError, Query};
use crate::run::Run;

/// After this time, the answer says how far a slow command has come.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn take(run: &Run, caller: &Caller, query: &Query, piece: Body) -> Result<Taken, ApiError> {
    let conflict = |message: &str| ApiError(StatusCode::CONFLICT, message.to_owned());
    let entry = &run.record.entry;
    if entry.by != caller.user {
        return Err(ApiError(StatusCode::FORBIDDEN, format!("only {} can send input to this run", entry.by)));
    } else if !entry.order.stdin {
        return Err(conflict("the run was started without -i"));
    }
    let from: u64 = query.get("from")?.unwrap_or_default();
    let piece = body::read_limited(body::boxed(piece), MAX_INPUT).await.map_err(ApiError::bad_request)?;
    let ended = || ApiError(StatusCode::GONE, "the command has ended".to_owned());
    let controls = run.controls.as_ref().ok_or_else(ended)?;
    let mut taken = controls.taken.lock().await;
    let (taken, first) = taken
        .as_mut()
        .ok_or_else(|| conflict("the runner has restarted, and cannot tell which input has arrived"))?;
    let sender: String = query.get("sender")?.unwrap_or_default();
    if *first.get_or_insert_with(|| sender.clone()) != sender {
        return Err(ApiError(
            StatusCode::FORBIDDEN,
            "another process has begun to send it; use a new id".to_owned(),
        ));
    } else if from > *taken {
        return Err(conflict(&format!("the input goes on at byte {taken}, not at {from}")));
    }
    let (end, deadline) = (from + piece.len() as u64, Instant::now() + TIMEOUT);
    while *taken < end {
        let rest = &piece[(*taken - from) as usize..];
        tokio::select! {
            written = timeout_at(deadline, controls.write_input(rest)) => match written {
                Ok(length) => *taken += length? as u64,
                Err(_) => return Ok(Taken { bytes: *taken }),
            },
            _ = run.end() => return Err(ended()),
        }
    }
    if query.is_on("end") && *taken == end {
        run.control(Control::EndOfInput).await?;
        tracing::info!(target: "audit", stage = "input", id = %entry.id, user = caller.user, bytes = end);
    }
    Ok(Taken { bytes: *taken })
}
