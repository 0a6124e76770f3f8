//! Stores since when each agent is disconnected, and its last outages, so that both survive a restart of the principal.
//!
//! An outage is written once when it has lasted a few seconds, and once when it ends. An agent that reconnects at once, as it
//! does after a renewal of its certificate or a restart of the principal, causes no write.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tiphys_admin::agent_registry::Outage;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::timing::FLEET_RECONNECT_TIME;

use super::AgentRegistry;
use super::state::Edit;

/// How often the sessions are compared with the entries.
const INTERVAL: Duration = Duration::from_secs(2);
/// A disconnection is stored once it has lasted this long.
const MIN_OUTAGE: SignedDuration = SignedDuration::from_secs(3);
/// The time that agents get to come back after the principal's start. Those that take longer count as disconnected since then.
const RETURN_TIME: SignedDuration = SignedDuration::from_secs(FLEET_RECONNECT_TIME.as_secs().cast_signed());

/// An agent's connection, as this principal sees it.
#[derive(Clone, Copy, Debug)]
enum Presence {
    /// The agent has been connected to this principal since this time.
    Here(Timestamp),
    /// The agent is connected to another principal, or may be, because this one cannot reach all others.
    Elsewhere,
    /// The agent's last session has ended at this time.
    Left(Timestamp),
    /// The agent has had no session since this principal started, at this time.
    Unseen(Timestamp),
}

impl AgentRegistry {
    /// Returns since when an agent is disconnected. Returns `None` if it is connected, if it never was, and at first also if its
    /// session has ended while no principal ran.
    pub(crate) fn disconnected_since(&self, name: &AgentName) -> Option<Timestamp> {
        if self.agents.get_connected(name).is_some() {
            return None;
        }
        let seen = self.agents.get(name).and_then(|agent| agent.disconnected_since());
        seen.max(self.entry(name).disconnected)
    }

    /// Returns the last outages of an agent that have ended, the oldest first.
    pub(crate) fn past_outages(&self, name: &AgentName) -> Vec<Outage> {
        self.entry(name).outages
    }

    /// Ends the stored outage of an agent that has connected at this time, if it has one.
    pub(super) fn store_reconnection(&self, name: &AgentName, connected: Timestamp) {
        if let Some(edit) = next_edit(Presence::Here(connected), self.entry(name).disconnected, connected) {
            self.edit(name, edit);
        }
    }

    /// Keeps the entries in line with the sessions. Never returns.
    pub(super) async fn keep_outages_stored(&self) {
        // Each disconnection is stored only once. Otherwise two principals that disagree would overwrite each other for ever.
        let mut stored = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            for (name, edit) in self.due_edits(clock::now()) {
                if let Edit::Disconnect(since) = edit
                    && stored.insert(name.clone(), since) == Some(since)
                {
                    continue;
                }
                self.edit(&name, edit);
            }
        }
    }

    fn due_edits(&self, now: Timestamp) -> Vec<(AgentName, Edit)> {
        let state = self.state.lock();
        let mut edits = Vec::new();
        for (name, entry) in state.entries.iter().filter(|(_, entry)| entry.accepted) {
            if let Some(edit) = next_edit(self.presence(name), entry.disconnected, now) {
                edits.push((name.clone(), edit));
            }
        }
        edits
    }

    fn presence(&self, name: &AgentName) -> Presence {
        let agent = self.agents.get(name);
        if let Some(since) = agent.as_ref().and_then(|agent| agent.connected_since()) {
            return Presence::Here(since);
        }
        if self.agents.get_connected(name).is_some() || !self.agents.sees_all_principals() {
            return Presence::Elsewhere;
        }
        match agent.and_then(|agent| agent.disconnected_since()) {
            Some(ended) => Presence::Left(ended),
            None => Presence::Unseen(self.started),
        }
    }
}

/// Returns the edit that an agent's entry needs, if any. `stored` is the time of disconnection that the entry has.
fn next_edit(presence: Presence, stored: Option<Timestamp>, now: Timestamp) -> Option<Edit> {
    let disconnect_after = |since: Timestamp, delay: SignedDuration| {
        (stored.is_none() && now.duration_since(since) >= delay)
            .then(|| Edit::Disconnect(whole_seconds(since)))
    };
    match presence {
        Presence::Here(connected) => {
            Some(Edit::Reconnect(Outage { since: stored?, until: whole_seconds(connected) }))
        }
        Presence::Elsewhere => None,
        Presence::Left(ended) => disconnect_after(ended, MIN_OUTAGE),
        Presence::Unseen(started) => disconnect_after(started, RETURN_TIME),
    }
}

fn whole_seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_written_when_it_lasts_and_when_it_ends() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let ended = Edit::Reconnect(Outage { since: at(10), until: at(90) });
        for (case, presence, stored, expected) in [
            ("connected", Presence::Here(at(90)), None, None),
            ("back", Presence::Here(at(90)), Some(at(10)), Some(ended)),
            ("at another principal", Presence::Elsewhere, None, None),
            ("back at another principal", Presence::Elsewhere, Some(at(10)), None),
            ("just gone", Presence::Left(at(98)), None, None),
            ("gone", Presence::Left(at(97)), None, Some(Edit::Disconnect(at(97)))),
            ("gone and stored", Presence::Left(at(10)), Some(at(10)), None),
            ("awaited after a start", Presence::Unseen(at(41)), None, None),
            ("not back after a start", Presence::Unseen(at(40)), None, Some(Edit::Disconnect(at(40)))),
            ("gone before the start", Presence::Unseen(at(40)), Some(at(10)), None),
        ] {
            assert_eq!(next_edit(presence, stored, at(100)), expected, "{case}");
        }
    }
}
