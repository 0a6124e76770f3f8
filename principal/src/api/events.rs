//! Changes of runs and agents, as server-sent events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use serde_json::json;

use super::{Parts, streamed};

/// The states of the agents are compared this often.
const INTERVAL: Duration = Duration::from_secs(1);

/// The stream begins with the state of each agent. It ends if the client reads too slowly.
pub(super) async fn serve(State(parts): State<Parts>) -> Response {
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
