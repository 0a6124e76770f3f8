//! Simulated agents whose clusters deploy each spec at once, and are healthy.

use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::rollouts;

pub struct Deployments {
    /// The commit that the branch points to.
    pub head: AtomicU32,
    /// The commit that each agent is pinned to, and when it was told.
    pins: Vec<Mutex<Option<(u32, Instant)>>>,
}

impl Deployments {
    pub fn new(agents: usize) -> Self {
        Self { head: AtomicU32::new(0), pins: std::iter::repeat_with(Mutex::default).take(agents).collect() }
    }

    /// Returns the status that the agent reports.
    pub(super) fn deploy(&self, agent: usize, spec: &Value) -> Value {
        let (head, mut known) = (self.head.load(Ordering::Relaxed), self.pins[agent].lock());
        if let Some(pin) = rollouts::pin(spec).filter(|pin| known.is_none_or(|(known, _)| known != *pin)) {
            *known = Some((pin, Instant::now()));
        }
        rollouts::status(spec, head, rollouts::due(spec, head), "Healthy")
    }

    /// When an agent was pinned to this commit, if that was its last pin.
    pub fn told(&self, agent: usize, commit: u32) -> Option<Instant> {
        self.pins[agent].lock().filter(|(pin, _)| *pin == commit).map(|(_, when)| when)
    }
}
