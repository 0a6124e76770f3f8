//! The weight of an edge as a function of time. Pure.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_core::model::AgentName;
use tiphys_core::model::uses::{self, Use, Uses};

/// Weights are counted in hundredths.
const FULL: u64 = 100;
const PER_USE: u64 = 10;
const DECAY: u64 = 5;
const DECAY_SECONDS: u64 = 5;
const PRUNED_BELOW: u64 = 10;

/// The used edges from one agent, by their other ends.
pub(super) type Edges = BTreeMap<AgentName, UsedEdge>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsedEdge {
    /// The last report.
    #[serde(flatten)]
    pub(super) uses: Use,
    /// At the time of the last use.
    weight: u64,
}

/// `joined`: when the later of the two agents has connected. `None` for a pruned edge.
pub(super) fn weight(edge: Option<&UsedEdge>, joined: Option<Timestamp>, now: Timestamp) -> Option<f64> {
    Some(hundredths(edge, joined, now)? as f64 / FULL as f64)
}

fn hundredths(edge: Option<&UsedEdge>, joined: Option<Timestamp>, now: Timestamp) -> Option<u64> {
    let decayed = |(weight, since): (u64, Timestamp)| {
        let seconds = u64::try_from(now.duration_since(since).as_secs()).unwrap_or_default();
        weight.min(FULL).saturating_sub(seconds / DECAY_SECONDS * DECAY)
    };
    let starts = [edge.map(|edge| (edge.weight, edge.uses.last)), joined.map(|joined| (FULL, joined))];
    starts.into_iter().flatten().map(decayed).max().filter(|weight| *weight >= PRUNED_BELOW)
}

/// Adds the uses that a report has beyond the last one. Edges that it lacks stay: the cluster may have lost its counts.
pub(super) fn add(
    edges: &mut Edges,
    report: Uses,
    joined: impl Fn(&AgentName) -> Option<Timestamp>,
    now: Timestamp,
) {
    for (to, Use { count, last }) in report {
        let known = edges.get(&to);
        let new = match known.map_or(0, |known| known.uses.count) {
            before if before == count => continue,
            before => count.checked_sub(before).unwrap_or(count),
        };
        let last = last.min(now);
        let present = hundredths(known, joined(&to).filter(|joined| *joined <= last), last);
        let weight =
            present.map_or(FULL, |weight| weight.saturating_add(new.saturating_mul(PER_USE)).min(FULL));
        edges.insert(to, UsedEdge { uses: Use { count, last }, weight });
    }
    uses::trim(edges, |edge| edge.uses.last, now);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn name(number: usize) -> AgentName {
        AgentName::new(format!("edge-{number}")).unwrap()
    }

    fn report(edges: &mut Edges, to: usize, count: u64, second: i64) {
        add(edges, [(name(to), Use { count, last: at(second) })].into(), |_| Some(at(0)), at(second));
    }

    #[test]
    fn joined_edge_decays_and_is_pruned() {
        let weights = [0, 4, 5, 50, 90, 95].map(|second| weight(None, Some(at(0)), at(second)));
        assert_eq!(weights, [Some(1.0), Some(1.0), Some(0.95), Some(0.5), Some(0.1), None]);
    }

    #[test]
    fn use_adds_a_tenth_and_restores_a_pruned_edge() {
        let mut edges = Edges::new();
        let mut after = |count, second| {
            report(&mut edges, 1, count, second);
            weight(edges.get(&name(1)), Some(at(0)), at(second))
        };
        assert_eq!(
            [after(2, 50), after(2, 55), after(1, 60), after(2, 500)],
            [0.7, 0.65, 0.7, 1.0].map(Some)
        );
    }

    #[test]
    fn of_twelve_edges_the_five_busy_ones_stay() {
        let mut edges = Edges::new();
        for round in 1..=12 {
            (0..5).for_each(|to| report(&mut edges, to, round, round as i64 * 10));
        }
        let left = (0..12).filter(|to| weight(edges.get(&name(*to)), Some(at(0)), at(120)).is_some());
        assert_eq!(left.count(), 5);
    }

    proptest! {
        #[test]
        fn weight_stays_in_range_whatever_is_reported(
            reports in proptest::collection::vec((any::<u64>(), -1000..1000_i64), 1..20),
        ) {
            let mut edges = Edges::new();
            for (now, (count, last)) in (0..).step_by(7).zip(reports) {
                add(&mut edges, [(name(1), Use { count, last: at(last) })].into(), |_| None, at(now));
                let weight = |second| weight(edges.get(&name(1)), None, at(second));
                prop_assert!(weight(now).is_none_or(|weight| (0.1..=1.0).contains(&weight)));
                prop_assert_eq!(weight(now + 95), None);
            }
        }
    }
}
