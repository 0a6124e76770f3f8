//! The watches from which the synchronisation learns of changes.

use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use parking_lot::Mutex;
use tiphys_core::model::Kind;
use tiphys_core::model::argocd::label;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_kube::informer::Informer;
use tiphys_kube::kinds;
use tiphys_kube::reflector::{self, ReadStatus, Reflector, Select};
use tiphys_sync::protocol::tracking::Tracking;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, Components, ResourceChange, WaitingFor};
use crate::routing::clusters::{self, MACHINE};
use crate::routing::global_projects::{self, IsRead, Setting};
use crate::sync::inventory::Inventory;
use crate::sync::mirrors::Mirrors;
use crate::sync::outbound::Outbound;

/// Follows the synchronised kinds.
pub(crate) struct ResourceWatch {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) mirrors: Arc<Mirrors>,
    /// Taken when they start.
    pub(crate) informers: Mutex<Vec<Informer>>,
}

#[tonic::async_trait]
impl Component for ResourceWatch {
    async fn watch(&self, all: &Components) {
        let informers = std::mem::take(&mut *self.informers.lock());
        let run = |mut informer: Informer| {
            informer.recorder = self.inventory.agents.event_recorder.recorder();
            let kind = informer.store().kind();
            // They end when they are dropped.
            informer.run(CancellationToken::new(), move |change| {
                if let Some(last) = change.with_void_versions() {
                    self.inventory.digests.remove(&last.key(kind));
                }
                let is_mirror = self.mirrors.claim(kind, &change);
                let change = ResourceChange { kind, change: &change, is_mirror };
                all.iter().for_each(|component| component.on_resource(&change));
            })
        };
        futures::stream::iter(informers).for_each_concurrent(None, run).await;
    }

    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        self.inventory.stores.synced(|_| true, waiting_for).await;
    }
}

/// Follows the settings of Argo CD that change the form of resources: global projects and resource tracking.
pub(crate) struct SettingsWatch {
    client: kube::Client,
    outbound: Arc<Outbound>,
    is_read: watch::Sender<IsRead>,
}

impl SettingsWatch {
    pub(crate) fn new(client: kube::Client, outbound: Arc<Outbound>) -> Self {
        Self { client, outbound, is_read: watch::Sender::new(Err(String::new())) }
    }
}

#[tonic::async_trait]
impl Component for SettingsWatch {
    async fn watch(&self, _: &Components) {
        let Inventory { mapping, global_projects, tracking, agents, .. } = &*self.outbound.inventory;
        let maps = Api::namespaced(self.client.clone(), &mapping.namespace);
        let projects = kinds::api(&self.client, Kind::AppProject, Some(&mapping.namespace));
        let read =
            |map: &ConfigMap| *tracking.write() = Tracking::read(&map.data.clone().unwrap_or_default());
        let changed =
            |former: &Setting, present: &Setting| self.outbound.global_projects_changed(former, present);
        let warn = |problem: &str| {
            tracing::warn!("{problem}");
            agents.recent_errors.record(None, problem);
        };
        global_projects.follow(maps, projects, &self.is_read, read, changed, warn).await;
    }

    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        global_projects::wait_until_read(self.is_read.subscribe(), waiting_for).await;
    }
}

/// Follows Argo CD's cluster Secrets. While it may not, projects know clusters only by the names of their agents, and
/// destination-based mapping holds everything.
pub(crate) struct ClusterWatch {
    secrets: Api<Secret>,
    inventory: Arc<Inventory>,
    status: ReadStatus,
}

impl ClusterWatch {
    pub(crate) fn new(client: kube::Client, inventory: Arc<Inventory>) -> Self {
        let secrets = Api::namespaced(client, &inventory.mapping.namespace);
        Self { secrets, inventory, status: ReadStatus::default() }
    }
}

#[tonic::async_trait]
impl Component for ClusterWatch {
    async fn watch(&self, all: &Components) {
        let read = |secret: Secret| {
            let read = clusters::read(&secret)?;
            if let (Some(agent), name) = &read.0 {
                all.iter().for_each(|it| it.on_cluster_secret(agent, name, Some(&secret.metadata)));
            }
            Some(read)
        };
        let labels = format!("{} in (cluster,{MACHINE})", label::SECRET_TYPE);
        let mut secrets = Reflector::new(self.secrets.clone(), Select::Labels(&labels), read)
            .warning("argocd's names of clusters are unknown or outdated")
            .reporting_to(&self.status);
        loop {
            let Ok(changes) = secrets.changed().await else { continue };
            let changed = self.inventory.mapping.clusters.apply(&changes);
            for reflector::Change { old, new, .. } in changes {
                if let Some(((Some(agent), name), _)) = old.filter(|old| new.is_none_or(|new| new.0 != old.0))
                {
                    all.iter().for_each(|it| it.on_cluster_secret(&agent, &name, None));
                }
            }
            for agent in &changed {
                self.inventory.agents.notify_routing_change();
                all.iter().for_each(|it| it.on_cluster(agent));
            }
        }
    }

    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        self.status.ready(waiting_for).await;
    }
}
