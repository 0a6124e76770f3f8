//! Decides whether agents delete copies that the control plane has no original for.
//!
//! A copy is deleted if its original was deleted, or if users withdrew the original from the agent. An original can
//! also be missing because an option, a label or the mapping excludes it, because the control plane is new or restored
//! from a backup, or because the agent uses another agent's certificate. Then the copy is held: comparisons count it as
//! correct, and it is listed with the reason until the original is back or a person confirms the deletion.

mod config_maps;
mod decisions;
mod worker;

use std::sync::Arc;

use tiphys_shared::kube::informer::Change;
use tiphys_shared::model::cluster_claims::ClusterClaims;
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{AgentName, Kind};
use tokio_util::sync::CancellationToken;

use self::config_maps::DeletionStore;
use crate::agents::SessionHandle;
use crate::component::{Component, ResourceChange, WaitingFor};
use crate::metrics::Metrics;
use crate::sync::destinations::Destinations;
use crate::sync::inventory::Inventory;
use crate::sync::outbound::Outbound;
use crate::sync::removals::Removals;

pub(crate) struct Deletions {
    inventory: Arc<Inventory>,
    removals: Arc<Removals>,
    outbound: Arc<Outbound>,
    destinations: Arc<Destinations>,
    store: DeletionStore,
    metrics: Arc<Metrics>,
    /// A label selector is set, so originals without these labels are missing in the stores.
    is_selective: bool,
}

#[tonic::async_trait]
impl Component for Deletions {
    async fn ready(&self, _: WaitingFor<'_>) {
        self.load().await;
    }

    async fn run(&self, cancel: CancellationToken) {
        self.work(cancel).await;
    }

    fn on_resource(&self, &ResourceChange { kind, change, is_mirror }: &ResourceChange<'_>) {
        if !is_mirror && kind.merged_entries().is_none() {
            self.removals.original_changed(kind, change, self.inventory.stores.of(kind).is_listing());
            self.count_for_absent(kind, change);
        }
    }

    fn on_cluster(&self, agent: &AgentName) {
        let clusters = &self.inventory.mapping.clusters;
        if clusters.has(agent) {
            self.removals.cluster_changed(agent, clusters.names_by_secret(agent));
        }
    }

    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        let agents = &self.inventory.agents;
        let is_connected =
            |name: &AgentName| agents.get(name).is_some_and(|agent| agent.connected_since().is_some());
        self.removals.accepted(&session.agent.name, claims, is_connected);
    }
}

impl Deletions {
    pub(crate) fn new(client: kube::Client, outbound: Arc<Outbound>, is_selective: bool) -> Self {
        let (inventory, removals) = (Arc::clone(&outbound.inventory), Arc::clone(&outbound.removals));
        Self {
            store: DeletionStore {
                client,
                inventory: Arc::clone(&inventory),
                removals: Arc::clone(&removals),
            },
            destinations: Arc::clone(&outbound.destinations),
            metrics: Arc::clone(&outbound.metrics),
            inventory,
            removals,
            outbound,
            is_selective,
        }
    }

    /// Has the deletion of an Application decided whose agent has not connected since this process started, so that the
    /// deletion limit counts it.
    fn count_for_absent(&self, kind: Kind, change: &Change) {
        let object = change.object();
        let is_deleted = matches!(change, Change::Deleted(_)) || object.is_deleting();
        if kind == Kind::Application
            && is_deleted
            && let Some(owner) = self.inventory.mapping.owner_of_original(object)
            && self.inventory.agents.get(&owner).is_none()
        {
            self.removals.ask_about_seen(&owner, object, kind);
        }
    }
}
