//! The list of the principal's components.

use std::sync::Arc;

use kube::Api;
use tiphys_core::model::AgentName;
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::{Informer, Stores};
use tiphys_sync::session::topic::Heartbeat;

use crate::ControlPlaneConfig;
use crate::agents::Agents;
use crate::catalog::Catalog;
use crate::cluster_info::facts::ClusterSecrets;
use crate::cluster_info::{ClusterReports, ClusterViewWriter};
use crate::component::{Component, Components, PlainTopic};
use crate::feed::Feed;
use crate::kafka::{FeedQueue, Kafka};
use crate::metrics::Metrics;
use crate::pause::PauseController;
use crate::redis_proxy::remote::RedisTopic;
use crate::registry::AgentRegistry;
use crate::repo_server::{Originals, RepoServer};
use crate::resource_proxy::argocd_agent::ApiAnswers;
use crate::rollouts::{HoldState, Rollouts};
use crate::routing::clusters::Clusters;
use crate::routing::mapping::Mapping;
use crate::routing::used_urls::UsedUrls;
use crate::sync::Synchronizer;
use crate::sync::admission::Admission;
use crate::sync::deletions::Deletions;
use crate::sync::destinations::Destinations;
use crate::sync::foreign_writes::ForeignWrites;
use crate::sync::inventory::Inventory;
use crate::sync::mirrors::Mirrors;
use crate::sync::outages::Outages;
use crate::sync::outbound::Outbound;
use crate::sync::project_finalizer::ProjectFinalizer;
use crate::sync::removals::Removals;
use crate::sync::requests::Requests;
use crate::sync::resync::Resync;
use crate::sync::shared_branches::SharedBranches;
use crate::sync::sources::{ClusterWatch, ResourceWatch, SettingsWatch};
use crate::topology::Topology;

/// All components, and direct handles of those that the rest of `app` calls.
pub(crate) struct Assembly {
    pub(crate) components: Components,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) registry: Arc<AgentRegistry>,
    pub(crate) admission: Admission,
    pub(crate) pauses: Arc<PauseController>,
    pub(crate) rollouts: Arc<Rollouts>,
    pub(crate) topology: Arc<Topology>,
}

/// Creates the inventory, and returns it with the informers that fill its stores once they are run.
fn inventory(
    config: &ControlPlaneConfig,
    agents: Arc<Agents>,
    holds: Arc<HoldState>,
) -> (Inventory, Vec<Informer>) {
    let ControlPlaneConfig { client, namespace, sync, catalog, .. } = config;
    let (stores, informers) =
        Stores::watch(client, namespace, None, sync.label_selector.as_deref(), *catalog);
    let mapping = Mapping {
        namespace: namespace.clone(),
        allowed: sync.allowed_namespaces.clone(),
        by_destination: sync.destination_based_mapping,
        ignores_destinations: sync.ignore_destinations,
        used_urls: sync.unscoped_repositories.then(UsedUrls::default),
        rendered: config.repo_server.iter().flat_map(|repo_server| repo_server.agents.clone()).collect(),
        clusters: Clusters::unread(),
    };
    let namespaces = sync.namespace_creation.clone();
    (Inventory::new(client.clone(), stores, mapping, namespaces, agents, holds), informers)
}

/// Creates all components of a principal, connects them with each other, and puts them in order. Nothing is started
/// yet. `principal_uid` identifies the control plane.
pub(super) fn assemble(
    config: &ControlPlaneConfig,
    principal_uid: String,
    agents: &Arc<Agents>,
    metrics: &Arc<Metrics>,
    tasks: &Tasks,
) -> Assembly {
    let ControlPlaneConfig { client, namespace, sync, catalog, .. } = config;
    let holds = Arc::new(HoldState::default());
    let (inventory, informers) = inventory(config, agents.clone(), holds.clone());
    let inventory = Arc::new(inventory);
    let clusters = &inventory.mapping().clusters;

    // The registry of agents.
    let maps = Api::namespaced(client.clone(), namespace);
    let applications = inventory.applications();
    let with_applications = move || applications.all().map(|(agent, _)| agent).collect();
    let registry = Arc::new(AgentRegistry::new(maps, agents.clone(), clusters.clone(), with_applications));

    // The parts that synchronise resources.
    let removals = Arc::new(Removals::new(sync.deletion_limit));
    let destinations = Arc::new(Destinations::new(inventory.clone(), removals.clone(), registry.clone()));
    let outbound =
        Arc::new(Outbound::new(inventory.clone(), removals.clone(), destinations.clone(), metrics.clone()));
    let foreign_writes = Arc::new(ForeignWrites::new(inventory.clone()));
    let mirrors = Arc::new(Mirrors::new(outbound.clone(), foreign_writes.clone()));
    let requests = Arc::new(Requests::new(outbound.clone()));
    let outages = Arc::new(Outages::new(inventory.clone(), registry.clone(), sync.disconnect_grace_period));

    // Pauses and rollouts, which hold changes back.
    let sender = outbound.clone();
    let send_projects = move |agent: &AgentName| sender.send_projects(agent);
    let pauses = Arc::new(PauseController::new(
        client.clone(),
        namespace,
        registry.clone(),
        metrics.clone(),
        send_projects,
    ));
    let queue = config.kafka.as_ref().map(|_| Arc::new(FeedQueue::new(metrics.clone())));
    let feed = queue.clone().map(|queue| queue as Arc<dyn Feed>);
    let applications = inventory.applications();
    let rollouts = Arc::new(Rollouts::new(
        client,
        holds.clone(),
        applications,
        agents.clone(),
        pauses.clone(),
        feed.clone(),
        metrics.clone(),
    ));

    let synchronizer = Synchronizer {
        inventory: inventory.clone(),
        removals: removals.clone(),
        outbound: outbound.clone(),
        mirrors: mirrors.clone(),
        requests: requests.clone(),
        outages: outages.clone(),
        resync: Resync::new(outbound.clone()),
        shared_branches: SharedBranches::new(inventory.clone(), registry.clone()),
        principal_uid: principal_uid.clone(),
        resync_interval: sync.resync_interval,
    };

    // The features that report on clusters, and the one that renders manifests for them.
    let writer = config
        .cluster_view
        .clone()
        .map(|view| ClusterViewWriter::new(view, agents.clone(), clusters.clone()));
    let cluster_info = ClusterReports { agents: agents.clone(), writer };
    let redis = config.cluster_view.as_ref().map(|view| view.redis.clone());
    let topology = Arc::new(Topology::new(registry.clone(), redis, feed.clone(), *catalog, tasks.clone()));
    let of_projects = inventory.clone();
    let originals = Originals {
        applications: inventory.applications(),
        projects: Box::new(move |name| of_projects.project(name)),
        holds,
    };
    let repo_server = RepoServer::new(
        client.clone(),
        config.repo_server.as_ref(),
        originals,
        agents.clone(),
        metrics.clone(),
    );

    // The components become ready, and are told of changes, in this order.
    let mut list: Vec<Arc<dyn Component>> = vec![
        Arc::new(ResourceWatch {
            inventory: inventory.clone(),
            mirrors: mirrors.clone(),
            informers: informers.into(),
        }),
        Arc::new(SettingsWatch::new(client.clone(), outbound.clone())),
        Arc::new(ClusterWatch::new(client.clone(), inventory.clone())),
        registry.clone(),
        // `Deletions` and `destinations` must record a change before `outbound` asks them about it.
        Arc::new(Deletions::new(client.clone(), outbound.clone(), sync.label_selector.is_some())),
        destinations,
        pauses.clone(),
        rollouts.clone(),
        outbound,
        mirrors,
        foreign_writes,
        requests,
        outages,
        Arc::new(ProjectFinalizer::new(client.clone(), inventory.clone())),
        Arc::new(synchronizer),
        Arc::new(ClusterSecrets::new(
            Api::namespaced(client.clone(), namespace),
            agents.clone(),
            cluster_info.view(),
        )),
        Arc::new(cluster_info),
        topology.clone(),
        Arc::new(repo_server),
        Arc::new(PlainTopic(|agent| Arc::new(RedisTopic(agent)))),
        Arc::new(PlainTopic(|agent| Arc::new(ApiAnswers(agent)))),
        Arc::new(PlainTopic(|_| Arc::new(Heartbeat))),
    ];
    if *catalog {
        list.push(Arc::new(Catalog::new(client.clone(), agents.clone(), metrics.clone(), tasks.clone())));
    }
    if let Some((config, queue)) = config.kafka.clone().zip(queue) {
        list.push(Kafka::new(
            config,
            queue,
            agents.clone(),
            inventory.applications(),
            rollouts.clone(),
            metrics.clone(),
        ));
    }
    let admission =
        Admission { inventory: inventory.clone(), removals, registry: registry.clone(), principal_uid };
    Assembly { components: Components::new(list), inventory, registry, admission, pauses, rollouts, topology }
}
