//! Decides whether agents delete copies that the control plane has no original for.
//!
//! A copy is deleted if its original was deleted, or if users withdrew the original from the agent. An original can
//! also be missing because an option, a label or the mapping excludes it, because the control plane is new or restored
//! from a backup, or because the agent uses another agent's certificate. Then the copy is held: comparisons count it as
//! correct, and it is listed with the reason until the original is back or a person confirms the deletion.

mod conditions;
mod config_maps;
mod decisions;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::Change;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::config_maps::DeletionStore;
use self::decisions::own_limit;
use crate::agents::SessionHandle;
use crate::component::{Component, ResourceChange, WaitingFor};
use crate::metrics::Metrics;
use crate::sync::destinations::Destinations;
use crate::sync::inventory::Inventory;
use crate::sync::outbound::Outbound;
use crate::sync::removals::Removals;

/// The limit of a deleted AppProject is kept at least this long.
const FORMER_LIMIT_TIME: Duration = Duration::from_secs(600);

pub(crate) struct Deletions {
    inventory: Arc<Inventory>,
    removals: Arc<Removals>,
    outbound: Arc<Outbound>,
    destinations: Arc<Destinations>,
    store: DeletionStore,
    metrics: Arc<Metrics>,
    /// A label selector is set, so originals without these labels are missing in the stores.
    is_selective: bool,
    /// Applications whose condition about a held deletion may be outdated.
    conditions: WorkQueue<ResourceKey, AgentName>,
    /// The own limits of AppProjects that were deleted, and when: their Applications may follow them.
    former_limits: Mutex<BTreeMap<String, (usize, Instant)>>,
}

#[tonic::async_trait]
impl Component for Deletions {
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        self.load(waiting_for).await;
        // Their destinations may have been unknown when they were listed.
        let applications = self.inventory.stores.applications().all().into_iter();
        let deleting =
            applications.filter(|it| it.is_deleting() && !self.inventory.is_mirror(Kind::Application, it));
        deleting.for_each(|original| self.on_deletion(Kind::Application, &original));
    }

    async fn run(&self, cancel: CancellationToken) {
        tokio::join!(self.work(cancel.clone()), self.write_conditions(cancel));
    }

    fn on_resource(&self, &ResourceChange { kind, change, is_mirror }: &ResourceChange<'_>) {
        if !is_mirror && kind.merged_entries().is_none() {
            self.removals.original_changed(kind, change, self.inventory.stores.of(kind).is_listing());
            match change {
                Change::Deleted(last) => self.on_deletion(kind, last),
                Change::Applied { new, .. } if kind == Kind::Application && new.is_deleting() => {
                    self.on_deletion(kind, new)
                }
                Change::Applied { new, .. }
                    if kind == Kind::AppProject && own_limit(new).is_some_and(|it| it.is_err()) =>
                {
                    self.inventory.agents.event_recorder.invalid_deletion_limit(new);
                }
                Change::Applied { .. } => {}
            }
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
    fn keep_limit(&self, project: &Object) {
        let mut limits = self.former_limits.lock();
        limits.retain(|name, (_, since)| name != project.name() && since.elapsed() < FORMER_LIMIT_TIME);
        if let Some(Ok(limit)) = own_limit(project) {
            limits.insert(project.name().to_owned(), (limit, Instant::now()));
        }
    }

    /// Has a deletion decided now, with the others, although its agent has not connected since this process started. Otherwise
    /// a cluster that is off would escape the limit. Of an AppProject, only its limit is kept.
    fn on_deletion(&self, kind: Kind, original: &Object) {
        let agent = match kind {
            // A namespace that is served may also be one for the control plane's own Argo CD.
            Kind::Application => self.inventory.mapping.owner_of_original(original).filter(|agent| {
                self.destinations.registry.is_known(agent)
                    || !self.inventory.mapping.is_for_direct_cluster(original)
            }),
            // One is enough, because the decision is about the original.
            Kind::Repository => {
                let mut listed = self.destinations.registry.listed().into_iter();
                let found = listed
                    .find(|(name, agent)| agent.is_none() && self.inventory.concerns(kind, original, name));
                found.map(|(name, _)| name)
            }
            Kind::AppProject => return self.keep_limit(original),
            Kind::GpgKey | Kind::FleetKeys | Kind::KnownHosts | Kind::TlsCerts | Kind::Settings => None,
        };
        if let Some(agent) = agent.filter(|agent| self.inventory.agents.get(agent).is_none()) {
            self.removals.ask_about_seen(&agent, original, kind);
        }
    }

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
            conditions: WorkQueue::default(),
            former_limits: Mutex::default(),
        }
    }
}
