//! The difference between two views of the topology, for the log. Pure.

use std::collections::BTreeMap;

use tiphys_admin::topology::Edge;
use tiphys_core::model::AgentName;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Created,
    Reinforced,
    Decayed,
    Pruned,
    /// One of its agents has disconnected, or its source has moved to another principal.
    Removed,
}

/// `could_exist` tells whether the agents of an edge are still there. Edges that are gone come with their last weight.
pub(super) fn between<'a>(
    before: &'a [Edge],
    after: &'a [Edge],
    could_exist: impl Fn(&Edge) -> bool,
) -> Vec<(Change, &'a Edge)> {
    let ends = |edge: &'a Edge| (&edge.from, &edge.to);
    let mut gone: BTreeMap<(&AgentName, &AgentName), &Edge> =
        before.iter().map(|it| (ends(it), it)).collect();
    let mut changes = Vec::new();
    for edge in after {
        let change = match gone.remove(&ends(edge)) {
            None => Change::Created,
            Some(old) if edge.last_used > old.last_used || edge.weight > old.weight => Change::Reinforced,
            Some(old) if edge.weight < old.weight => Change::Decayed,
            Some(_) => continue,
        };
        changes.push((change, edge));
    }
    let end = |edge| if could_exist(edge) { Change::Pruned } else { Change::Removed };
    changes.extend(gone.into_values().map(|edge| (end(edge), edge)));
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
                (Change::Reinforced, "used"),
                (Change::Decayed, "idle"),
                (Change::Created, "new"),
                (Change::Removed, "left"),
                (Change::Pruned, "weak"),
            ]
        );
    }
}
