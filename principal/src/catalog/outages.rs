//! Decides whose exports no longer say anything about the health of their services. Pure.
//!
//! A mark sends the traffic of other clusters elsewhere, so an outage of the control plane itself must not cause one.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_core::model::AgentName;
use tokio::time::Instant;

/// An agent that restarts, or changes to another principal, is back within this time.
const GRACE: Duration = Duration::from_secs(20);
/// The same for all agents after a start of the principal, or after none could reach it.
const RETURN: Duration = Duration::from_secs(90);

pub(super) struct Outages {
    /// The last time at which the principal could not tell.
    blind: Instant,
    /// Agents that have been connected since then need no time to return.
    last_connected: BTreeMap<AgentName, Instant>,
}

impl Outages {
    pub(super) fn new(now: Instant) -> Self {
        Self { blind: now, last_connected: BTreeMap::new() }
    }

    /// The principal cannot tell its own outage from that of its agents.
    pub(super) fn forget(&mut self, now: Instant) {
        *self = Self::new(now);
    }

    /// `exporters` says for each agent whether it is connected. Returns those that are lost, with the time since when.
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
            let (since, limit) =
                self.last_connected.get(name).map_or((self.blind, RETURN), |last| (*last, GRACE));
            lost.extend((now - since >= limit).then(|| (name.clone(), now - since)));
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
