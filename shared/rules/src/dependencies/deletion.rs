//! Decides when a dependency may be deleted.
//!
//! Only deletions that remove the workload have an order. A deletion is only delayed: one that a dependent outlives is carried out.

use jiff::{SignedDuration, Timestamp};
use tiphys_model::argocd::project_of;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Object, ResourceKey};

use super::graph::{Graph, Node};
use super::{Clock, QUIET, Wait};
use crate::pinning::Spec;
use crate::sync::held_spec;
use crate::sync::mirror::{Deletion, Desired};

/// A dependent in another AppProject delays a deletion by at most this much more than [`QUIET`]. It is another team's, which
/// can name any dependency, and can let its own deletion hang. A pod gets as long to stop, by default.
const OTHER_PROJECT_DELAY: SignedDuration = SignedDuration::from_secs(30);

/// How far the deletion of a dependency has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// No plan has seen a deletion that has yet to begin. One that arrives waits for the next plan.
    #[default]
    Unseen,
    /// The deletions of its dependents can arrive until this time. It waits for that, and for the end of those deletions.
    Held {
        until: Timestamp,
    },
    Allowed,
}

impl Stage {
    /// Takes the next step for the dependency with this key. Returns the wait of its deletion, if that has to wait.
    pub(super) fn advance(&mut self, key: &ResourceKey, graph: &Graph, clock: &mut Clock) -> Option<Wait> {
        let node = graph.get(key)?;
        let is_due = matches!(&node.desired, Some(Desired::Absent(deletion)) if has_order(deletion, node.copy.as_deref()));
        if !is_due {
            *self = Self::Unseen;
            return None;
        }
        let until = match *self {
            Self::Unseen => clock.now + QUIET,
            Self::Held { until } => until,
            Self::Allowed => return None,
        };
        // The Applications of a cycle would wait for each other for ever.
        let wait = if node.is_cyclic { None } else { wait_for(node, graph, until, clock) };
        *self = if wait.is_some() { Self::Held { until } } else { Self::Allowed };
        wait
    }
}

/// Returns the wait for those of a node's dependents that are being deleted, or whose deletions can still arrive.
fn wait_for(node: &Node, graph: &Graph, until: Timestamp, clock: &mut Clock) -> Option<Wait> {
    let project = project_of(node.copy.as_ref()?);
    let mut is_any_staying = false;
    for key in &node.dependents {
        let Some(dependent @ Node { copy: Some(copy), .. }) = graph.get(key) else { continue };
        if project_of(copy) != project && !clock.awaits(until + OTHER_PROJECT_DELAY) {
            continue;
        }
        if dependent.wanted().is_none() {
            return Some(Wait::For(format!(
                "its deletion waits for that of {}, which depends on it",
                key.name
            )));
        }
        is_any_staying = true;
    }
    (is_any_staying && clock.awaits(until)).then_some(Wait::Moment)
}

/// Returns true if a deletion removes the workload of this copy, and has not begun.
fn has_order(deletion: &Deletion, copy: Option<&Object>) -> bool {
    !deletion.cascade.is_empty() && copy.is_some_and(|copy| !copy.is_deleting())
}

/// Returns the deletion that may be carried out now, or `None` if it has to wait. `stage` is set if others depend on the Application.
pub(super) fn allowed(
    mut deletion: Deletion,
    existing: Option<&Object>,
    stage: Option<Stage>,
) -> Option<Deletion> {
    if has_order(&deletion, existing) && stage.is_some_and(|stage| stage != Stage::Allowed) {
        return None;
    }
    // The copy gets its original's last spec just before it is deleted. Argo CD must not deploy that in between.
    if existing.is_some_and(held_spec::is_held)
        && let Some(spec) = &mut deletion.spec
    {
        *spec = Spec::manual(spec);
    }
    Some(deletion)
}
