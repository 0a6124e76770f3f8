//! Turns the places of the agents into lines about those that have reconnected. Pure.

use std::collections::BTreeMap;
use std::time::Instant;

use super::role::{Role, capitalised};

#[derive(Default)]
pub(super) struct Moves(BTreeMap<String, Place>);

enum Place {
    At(Role),
    DisconnectedSince(Instant),
}

impl Moves {
    /// Takes each agent with its principal. Agents that arrive together share a line.
    pub(super) fn update(&mut self, places: &[(&str, Option<&Role>)], now: Instant) -> Vec<String> {
        let mut arrivals: BTreeMap<(&Role, Option<Instant>), Vec<String>> = BTreeMap::new();
        for &(agent, principal) in places {
            let before = self.0.remove(agent);
            let lost = match before {
                Some(Place::DisconnectedSince(since)) => Some(since),
                Some(Place::At(_)) | None => None,
            };
            let Some(principal) = principal else {
                self.0.insert(agent.to_owned(), Place::DisconnectedSince(lost.unwrap_or(now)));
                continue;
            };
            if before.is_some_and(|before| !matches!(before, Place::At(same) if same == *principal)) {
                arrivals.entry((principal, lost)).or_default().push(capitalised(agent));
            }
            self.0.insert(agent.to_owned(), Place::At(principal.clone()));
        }
        let line = |((principal, lost), agents): ((&Role, Option<Instant>), Vec<String>)| {
            let after = lost.map(|lost| format!(" after {:.1} s", now.duration_since(lost).as_secs_f64()));
            format!("{}: at {principal}{}", agents.join(", "), after.unwrap_or_default())
        };
        arrivals.into_iter().map(line).collect()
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
