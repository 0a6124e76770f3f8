//! Computes the weight of an edge from its uses and the time. Weights are stored as whole hundredths.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;
use tiphys_model::uses::{self, Use, Uses};

/// The highest weight, which a new edge starts with.
const FULL: u64 = 100;
/// The weight that each look-up adds.
const PER_USE: u64 = 10;
/// The weight that an edge loses every [`DECAY_SECONDS`].
const DECAY: u64 = 5;
const DECAY_SECONDS: u64 = 5;
/// An edge whose weight falls below this is pruned.
const PRUNED_BELOW: u64 = 10;

/// The used edges from one agent, by the agent at their other end.
pub(super) type Edges = BTreeMap<AgentName, UsedEdge>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsedEdge {
    /// The number of look-ups and the time of the last one, from the agent's last report.
    #[serde(flatten)]
    pub(super) uses: Use,
    /// The edge's weight at the time of its last use, in hundredths.
    weight: u64,
}

/// Returns the weight of an edge at `now`, between 0 and 1, or `None` if it is pruned. `edge` is `None` if it was never
/// used. `joined` is when the later of its two agents connected, which gave it the full weight.
pub(super) fn weight(edge: Option<&UsedEdge>, joined: Option<Timestamp>, now: Timestamp) -> Option<f64> {
    Some(hundredths(edge, joined, now)? as f64 / FULL as f64)
}

/// Like [`weight`], in hundredths. The weight left from the last use and that left from joining decay separately, and
/// the higher one counts.
fn hundredths(edge: Option<&UsedEdge>, joined: Option<Timestamp>, now: Timestamp) -> Option<u64> {
    let decayed = |weight: u64, since: Timestamp| {
        let seconds = u64::try_from(now.duration_since(since).as_secs()).unwrap_or_default();
        weight.min(FULL).saturating_sub(seconds / DECAY_SECONDS * DECAY)
    };
    let from_use = edge.map_or(0, |edge| decayed(edge.weight, edge.uses.last));
    let from_joining = joined.map_or(0, |joined| decayed(FULL, joined));
    let weight = from_use.max(from_joining);
    (weight >= PRUNED_BELOW).then_some(weight)
}

/// Reinforces each edge by the look-ups that `report` has beyond the last report. An edge that has no weight left, from an
/// earlier use or from its agents' connecting, gets the full weight. Edges that the report lacks stay, because the cluster may
/// have lost its counts, until they are too old or too many. `joined` returns when the later of an edge's two agents connected.
pub(super) fn add(
    edges: &mut Edges,
    report: Uses,
    joined: impl Fn(&AgentName) -> Option<Timestamp>,
    now: Timestamp,
) {
    for (to, Use { count, last }) in report {
        let known = edges.get(&to);
        let known_count = known.map_or(0, |known| known.uses.count);
        if count == known_count {
            continue;
        }
        // A lower count means that the cluster has begun to count anew.
        let new_uses = count.checked_sub(known_count).unwrap_or(count);

        // The weight is computed for the time of the last use, which the cluster's clock may have put in the future.
        let last = last.min(now);
        let joined_before_use = joined(&to).filter(|joined| *joined <= last);
        let weight = match hundredths(known, joined_before_use, last) {
            Some(weight) => weight.saturating_add(new_uses.saturating_mul(PER_USE)).min(FULL),
            None => FULL,
        };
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
