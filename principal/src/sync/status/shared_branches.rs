//! Warns if the source hydrators of several clusters write to one branch.
//!
//! Argo CD notes in Git that a branch has a commit's manifests. The hydrator that comes second then writes nothing, and its cluster
//! stays at an older commit while it reports `Synced` (`IsHydrated`, Argo CD 3.4 to 3.6).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_model::argocd::HydratedBranch;
use tiphys_model::{AgentName, Object};
use tokio::time::Instant;

use crate::fleet::registry::AgentRegistry;
use crate::sync::spec::inventory::Inventory;

/// How long the result of a search through all Applications is used, before the next status starts a new search.
const MAX_AGE: Duration = Duration::from_secs(10);

/// The agents whose clusters write to each branch.
type Writers = BTreeMap<HydratedBranch, BTreeSet<AgentName>>;

/// Finds the Git branches to which the source hydrators of several clusters write.
#[derive(Debug)]
pub(crate) struct SharedBranches {
    inventory: Arc<Inventory>,
    registry: Arc<AgentRegistry>,
    /// The time and the result of the last search.
    writers: Mutex<Option<(Instant, Writers)>>,
}

impl SharedBranches {
    pub(crate) fn new(inventory: Arc<Inventory>, registry: Arc<AgentRegistry>) -> Self {
        Self { inventory, registry, writers: Mutex::default() }
    }

    /// Returns the warning for an Application from this agent, if another agent's cluster hydrates to the same branch.
    pub(crate) fn warning(&self, agent: &AgentName, incoming: &Object) -> Option<String> {
        let branch = HydratedBranch::of(incoming)?;
        let other = self.add_writer(&branch, agent)?;
        Some(format!(
            "the cluster of agent {other} also hydrates to branch {}, so each commit reaches only one of the clusters: give \
             each cluster a branch of its own",
            branch.name
        ))
    }

    /// Notes that this agent's cluster writes to a branch. Returns another agent whose cluster does, if there is one.
    fn add_writer(&self, branch: &HydratedBranch, agent: &AgentName) -> Option<AgentName> {
        let mut cached = self.writers.lock();
        cached.take_if(|(searched_at, _)| searched_at.elapsed() > MAX_AGE);
        let (_, writers) = cached.get_or_insert_with(|| (Instant::now(), self.find_writers()));
        let agents = writers.entry(branch.clone()).or_default();
        agents.insert(agent.clone());
        agents.iter().find(|other| *other != agent).cloned()
    }

    fn find_writers(&self) -> Writers {
        let mut writers = Writers::new();
        for application in self.inventory.application_store().all() {
            let Some(branch) = HydratedBranch::of(&application) else { continue };
            let agent = self.inventory.agent_running(&application);
            writers.entry(branch).or_default().extend(agent.filter(|agent| self.registry.is_known(agent)));
        }
        writers
    }
}
