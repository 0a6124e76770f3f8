//! Decides which agents have been disconnected for so long that their exports no longer show the health of their
//! services.
//!
//! Marking such exports sends the traffic of other clusters elsewhere, so an outage of the control plane itself must
//! not cause a mark. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_model::AgentName;
use tiphys_model::timing::{AGENT_MAX_BACKOFF, FLEET_RECONNECT_TIME};
use tokio::time::Instant;

/// How long an agent may be disconnected before it counts as lost. One that restarts, or moves to another principal, is
/// back within this time.
const GRACE: Duration = Duration::from_secs(20);
/// The longer time that all agents get to connect after the principal has started, or after none of them could reach
/// it. No further grace period follows, so they get one more backoff than elsewhere.
const GRACE_AFTER_OWN_OUTAGE: Duration = FLEET_RECONNECT_TIME.saturating_add(AGENT_MAX_BACKOFF);

/// Tracks for how long each agent that exports services has been disconnected.
pub(super) struct Outages {
    /// The last time at which the principal had just started, or may have been cut off from its agents.
    own_outage: Instant,
    /// When each agent was last seen connected. It has only the agents that were seen after `own_outage`.
    last_connected: BTreeMap<AgentName, Instant>,
}

impl Outages {
    pub(super) fn new(now: Instant) -> Self {
        Self { own_outage: now, last_connected: BTreeMap::new() }
    }

    /// Starts the grace period of all agents anew. Call this while the principal cannot tell its own outage from
    /// theirs.
    pub(super) fn forget(&mut self, now: Instant) {
        *self = Self::new(now);
    }

    /// Records that the agents of the last [`Self::observe`], which were all connected, have stayed so until now.
    pub(super) fn extend_connections(&mut self, now: Instant) {
        for last_connected in self.last_connected.values_mut() {
            *last_connected = now;
        }
    }

    /// Records which agents are connected now, and returns those whose grace period has run out, each with the time for
    /// which it has not been seen. `exporters` says for each agent whether it is connected.
    pub(super) fn observe(
        &mut self,
        exporters: &BTreeMap<AgentName, bool>,
        now: Instant,
    ) -> Vec<(AgentName, Duration)> {
        self.last_connected.retain(|name, _| exporters.contains_key(name));
        let mut lost = Vec::new();
        for (name, is_connected) in exporters {
            if *is_connected {
                self.last_connected.insert(name.clone(), now);
            }
            let (since, grace) = match self.last_connected.get(name) {
                Some(last_connected) => (*last_connected, GRACE),
                None => (self.own_outage, GRACE_AFTER_OWN_OUTAGE),
            };
            let silence = now - since;
            if silence >= grace {
                lost.push((name.clone(), silence));
            }
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_counts_from_the_end_of_a_quiet_time() {
        let start = Instant::now();
        let exporters = |is_connected| BTreeMap::from([(AgentName::new("a").unwrap(), is_connected)]);
        let mut outages = Outages::new(start);
        assert!(outages.observe(&exporters(true), start).is_empty());

        let left = start + Duration::from_hours(1);
        outages.extend_connections(left);
        assert!(outages.observe(&exporters(false), left + GRACE / 2).is_empty());
        assert_eq!(outages.observe(&exporters(false), left + GRACE).len(), 1);
    }

    #[test]
    fn agents_get_more_time_after_an_outage_of_the_principal() {
        let start = Instant::now();
        let mut outages = Outages::new(start);
        let lost = |outages: &mut Outages, second, is_connected| {
            let exporters = [("a", is_connected), ("b", false)].map(|(name, is)| (name.parse().unwrap(), is));
            let lost = outages.observe(&exporters.into(), start + Duration::from_secs(second));
            lost.iter().map(|(name, _)| name.as_str()).collect::<String>()
        };
        for (second, is_connected, expected) in
            [(5, true, ""), (24, false, ""), (25, false, "a"), (90, true, "b")]
        {
            assert_eq!(lost(&mut outages, second, is_connected), expected, "{second}");
        }
        outages.forget(start + Duration::from_secs(100));
        assert_eq!([189, 190].map(|second| lost(&mut outages, second, false)), ["", "ab"]);
    }
}
