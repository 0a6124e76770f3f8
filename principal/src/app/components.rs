//! The list of the principal's components.

use std::sync::Arc;

use kube::Api;
use prometheus::Registry;
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::{Informer, Stores, WatchOptions};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::topic::Heartbeat;

use super::all_metrics::FeatureMetrics;
use super::fleet_metrics;
use crate::addons::catalog::Catalog;
use crate::addons::commands::Runs;
use crate::addons::commands::metrics::register_runs;
use crate::addons::kafka::{FeedQueue, Kafka};
use crate::addons::messages::MessageRelay;
use crate::addons::topology::Topology;
use crate::api::timeline::TimelineCache;
use crate::api::web::OverviewReader;
use crate::component::{Component, Components, PlainTask, PlainTopic};
use crate::delivery::pause::{AgentWindows, PauseController};
use crate::delivery::rollouts::{HoldState, Rollouts};
use crate::feed::Feed;
use crate::fleet::cluster_info::comparison::ArgoCdComparison;
use crate::fleet::cluster_info::facts::ClusterSecrets;
use crate::fleet::cluster_info::restrictions::RestrictionSender;
use crate::fleet::cluster_info::{ClusterReports, ClusterViewWriter};
use crate::fleet::onboarding::Onboarding;
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::Agents;
use crate::ha::replicas;
use crate::metrics::{ArgoCdSource, Metrics};
use crate::proxies::redis::remote::RedisTopic;
use crate::proxies::repo_server::{Originals, RepoServer};
use crate::proxies::resource::argocd_agent::ApiAnswers;
use crate::routing::clusters::Clusters;
use crate::routing::mapping::Mapping;
use crate::routing::renderer::Renderer;
use crate::routing::used_urls::UsedUrls;
use crate::servers::{BoundServer, Principal};
use crate::sync::assembly::Synchronization;
use crate::sync::mismatch::MismatchCheck;
use crate::sync::spec::inventory::Inventory;
use crate::{ControlPlane, ControlPlaneConfig, Error};

/// All components, and direct handles of those that the rest of `app` calls.
pub(crate) struct Assembly {
    pub(crate) components: Components,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) registry: Arc<AgentRegistry>,
    pub(crate) mismatch_check: MismatchCheck,
    pub(crate) pauses: Arc<PauseController>,
    pub(crate) rollouts: Arc<Rollouts>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) argocd_metrics: ArgoCdSource,
}

/// Creates the inventory, and returns it with the informers that fill its stores once they are run.
fn inventory(
    config: &ControlPlaneConfig,
    agents: Arc<Agents>,
    holds: Arc<HoldState>,
) -> (Inventory, Vec<Informer>) {
    let ControlPlaneConfig { client, namespace, sync, catalog, .. } = config;
    let labels = sync.label_selector.as_deref();
    let options = WatchOptions { namespace, applications: None, labels, catalog: *catalog };
    let (stores, informers) = Stores::watch(client, options);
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
    let windows = Arc::new(AgentWindows);
    (Inventory::new(client.clone(), stores, mapping, namespaces, agents, holds, windows), informers)
}

/// Creates all components of a principal, and connects them with each other. Nothing is started yet. `principal_uid`
/// identifies the control plane.
pub(super) fn assemble(
    config: &ControlPlaneConfig,
    principal_uid: String,
    agents: &Arc<Agents>,
    metrics: &Arc<Metrics>,
    feature_metrics: FeatureMetrics,
    tasks: &Tasks,
) -> Assembly {
    let ControlPlaneConfig { client, namespace, catalog, .. } = config;
    let holds = Arc::new(HoldState::default());
    let (inventory, informers) = inventory(config, agents.clone(), holds.clone());
    let inventory = Arc::new(inventory);
    let registry = registry(config, &inventory, agents);
    let sync =
        Synchronization::new(client, &config.sync, principal_uid, &inventory, informers, &registry, metrics);
    let pauses = Arc::new(PauseController::new(
        client.clone(),
        namespace,
        registry.clone(),
        feature_metrics.pauses,
        sync.project_sender(),
    ));

    let queue = config.kafka.as_ref().map(|_| Arc::new(FeedQueue::new(feature_metrics.kafka.clone())));
    let feed = queue.clone().map(|queue| queue as Arc<dyn Feed>);
    let repo_server = repo_server(config, &inventory, holds.clone(), agents, metrics);
    let renderer = config.compares_manifests().then(|| repo_server.clone() as Arc<dyn Renderer>);
    let rollouts = Rollouts::new(
        client,
        holds,
        inventory.applications(),
        agents.clone(),
        pauses.clone(),
        feed.clone(),
        feature_metrics.rollouts,
    );
    let comparison =
        Arc::new(ArgoCdComparison::new(client.clone(), agents.clone(), inventory.mapping().clone()));
    let (cluster_secrets, cluster_reports) = cluster_info(config, &inventory, &registry, comparison.clone());
    let cluster_view = cluster_reports.view();
    let rollouts = Arc::new(rollouts.with_renderer(renderer, cluster_view.clone()));
    let redis = config.cluster_view.as_ref().map(|view| view.redis.clone());
    let candidates = sync.candidates(redis.clone());
    let topology =
        Arc::new(Topology::new(registry.clone(), redis, feed, config.has_topology(), tasks.clone()));

    let mut list = sync.components;
    list.push(registry.clone());
    list.push(candidates);
    list.push(pauses.clone());
    list.push(rollouts.clone());
    list.push(Arc::new(cluster_secrets));
    list.push(Arc::new(cluster_reports));
    list.push(comparison);
    list.push(Arc::new(RestrictionSender {
        agents: agents.clone(),
        clusters: inventory.mapping().clusters.clone(),
    }));
    list.push(topology.clone());
    list.push(Arc::new(TimelineCache::default()));
    list.push(repo_server);
    list.push(Arc::new(OverviewReader));
    list.push(Arc::new(PlainTopic(|agent| Arc::new(RedisTopic(agent)))));
    list.push(Arc::new(PlainTopic(|agent| Arc::new(ApiAnswers(agent)))));
    list.push(Arc::new(PlainTopic(|_| Arc::new(Heartbeat))));
    if *catalog {
        list.push(Arc::new(Catalog::new(
            client.clone(),
            agents.clone(),
            feature_metrics.catalog,
            tasks.clone(),
        )));
    }
    if let Some(rules) = config.message_rules.clone() {
        list.push(Arc::new(MessageRelay::new(rules, registry.clone(), feature_metrics.messages)));
    }
    if let Some((config, queue)) = config.kafka.clone().zip(queue) {
        list.push(Kafka::new(
            config,
            queue,
            agents.clone(),
            inventory.applications(),
            rollouts.clone(),
            feature_metrics.kafka,
        ));
    }
    let components = Components::new(list);
    let argocd_metrics = ArgoCdSource {
        applications: inventory.applications(),
        agents: registry.clone(),
        syncs: sync.sync_counts,
        cluster_view,
    };
    Assembly {
        argocd_metrics,
        components,
        inventory,
        registry,
        mismatch_check: sync.mismatch_check,
        pauses,
        rollouts,
        topology,
    }
}

/// Creates the components that belong to the principal's ports: the search for other principals, remote commands, each
/// of `servers`, the fleet's metrics and `onboarding`. They join those of [`assemble`] once the control plane has been
/// read, so only their `run` is called.
///
/// Runs of remote commands are stored in `runs_namespace`, or by default in the principal's namespace followed by `-runs`.
pub(super) fn assemble_serving(
    control_plane: &ControlPlane,
    principal: &Arc<Principal>,
    servers: Vec<BoundServer>,
    runs_namespace: Option<String>,
    onboarding: Onboarding,
    metrics_registry: &Registry,
) -> Result<Components, Error> {
    let client = &control_plane.client;
    let mut list: Vec<Arc<dyn Component>> = Vec::new();
    if !servers.iter().any(|server| server.port.name == replicas::PORT) {
        let watching = replicas::alone::watch_others(client.clone(), principal.clone());
        list.push(Arc::new(PlainTask::new(principal.stop.clone().run_until_cancelled_owned(watching))));
    }

    let namespace = runs_namespace.unwrap_or_else(|| format!("{}-runs", principal.namespace));
    let runs = Runs::new(client.clone(), namespace, principal, control_plane.registry.clone());
    if principal.features.has(Feature::Runner) {
        let listed = runs.clone();
        register_runs(metrics_registry, move || listed.newest(usize::MAX))?;
    }
    list.push(runs);

    for server in servers {
        server.log_start();
        list.push(Arc::new(PlainTask::new(server.run(principal.clone()))));
    }
    let updating = fleet_metrics::keep_updated(control_plane.pauses.clone(), principal.clone());
    list.push(Arc::new(PlainTask::new(principal.stop.clone().run_until_cancelled_owned(updating))));
    list.push(Arc::new(onboarding));
    Ok(Components::new(list))
}

fn registry(
    config: &ControlPlaneConfig,
    inventory: &Arc<Inventory>,
    agents: &Arc<Agents>,
) -> Arc<AgentRegistry> {
    let maps = Api::namespaced(config.client.clone(), &config.namespace);
    let clusters = inventory.mapping().clusters.clone();
    let applications = inventory.applications();
    let with_applications = move || applications.all().map(|(agent, _)| agent).collect();
    Arc::new(AgentRegistry::new(maps, agents.clone(), clusters, with_applications))
}

/// Creates the two components that pass the agents' reports about their clusters on to Argo CD.
fn cluster_info(
    config: &ControlPlaneConfig,
    inventory: &Inventory,
    registry: &Arc<AgentRegistry>,
    comparison: Arc<ArgoCdComparison>,
) -> (ClusterSecrets, ClusterReports) {
    let agents = registry.agents();
    let clusters = &inventory.mapping().clusters;
    let writer = config
        .cluster_view
        .clone()
        .map(|view| ClusterViewWriter::new(view, agents.clone(), clusters.clone()));
    let reports =
        ClusterReports { agents: agents.clone(), writer, compares_manifests: config.compares_manifests() };
    let api = Api::namespaced(config.client.clone(), &config.namespace);
    let secrets = ClusterSecrets::new(api, registry.clone(), reports.view(), comparison);
    (secrets, reports)
}

/// Creates the component that renders manifests for clusters without Git access. It exists even if no agent gets any.
fn repo_server(
    config: &ControlPlaneConfig,
    inventory: &Arc<Inventory>,
    holds: Arc<HoldState>,
    agents: &Arc<Agents>,
    metrics: &Arc<Metrics>,
) -> Arc<RepoServer> {
    let of_projects = inventory.clone();
    let originals = Originals {
        applications: inventory.applications(),
        projects: Box::new(move |name| of_projects.project(name)),
        holds,
        label_selector: config.sync.label_selector.clone(),
    };
    let client = config.client.clone();
    Arc::new(RepoServer::new(client, config.repo_server.as_ref(), originals, agents.clone(), metrics.clone()))
}
