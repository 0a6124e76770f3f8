//! The list of the agent's components.

use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use tiphys_core::model::Kind;
use tiphys_core::process::readiness::Condition;
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::{Store, Stores};
use tiphys_kube::kinds;
use tiphys_sync::backend::Backend;
use tiphys_sync::protocol::resync::digest::Scope;
use tiphys_sync::reconciler::{NamespaceCreation, Reconciler, Rules};
use tiphys_sync::session::topic::Heartbeat;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::app::tunnel::Hosts;
use crate::argocd_settings::SettingsWatch;
use crate::catalog::Catalog;
use crate::cluster_info::{ClusterReports, HealthSource, facts, health};
use crate::commands::{RunnerAddress, RunnerLink};
use crate::component::{Component, Components, PlainTopic};
use crate::connection::Link;
use crate::connection::principal::Principal;
use crate::connection::report::ReportTopic;
use crate::pause::follower::PauseFollower;
use crate::pause::{Cluster, PauseState};
use crate::redis_proxy::RedisProxy;
use crate::repo_server::{Port, RepoServer};
use crate::resource_proxy::argocd_agent::EventRequests;
use crate::resource_proxy::{ApplicationObjects, Proxy};
use crate::sync::SyncTopic;
use crate::sync::absent::AbsentObjects;
use crate::sync::claims::ClusterDescriber;
use crate::sync::copies::Copies;
use crate::sync::event_recorder::ResourceEventRecorder;
use crate::sync::imports::Imports;
use crate::sync::late_applications::LateApplications;
use crate::sync::other_namespaces::OtherNamespaces;
use crate::sync::outbound::Outbound;
use crate::sync::outdated::OutdatedCopies;
use crate::sync::replaced::ReplacedObjects;
use crate::sync::resource_watch::ResourceWatch;
use crate::sync::resync::Resync;

/// All components of an agent, with direct handles of those that a session calls.
pub(super) struct Assembly {
    pub(super) components: Components,
    pub(super) outbound: Arc<Outbound>,
    pub(super) copies: Arc<Copies>,
    pub(super) describer: Arc<ClusterDescriber>,
    pub(super) other_namespaces: Arc<OtherNamespaces>,
    pub(super) hosts: Hosts,
    /// Answers the API requests of argocd-agent principals, which have no tunnel.
    pub(super) api_requests: EventRequests,
}

/// The parts of an agent that exist before it runs.
pub(super) struct Base<L> {
    pub(super) link: Arc<L>,
    pub(super) principal: Arc<Principal>,
    pub(super) pauses: PauseState,
    pub(super) connected: watch::Receiver<bool>,
    /// The readiness check that passes while the API server can be used.
    pub(super) cluster: Arc<Condition>,
    pub(super) repo_server: Option<Port>,
}

fn reconciler(config: &Config, stores: Stores, recorder: &ResourceEventRecorder) -> Reconciler {
    let rules = Rules {
        scope: Scope::Spec,
        policy: config.sync.policy,
        on_adoption: Some(recorder.on_adoption()),
        recorder: recorder.recorder(),
        namespaces: config.sync.create_namespaces.then(NamespaceCreation::default),
        on_recreate: config.sync.on_recreate.clone(),
        missing_delay: Duration::ZERO,
    };
    Reconciler::new(stores, Backend::new(config.client.clone()), rules)
}

/// Chooses where the reported health comes from: the machine's own check if the agent runs on one, and otherwise the API server.
fn health_source(
    config: &Config,
    watched: Option<&str>,
    applications: &Store,
    readiness: Arc<Condition>,
) -> HealthSource {
    if let Some((problem, interval)) = config.machine_health.clone() {
        return HealthSource::Machine { problem, interval };
    }
    let api = kinds::api(&config.client, Kind::Application, watched);
    HealthSource::ApiServer { store: applications.clone(), applications: Box::new(api), readiness }
}

/// Creates all components, and lists them in the order in which they become ready and hear of changes.
pub(super) fn assemble<L: Link>(
    config: &Config,
    base: Base<L>,
    tasks: &Tasks,
    stop: &CancellationToken,
) -> Assembly {
    let Config { client, namespace, sync, .. } = config;
    let Base { link, principal, pauses, connected, cluster, repo_server } = base;

    // The stores and the reconciler, on which most components work.
    let watched = principal.namespaces().of_applications();
    let (stores, informers) =
        Stores::watch(client, namespace, watched, sync.label_selector.as_deref(), config.catalog);
    let applications = stores.applications().clone();
    let maps = Api::namespaced(client.clone(), namespace);
    let event_recorder = ResourceEventRecorder::new(config.recorder.clone());
    let reconciler = Arc::new(reconciler(config, stores, &event_recorder));
    let (known, settings) = watch::channel(None);

    // The synchronisation of Argo CD's resources.
    let outbound = Arc::new(Outbound::new(
        principal.clone(),
        reconciler.clone(),
        settings.clone(),
        sync.buffer_interval,
    ));
    let absent = Arc::new(AbsentObjects::new(outbound.clone()));
    let resync = Arc::new(Resync::new(outbound.clone(), absent.clone()));
    let copies = Arc::new(Copies::new(outbound.clone(), absent.clone(), event_recorder.clone()));
    let late = Arc::new(LateApplications::new(outbound.clone()));
    let replaced = Arc::new(ReplacedObjects::new(outbound.clone()));
    let describer = Arc::new(ClusterDescriber::new(outbound.clone(), client.clone()));
    let other_namespaces = Arc::new(OtherNamespaces::new(outbound.clone(), client.clone()));
    let sync_topic = SyncTopic {
        outbound: outbound.clone(),
        resync: resync.clone(),
        late: late.clone(),
        replaced: replaced.clone(),
        describer: describer.clone(),
        event_recorder,
        resync_interval: sync.resync_interval,
        imports: Imports::new(config.import_limit),
    };

    // The features that answer requests of the control plane or of Argo CD.
    let proxy = config.proxy.clone().map(|proxy| {
        let managed =
            ApplicationObjects::new(client.clone(), namespace.clone(), applications.clone(), settings);
        let runner = config.runner.as_ref().and_then(RunnerAddress::namespace);
        Arc::new(Proxy::new(proxy, managed, runner, principal.metrics.clone()))
    });
    let runner = config.runner.clone().map(|address| {
        let pauses = pauses.clone();
        Arc::new(RunnerLink::new(address, client.clone(), move || pauses.pause_reason()))
    });
    let api_requests = EventRequests::new(proxy.clone(), &principal, tasks, stop);
    let repo_server = repo_server.map(|port| {
        RepoServer::new(
            port,
            client.clone(),
            link.clone(),
            connected.clone(),
            reconciler.clone(),
            principal.clone(),
        )
    });

    // Pauses, and the reports about this cluster.
    let has_selector = sync.label_selector.is_some();
    let paused = Cluster { reconciler, principal: principal.clone(), maps: maps.clone(), has_selector };
    let refresher = late.clone();
    let on_stop = Box::new(move |is_stopped| refresher.check_applications(is_stopped));
    let reports = ClusterReports {
        client: client.clone(),
        principal: principal.clone(),
        facts: Arc::new(ReportTopic::new(facts::REPORT, principal.outbox().clone())),
        health: Arc::new(ReportTopic::new(health::REPORT, principal.outbox().clone())),
        source: health_source(config, watched, &applications, cluster),
        cache: config.cluster_cache.clone(),
        connected,
    };

    let mut list: Vec<Arc<dyn Component>> = vec![
        Arc::new(ResourceWatch {
            outbound: outbound.clone(),
            resync,
            recorder: config.recorder.clone(),
            informers: informers.into(),
        }),
        Arc::new(SettingsWatch { maps, known }),
        outbound.clone(),
        copies.clone(),
        absent,
        Arc::new(OutdatedCopies::new(outbound.clone())),
        late,
        replaced,
        other_namespaces.clone(),
        Arc::new(PlainTopic(Arc::new(sync_topic))),
        Arc::new(PlainTopic(Arc::new(RedisProxy::start(
            config.redis.clone(),
            &principal,
            applications,
            tasks,
            stop,
        )))),
        Arc::new(PlainTopic(Arc::new(api_requests.clone()))),
        Arc::new(PauseFollower { state: pauses, cluster: paused, link, on_stop }),
        describer.clone(),
        Arc::new(reports),
        Arc::new(PlainTopic(Arc::new(Heartbeat))),
    ];
    if config.catalog {
        list.push(Arc::new(Catalog::new(client.clone(), principal.outbox().clone())));
    }
    if let Some(repo_server) = repo_server {
        list.push(Arc::new(repo_server));
    }
    let hosts = Hosts { cluster: proxy, runner };
    Assembly { components: list.into(), outbound, copies, describer, other_namespaces, hosts, api_requests }
}
