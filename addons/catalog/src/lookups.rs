//! Counts the answers from other clusters' exports, and brings the counts to the leader. They feed `tiphys topology`.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State as With;
use axum::routing::put;
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::uses::{self, Use, Uses};
use tokio::sync::Notify;

use crate::heartbeats::Heartbeats;
use crate::state::State;

const PATH: &str = "/uses";
/// An open blocking query counts once in this time.
const INTERVAL: Duration = Duration::from_secs(5);

/// The counts that this replica has neither written nor passed on.
#[derive(Default)]
pub(crate) struct Lookups {
    pending: Mutex<Uses>,
    added: Notify,
}

impl Lookups {
    /// Never ends.
    pub(crate) async fn collect(&self, state: &State, heartbeats: &Heartbeats) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let counts = state.read().map(|index| index.take_lookups()).unwrap_or_default();
            let used = |(name, count)| Some((AgentName::new(name).ok()?, Use { count, last: clock::now() }));
            self.add(counts.into_iter().filter_map(used).collect());
            if self.pending.lock().is_empty() || !heartbeats.has_other_leader() {
                continue;
            }
            let pending = std::mem::take(&mut *self.pending.lock());
            if let Err(error) = heartbeats.forward(PATH, &[], json!(pending).to_string().into()).await {
                tracing::debug!(error, "cannot pass look-ups on to the leader; trying again");
                self.add(pending);
            }
        }
    }

    pub(crate) fn add(&self, new: Uses) {
        let mut pending = self.pending.lock();
        merge(&mut pending, new);
        uses::trim(&mut pending, |it| it.last, clock::now());
        self.added.notify_one();
    }

    /// Waits until some are pending.
    pub(crate) async fn take(&self) -> Uses {
        while self.pending.lock().is_empty() {
            self.added.notified().await;
        }
        std::mem::take(&mut self.pending.lock())
    }

    /// For the port that other replicas call.
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let receive = async |With(own): With<Arc<Self>>, Json(new): Json<Uses>| own.add(new);
        Router::new().route(PATH, put(receive)).with_state(self)
    }
}

pub(crate) fn merge(all: &mut Uses, new: Uses) {
    for (agent, Use { count, last }) in new {
        let known = all.entry(agent).or_insert(Use { count: 0, last });
        (known.count, known.last) = (known.count.saturating_add(count), known.last.max(last));
    }
}
