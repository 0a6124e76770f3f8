//! Remembers which principal each agent is connected to, and describes the agents that have reconnected.

use std::collections::BTreeMap;
use std::time::Instant;

use super::role::{Role, capitalised};

/// The last known connection of each agent, by the agent's name.
#[derive(Default)]
pub(super) struct Moves(BTreeMap<String, Place>);

/// The principal that an agent was last seen connected to, or since when it has been disconnected.
enum Place {
    At(Role),
    DisconnectedSince(Instant),
}

impl Moves {
    /// Records each agent's present principal, or `None` if it is disconnected. Returns lines about the agents that have
    /// reconnected or changed their principal. Agents that left and arrived together share a line.
    pub(super) fn update(&mut self, places: &[(&str, Option<&Role>)], now: Instant) -> Vec<String> {
        // The key is the new principal, and since when the agents were disconnected.
        let mut arrivals: BTreeMap<(&Role, Option<Instant>), Vec<String>> = BTreeMap::new();
        for &(agent, principal) in places {
            let before = self.0.remove(agent);
            let lost_at = match before {
                Some(Place::DisconnectedSince(since)) => Some(since),
                Some(Place::At(_)) | None => None,
            };
            let Some(principal) = principal else {
                self.0.insert(agent.to_owned(), Place::DisconnectedSince(lost_at.unwrap_or(now)));
                continue;
            };
            let has_arrived = match &before {
                Some(Place::At(former)) => former != principal,
                Some(Place::DisconnectedSince(_)) => true,
                // An agent that is seen for the first time has not moved.
                None => false,
            };
            if has_arrived {
                arrivals.entry((principal, lost_at)).or_default().push(capitalised(agent));
            }
            self.0.insert(agent.to_owned(), Place::At(principal.clone()));
        }

        let mut lines = Vec::new();
        for ((principal, lost_at), agents) in arrivals {
            let after = match lost_at {
                Some(lost_at) => format!(" after {:.1} s", now.duration_since(lost_at).as_secs_f64()),
                None => String::new(),
            };
            lines.push(format!("{}: at {principal}{after}", agents.join(", ")));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn agents_that_reconnect_together_share_a_line() {
        let (one, two) = (Some(&Role::Principal(1)), Some(&Role::Principal(2)));
        let (mut moves, start) = (Moves::default(), Instant::now());
        let mut update = |milliseconds, [sales, support, fraud]: [Option<&Role>; 3]| {
            let places = [("sales", sales), ("support", support), ("fraud", fraud)];
            moves.update(&places, start + Duration::from_millis(milliseconds)).join("; ")
        };
        assert_eq!(update(0, [one, two, one]), "");
        assert_eq!(update(1000, [None, two, None]), "");
        assert_eq!(update(1100, [None, two, None]), "");
        assert_eq!(update(1200, [two, two, two]), "Sales, Fraud: at Principal 2 after 0.2 s");
        assert_eq!(update(2200, [two, one, two]), "Support: at Principal 1");
    }
}
