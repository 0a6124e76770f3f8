//! The leaves of the hash tree of the specs that an agent must have.
//!
//! To find an agent's AppProjects and repositories, all of the fleet's have to be matched against it, and each AppProject has to
//! be rewritten for its cluster. These leaves are therefore kept from one resync to the next, until one of their [`Inputs`]
//! changes. An outdated leaf could not destroy anything, because the present originals decide about each repair.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_model::{Kind, Object};
use tiphys_rules::sync::resync::tree::Leaf;
use tiphys_sync::session::features::Features;
use tokio::time::Instant;

use super::Inventory;
use crate::fleet::sessions::Agent;
use crate::routing::used_urls::UsedUrls;
use crate::sync::SyncState;

/// The kinds whose leaves are kept. The others are found without a search, or each agent gets nearly all of their objects.
const KEPT_KINDS: [Kind; 3] = [Kind::AppProject, Kind::Repository, Kind::Settings];
/// Kept leaves are computed again after this time in any case. An input may have changed while they were computed, and have
/// changed back since.
const MAX_AGE: Duration = Duration::from_mins(15);

/// Everything that the leaves of the [`KEPT_KINDS`] depend on, and that can change while the principal runs.
#[derive(Debug, Default, PartialEq)]
struct Inputs {
    /// The sum of the revisions of the kinds' stores, the global projects, the clusters and the used URLs. Each of them only
    /// grows, so the sum changes with any of them.
    revision: u64,
    features: Features,
    /// The AppProjects with an Application that calls the agent's cluster `in-cluster`.
    called_in_cluster: BTreeSet<String>,
    /// An empty AppProject with the sync windows that the principal adds for the agent's pauses.
    windows: Value,
}

#[derive(Debug)]
struct Computed {
    inputs: Inputs,
    time: Instant,
    leaves: Vec<Leaf>,
}

/// One agent's leaves of the [`KEPT_KINDS`].
#[derive(Debug, Default)]
pub(crate) struct KeptLeaves(Mutex<Option<Computed>>);

impl KeptLeaves {
    /// Returns the kept leaves if they were computed for these inputs within [`MAX_AGE`]. Otherwise it computes and keeps new
    /// ones.
    fn get(&self, inputs: Inputs, now: Instant, compute: impl FnOnce() -> Vec<Leaf>) -> Vec<Leaf> {
        if let Some(kept) = &*self.0.lock()
            && kept.inputs == inputs
            && now.duration_since(kept.time) < MAX_AGE
        {
            return kept.leaves.clone();
        }
        let leaves = compute();
        *self.0.lock() = Some(Computed { inputs, time: now, leaves: leaves.clone() });
        leaves
    }
}

impl Inventory {
    /// Returns a leaf for each original that the agent must have a copy of, with the digest that a correct copy has.
    pub(crate) fn spec_leaves(&self, agent: &Agent) -> Vec<Leaf> {
        let state = agent.state::<SyncState>();
        let compute = || self.compute_leaves(agent, |kind| KEPT_KINDS.contains(&kind));
        let mut leaves = state.kept_leaves.get(self.inputs(agent), Instant::now(), compute);
        leaves.extend(self.compute_leaves(agent, |kind| !KEPT_KINDS.contains(&kind)));
        leaves
    }

    fn compute_leaves(&self, agent: &Agent, is_wanted: impl Fn(Kind) -> bool) -> Vec<Leaf> {
        let mut leaves = Vec::new();
        for kind in Kind::ALL.into_iter().filter(|kind| is_wanted(*kind) && agent.gets(*kind)) {
            for original in self.originals_of_kind(kind, &agent.name) {
                let digest = self.spec_digest(agent, kind, &original);
                leaves.push(self.leaf(kind, &original, digest));
            }
        }
        leaves
    }

    fn inputs(&self, agent: &Agent) -> Inputs {
        let stores: u64 = KEPT_KINDS.into_iter().map(|kind| self.stores.of(kind).revision()).sum();
        let used_urls = self.mapping.used_urls.as_ref().map_or(0, UsedUrls::revision);
        let mut empty_project = Object { data: json!({"spec": {}}), ..Object::default() };
        self.windows.add_to(agent, &mut empty_project);
        Inputs {
            revision: stores + self.global_projects.revision() + self.mapping.clusters.revision() + used_urls,
            features: agent.features(),
            called_in_cluster: self.projects_called_in_cluster(agent),
            windows: empty_project.data,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn leaves_are_computed_only_for_other_inputs_or_when_old() {
        let kept = KeptLeaves::default();
        let start = Instant::now();
        let computations = Cell::new(0);
        let compute = || {
            computations.set(computations.get() + 1);
            Vec::new()
        };
        let minute = Duration::from_mins(1);
        for (revision, elapsed, expected) in [
            (1, Duration::ZERO, 1),
            (1, minute, 1),
            (2, minute, 2),
            (2, MAX_AGE, 2),
            (2, MAX_AGE + minute, 3),
        ] {
            kept.get(Inputs { revision, ..Inputs::default() }, start + elapsed, compute);
            assert_eq!(computations.get(), expected, "revision {revision} after {elapsed:?}");
        }
    }
}
