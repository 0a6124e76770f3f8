//! Computes the difference between two lists of edges, for the log.

use std::collections::BTreeMap;

use tiphys_admin::topology::Edge;
use tiphys_model::AgentName;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EdgeChange {
    Created,
    /// The edge was used again, or its weight has risen.
    Reinforced,
    Decayed,
    /// The edge's weight has decayed so far that it is no longer listed.
    Pruned,
    /// One of the edge's agents has disconnected, or the agent at its start has moved to another principal.
    Removed,
}

/// Returns each edge that differs between the two lists, with the kind of its change. An edge that is gone is returned
/// as it was in `before`; it counts as pruned if `could_exist` says that its agents are still connected, and as removed
/// otherwise.
pub(super) fn between<'a>(
    before: &'a [Edge],
    after: &'a [Edge],
    could_exist: impl Fn(&Edge) -> bool,
) -> Vec<(EdgeChange, &'a Edge)> {
    let ends = |edge: &'a Edge| (&edge.from, &edge.to);
    let mut gone: BTreeMap<(&AgentName, &AgentName), &Edge> =
        before.iter().map(|edge| (ends(edge), edge)).collect();
    let mut changes = Vec::new();
    for edge in after {
        let change = match gone.remove(&ends(edge)) {
            None => EdgeChange::Created,
            Some(old) if edge.last_used > old.last_used || edge.weight > old.weight => EdgeChange::Reinforced,
            Some(old) if edge.weight < old.weight => EdgeChange::Decayed,
            Some(_) => continue,
        };
        changes.push((change, edge));
    }
    for edge in gone.into_values() {
        let change = if could_exist(edge) { EdgeChange::Pruned } else { EdgeChange::Removed };
        changes.push((change, edge));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_change_is_told_apart() {
        let name = |name: &str| AgentName::new(name).unwrap();
        let edge = |(to, weight)| Edge { from: name("a"), to: name(to), weight, last_used: None };
        let before = [("same", 1.0), ("used", 0.5), ("idle", 0.5), ("weak", 0.1), ("left", 1.0)].map(edge);
        let after = [("same", 1.0), ("used", 0.6), ("idle", 0.45), ("new", 1.0)].map(edge);
        let changes = between(&before, &after, |edge| edge.to != name("left"));
        assert_eq!(
            changes.iter().map(|(change, edge)| (*change, edge.to.as_str())).collect::<Vec<_>>(),
            [
                (EdgeChange::Reinforced, "used"),
                (EdgeChange::Decayed, "idle"),
                (EdgeChange::Created, "new"),
                (EdgeChange::Removed, "left"),
                (EdgeChange::Pruned, "weak"),
            ]
        );
    }
}
