//! Changes of runs, agents and sessions, as server-sent events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use serde_json::json;
use tiphys_runs::AgentSessions;
use tiphys_runs::runner::{Session, SessionState};
use tokio::time::{Instant, sleep};

use super::{Parts, streamed};
use crate::commands::Runs;

/// The states of the agents are compared this often.
const INTERVAL: Duration = Duration::from_secs(1);

/// The stream begins with the state of each agent. It ends if the client reads too slowly.
pub(super) async fn serve(State(parts): State<Parts>, RawQuery(query): RawQuery) -> Response {
    let mut options = form_urlencoded::parse(query.as_deref().unwrap_or_default().as_bytes());
    let has_sessions = options.any(|(name, value)| name == "sessions" && value != "false");
    let mut sessions = Box::pin(sessions(Arc::clone(&parts.runs)));
    let (fleet, mut runs) = (Arc::clone(&parts.fleet), parts.runs.store.changes());
    streamed(&parts, "text/event-stream", |events| async move {
        let (mut states, mut ticks) = (BTreeMap::new(), tokio::time::interval(INTERVAL));
        loop {
            // A comment keeps the connection alive.
            let mut text = ":\n\n".to_owned();
            tokio::select! {
                biased;
                _ = ticks.tick() => for entry in fleet.roster() {
                    let state = entry.state();
                    if states.insert(entry.name.clone(), state) != Some(state) {
                        text += &format!("event: agent\ndata: {}\n\n", json!({ "name": entry.name, "state": state }));
                    }
                },
                Some(changes) = sessions.next(), if has_sessions => text += &changes,
                run = runs.recv() => match run {
                    Ok(run) => text = format!("event: run\ndata: {}\n\n", json!(run)),
                    Err(_) => return,
                },
            }
            if events.send(Bytes::from(text)).await.is_err() {
                return;
            }
        }
    })
}

/// Begins with all sessions. Those of a runner that does not answer stay as they were.
fn sessions(runs: Arc<Runs>) -> impl Stream<Item = String> {
    stream::unfold((runs, BTreeMap::new(), Duration::ZERO), async |(runs, mut known, delay)| {
        sleep(delay).await;
        let (began, mut present, mut text) = (Instant::now(), BTreeMap::new(), String::new());
        let mut tell = |agent: &_, session: &Session| {
            text += &format!("event: session\ndata: {}\n\n", json!({ "agent": agent, "session": session }));
        };
        for AgentSessions { agent, sessions, problem } in runs.sessions().await {
            if problem.is_some() {
                present.extend(known.extract_if(.., |(of, _), _| *of == agent));
            }
            for session in sessions {
                let key = (agent.clone(), session.name.clone());
                if known.remove(&key).as_ref() != Some(&session) {
                    tell(&agent, &session);
                }
                present.insert(key, session);
            }
        }
        for ((agent, _), session) in known {
            tell(&agent, &Session { state: SessionState::Gone, ..session });
        }
        // A large fleet is asked less often.
        Some((text, (runs, present, (10 * began.elapsed()).clamp(INTERVAL, 30 * INTERVAL))))
    })
}
