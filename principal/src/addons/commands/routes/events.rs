//! Streams the changes of runs, agents and the runners' sessions (workspaces) as server-sent events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use serde::Serialize;
use serde_json::{Value, json};
use tiphys_model::AgentName;
use tiphys_runs::runner::{Session, SessionState};
use tiphys_runs::{AgentSessions, Name};
use tokio::time::{Instant, sleep};

use crate::addons::commands::Runs;
use crate::endpoint::{Parts, Running, streamed};
use crate::routing::pauses::PauseStatus;

/// How often the agents are checked for a change of their state. It is also the shortest delay between two polls of the runners.
const INTERVAL: Duration = Duration::from_secs(1);

/// The state of each runner's session as it was last reported to the client, by its agent and its name.
type KnownSessions = BTreeMap<(AgentName, Name), Session>;

/// The data of an event of the type `agent`.
#[derive(Serialize)]
struct AgentEvent<'a> {
    name: &'a AgentName,
    state: &'a str,
}

/// The data of an event of the type `session`.
#[derive(Serialize)]
struct SessionEvent<'a> {
    agent: &'a AgentName,
    session: &'a Session,
}

/// Streams an event for each change of a run or of an agent's state and, with the parameter `sessions`, of a session. The
/// stream begins with the state of each agent. It ends if the client reads so slowly that it would miss a change of a run.
pub(super) async fn serve(
    State(parts): State<Parts>,
    Running(runs): Running<Runs>,
    RawQuery(query): RawQuery,
) -> Response {
    let mut parameters = form_urlencoded::parse(query.as_deref().unwrap_or_default().as_bytes());
    let wants_sessions = parameters.any(|(name, value)| name == "sessions" && value != "false");
    let mut session_events = Box::pin(session_events(Arc::clone(&runs)));
    let mut run_changes = runs.store.changes();
    let pauses = Arc::clone(&runs.pauses);

    streamed(&parts, "text/event-stream", |client| async move {
        let mut agent_states = BTreeMap::new();
        let mut ticks = tokio::time::interval(INTERVAL);
        loop {
            // This empty comment keeps the connection alive when nothing has changed.
            let mut text = ":\n\n".to_owned();
            tokio::select! {
                biased;
                _ = ticks.tick() => text += &agent_events(&*pauses, &mut agent_states),
                Some(events) = session_events.next(), if wants_sessions => text += &events,
                run = run_changes.recv() => match run {
                    Ok(run) => text = event("run", &run),
                    Err(_) => return,
                },
            }
            if client.send(Bytes::from(text)).await.is_err() {
                return;
            }
        }
    })
}

/// Formats one server-sent event.
fn event(kind: &str, data: &impl Serialize) -> String {
    let data: Value = json!(data);
    format!("event: {kind}\ndata: {data}\n\n")
}

/// Returns an event for each agent whose state differs from that in `known`, and updates `known`.
fn agent_events(pauses: &dyn PauseStatus, known: &mut BTreeMap<AgentName, &'static str>) -> String {
    let mut events = String::new();
    for (name, state) in pauses.shown_states() {
        let previous = known.insert(name.clone(), state);
        if previous != Some(state) {
            events += &event("agent", &AgentEvent { name: &name, state });
        }
    }
    events
}

/// Polls all runners for their sessions, and yields the events of each poll. The first poll has an event for every session.
fn session_events(runs: Arc<Runs>) -> impl Stream<Item = String> {
    stream::unfold((runs, KnownSessions::new(), Duration::ZERO), async |(runs, mut known, delay)| {
        sleep(delay).await;
        let began = Instant::now();
        let events = changed_sessions(runs.sessions().await, &mut known);
        // The longer a poll takes, the rarer it is repeated, so that a large fleet is asked less often.
        let next_delay = (10 * began.elapsed()).clamp(INTERVAL, 30 * INTERVAL);
        Some((events, (runs, known, next_delay)))
    })
}

/// Returns an event for each session that is new, changed or gone compared with `known`, and updates `known`. The sessions of
/// a runner that has not answered stay as they were.
fn changed_sessions(answers: Vec<AgentSessions>, known: &mut KnownSessions) -> String {
    let mut unseen = std::mem::take(known);
    let mut events = String::new();
    for AgentSessions { agent, sessions, problem } in answers {
        if problem.is_some() {
            known.extend(unseen.extract_if(.., |(owner, _), _| *owner == agent));
        }
        for session in sessions {
            let key = (agent.clone(), session.name.clone());
            if unseen.remove(&key).as_ref() != Some(&session) {
                events += &event("session", &SessionEvent { agent: &agent, session: &session });
            }
            known.insert(key, session);
        }
    }
    for ((agent, _), session) in unseen {
        let gone = Session { state: SessionState::Gone, ..session };
        events += &event("session", &SessionEvent { agent: &agent, session: &gone });
    }
    events
}
