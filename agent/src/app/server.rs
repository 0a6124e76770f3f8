//! Starts the agent's tasks in order, and stops them in reverse.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use parking_lot::Mutex;
use prometheus::Registry;
use tiphys_shared::kube::backend::{Backend, WriteResult};
use tiphys_shared::kube::client::is_transient;
use tiphys_shared::kube::event_recorder::EventRecorder;
use tiphys_shared::kube::informer::{Change, Stores};
use tiphys_shared::kube::kinds;
use tiphys_shared::kube::reconciler::{Cause, NamespaceCreation, Reconciler, Rules};
use tiphys_shared::model::{Kind, Mode, ResourceKey};
use tiphys_shared::process::backoff::Schedule;
use tiphys_shared::process::readiness::{Condition, Readiness};
use tiphys_shared::process::retry::{FOREVER, retry_with};
use tiphys_shared::process::tasks::Tasks;
use tiphys_shared::process::work_queue::WorkQueue;
use tiphys_shared::protocol::resync::cache::{DigestCache, TreeCache};
use tiphys_shared::protocol::resync::digest;
use tiphys_shared::redis;
use tiphys_shared::session::pump::SharedOutbox;
use tiphys_shared::session::spans::{EventSpans, Traces};
use tiphys_shared::session::topic::{Heartbeat, Topic, Topics};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::app::session::{self, ConnectionStatus, Session};
use crate::app::tunnel::Hosts;
use crate::cluster_info::facts::FactsTopic;
use crate::cluster_info::health::HealthTopic;
use crate::cluster_info::{self, ClusterCacheConfig};
use crate::commands::{RunnerAddress, RunnerLink};
use crate::connection::monitor::SessionMonitor;
use crate::connection::namespaces::Namespaces;
use crate::connection::principal::{Principal, SOURCE};
use crate::connection::{self, Link};
use crate::metrics::Metrics;
use crate::options::SyncSettings;
use crate::pause::{Cluster, FleetSettings, PauseState, PauseTopic, Shutdown, pages};
use crate::redis_proxy::RedisProxy;
use crate::resource_proxy::{ApplicationObjects, EventRequests, Proxy, ProxyConfig};
use crate::sync::SyncTopic;
use crate::sync::debouncer::Debouncer;
use crate::sync::event_recorder::ResourceEventRecorder;
use crate::sync::outbound::Outbound;
use crate::{Error, argocd_settings, catalog};

/// How long tasks may take to stop.
const DRAIN: Duration = Duration::from_secs(5);
/// Pauses before a failed request to the API server is repeated.
const PAUSES: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(2));

/// Everything that an agent needs besides the connection to the principal.
pub struct Config {
    pub mode: Mode,
    pub client: kube::Client,
    /// Namespace of Argo CD and the agent.
    pub namespace: String,
    pub sync: SyncSettings,
    /// Source of the cluster statistics for the control plane; `None` disables them.
    pub cluster_cache: Option<ClusterCacheConfig>,
    /// Access to this cluster's API for the control plane; `None` disables it.
    pub proxy: Option<ProxyConfig>,
    /// Redis of this cluster's Argo CD, from which the control plane reads cached data of its Applications.
    pub redis: Option<redis::Config>,
    pub heartbeat: Option<Duration>,
    pub fleet: FleetSettings,
    /// `None`: no remote commands.
    pub runner: Option<RunnerAddress>,
    /// Exchange keys and exports of the edge catalog with the principal.
    pub catalog: bool,
    /// Pauses between attempts to connect.
    pub pauses: Schedule,
    /// The problem of a machine without Kubernetes, which is reported instead of the API server's, and the time between reports.
    pub machine_health: Option<(watch::Receiver<Option<String>>, Duration)>,
    pub registry: Registry,
    pub traces: Traces,
    /// Writes Kubernetes Events.
    pub recorder: EventRecorder,
}

impl Config {
    /// With the defaults of the command line, but without Redis and the resource proxy.
    pub fn new(mode: Mode, client: kube::Client, namespace: impl Into<String>) -> Self {
        Self {
            mode,
            client,
            namespace: namespace.into(),
            sync: SyncSettings::default(),
            cluster_cache: None,
            proxy: None,
            redis: None,
            heartbeat: None,
            fleet: FleetSettings::default(),
            runner: None,
            catalog: false,
            pauses: connection::PAUSES,
            machine_health: None,
            registry: Registry::new(),
            traces: Traces::default(),
            recorder: EventRecorder::default(),
        }
    }
}

/// An agent that is not running yet.
pub struct Agent<L> {
    config: Config,
    link: L,
    connected: watch::Sender<bool>,
    synced: watch::Sender<bool>,
    cluster: Condition,
    principal: Condition,
    handle: Handle,
}

/// The reason for which an agent has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Cancelled,
    /// The fleet was shut down. An agent that is started again waits for the end of the shutdown.
    ShutDown,
    /// A shutdown from before the start is over. A new agent can take over.
    Resumed,
}

/// Observes a running agent.
#[derive(Clone, Debug)]
pub struct Handle {
    connected: watch::Receiver<bool>,
    synced: watch::Receiver<bool>,
    outbox: Arc<SharedOutbox>,
    health: Readiness,
    cluster: Readiness,
    fleet: PauseState,
}

impl Handle {
    pub fn is_connected(&self) -> bool {
        *self.connected.borrow()
    }

    /// Ready while the agent is connected. Liveness probes may ask for it, and a restart does not bring an API server back.
    pub fn health(&self) -> Readiness {
        self.health.clone()
    }

    /// Ready while the agent can use its API server, is connected, and is not paused.
    pub fn readiness(&self) -> Readiness {
        self.cluster.clone().and(&self.health).and(self.fleet.readiness())
    }

    /// Pauses of this agent.
    pub fn fleet(&self) -> &PauseState {
        &self.fleet
    }

    /// Commands for this agent. The server has to restrict the callers.
    pub fn pages(&self) -> Router {
        pages::pages(self.fleet.clone())
    }

    /// Waits until the informers have listed this cluster's resources. Also returns when the agent stops.
    pub async fn ready(&self) {
        _ = self.synced.clone().wait_for(|synced| *synced).await;
    }

    /// Number of resources and requests that the principal has not acknowledged yet.
    pub fn outbox(&self) -> usize {
        self.outbox.read(|outbox| outbox.len())
    }
}

impl<L: Link> Agent<L> {
    pub fn new(config: Config, link: L) -> Self {
        // Spans need no agent name: the principal adds it to its spans of the same trace.
        let spans = EventSpans::new(config.traces.clone(), "", true);
        let (of_cluster, health) = (Readiness::new(), Readiness::new());
        let cluster = of_cluster.condition("cluster", "resources are not listed yet");
        let principal = health.condition("principal", "not connected yet");
        let (connected, synced) = (watch::channel(false).0, watch::channel(false).0);
        let handle = Handle {
            connected: connected.subscribe(),
            synced: synced.subscribe(),
            outbox: Arc::new(SharedOutbox::new(spans, SOURCE)),
            health,
            cluster: of_cluster,
            fleet: PauseState::new(config.fleet),
        };
        Self { config, link, connected, synced, cluster, principal, handle }
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Runs until `cancel`. Waits without limit for the first lists, and for an API server or principal that is
    /// unavailable.
    ///
    /// # Errors
    /// [`Error`] if a metric cannot be registered, or if the first connection fails for a reason that retrying cannot
    /// solve.
    pub async fn run(self, cancel: CancellationToken) -> Result<End, Error> {
        let Self { config, link, connected, synced, cluster, principal, handle } = self;
        let Handle { outbox, fleet, .. } = handle;
        let link = Arc::new(link);
        let metrics = Arc::new(Metrics::new(&config.registry, &outbox)?);
        let event_recorder = ResourceEventRecorder::new(config.recorder.clone());
        let tasks = Tasks::default();
        let stop = cancel.child_token();
        // With the default mapping, all Applications are in the agent's namespace.
        let applications = (!config.sync.destination_based_mapping).then_some(config.namespace.as_str());
        let labels = config.sync.label_selector.as_deref();
        let (stores, informers) =
            Stores::watch(&config.client, &config.namespace, applications, labels, config.catalog);
        let rules = Rules {
            scope: digest::Scope::Spec,
            policy: config.sync.policy,
            on_adoption: Some(event_recorder.on_adoption()),
            recorder: event_recorder.recorder(),
            namespaces: config.sync.create_namespaces.then(NamespaceCreation::default),
            on_recreate: config.sync.on_recreate.clone(),
            missing_pause: Duration::ZERO,
        };
        let reconciler =
            Arc::new(Reconciler::new(stores.clone(), Backend::new(config.client.clone()), rules));
        let namespaces = Namespaces {
            own: config.namespace.clone(),
            keep_namespaces: config.sync.destination_based_mapping,
            allowed: config.sync.allowed_namespaces.clone(),
            principal: Arc::default(),
        };
        let peer = Principal::new(config.mode, outbox, namespaces, Arc::clone(&metrics));
        let (settings_known, settings) = watch::channel(None);
        let maps = Api::namespaced(config.client.clone(), &config.namespace);
        tasks.spawn(argocd_settings::follow(maps, settings_known, stop.clone()));
        let outbound = Arc::new(Outbound {
            principal: Arc::new(peer),
            reconciler: Arc::clone(&reconciler),
            digests: DigestCache::default(),
            trees: TreeCache::default(),
            debouncer: config.sync.buffer_interval.map(|interval| Mutex::new(Debouncer::new(interval))),
            debouncer_changed: Notify::new(),
            absent: WorkQueue::default(),
            elsewhere: WorkQueue::default(),
            replaced: WorkQueue::default(),
            opened: WorkQueue::default(),
            outdated: WorkQueue::default(),
            settings: settings.clone(),
        });
        if config.mode == Mode::Autonomous {
            let (outbound, stop) = (Arc::clone(&outbound), stop.clone());
            tasks.spawn(async move {
                tokio::join!(
                    outbound.report_deleted_originals(stop.clone()),
                    outbound.restore_replaced(stop)
                );
            });
        }
        if config.mode == Mode::Managed {
            let (outbound, stop) = (Arc::clone(&outbound), stop.clone());
            let client = config.client.clone();
            tasks.spawn(async move {
                tokio::join!(
                    outbound.report_deleted_copies(stop.clone()),
                    outbound.update_outdated(stop.clone()),
                    outbound.follow_settings(stop.clone()),
                    outbound.delete_copies_elsewhere(client, stop)
                );
            });
        }
        {
            let (outbound, stop) = (Arc::clone(&outbound), stop.clone());
            tasks.spawn(async move {
                tokio::join!(outbound.send_debounced(stop.clone()), outbound.refresh_late(stop));
            });
        }
        let is_needed = |kind: Kind| !kind.is_optional() || kind.mode_at(config.mode) == Mode::Managed;
        for mut informer in informers.into_iter().filter(|informer| is_needed(informer.store().kind())) {
            informer.recorder = config.recorder.clone();
            let (outbound, stop) = (Arc::clone(&outbound), stop.clone());
            let store = informer.store();
            {
                let (store, metrics, stop) = (store.clone(), Arc::clone(&metrics), stop.clone());
                let (outbound, began) = (Arc::clone(&outbound), tokio::time::Instant::now());
                tasks.spawn(async move {
                    tokio::select! {
                        biased;
                        () = stop.cancelled() => {}
                        () = store.synced() => {
                            metrics.record_list_duration(store.kind(), began.elapsed());
                            outbound.compare_late(store.kind());
                        }
                    }
                });
            }
            tasks.spawn(async move {
                let on_change =
                    move |change: Change| outbound.on_change(store.kind(), &change, !store.is_synced());
                informer.run(stop, on_change).await;
            });
        }
        {
            let (reconciler, outbound, stop) = (Arc::clone(&reconciler), Arc::clone(&outbound), stop.clone());
            let (news, fleet) = (event_recorder.clone(), fleet.clone());
            tasks.spawn(async move {
                let on_reverted = |key: &ResourceKey, cause: &Cause, done: &WriteResult| {
                    if cause.is_local_change() {
                        let reverted = &outbound.principal.metrics.reverted;
                        reverted.with_label_values(&[key.kind.target().label()]).inc();
                        tracing::info!(%key, "reverted a local change");
                    }
                    if let Some(undone) = cause.reverted(done) {
                        news.record_revert(key.kind, &undone);
                    }
                    // The control plane still shows the status from before the recreation, or of the object that the
                    // copy replaced.
                    if matches!(done, WriteResult::Created(_) | WriteResult::Updated { .. }) {
                        outbound.send_status(key, None);
                    }
                    // Sync windows of a pause. The watch does not report this agent's own writes.
                    if let (Mode::Autonomous, WriteResult::Updated { object, .. }) = (config.mode, done) {
                        outbound.put(key.kind, object, false);
                    }
                };
                let is_ours = |_: &ResourceKey, _: &Cause| !outbound.principal.is_replaced();
                let on_refusal = |key: &ResourceKey, reason: Option<&str>| match reason {
                    Some(reason) => outbound.report_failure(key, reason),
                    None => outbound.send_status(key, None),
                };
                stop.run_until_cancelled(fleet.applied()).await;
                reconciler.run(stop, is_ours, on_reverted, on_refusal).await;
            });
        }
        if config.fleet.is_enabled {
            let maps = Api::namespaced(config.client.clone(), &config.namespace);
            tasks.spawn(fleet.clone().follow_config_map(maps, stop.clone()));
        }
        {
            let (fleet, outbound, stop) = (fleet.clone(), Arc::clone(&outbound), stop.clone());
            let maps = Api::namespaced(config.client.clone(), &config.namespace);
            let has_selector = config.sync.label_selector.is_some();
            tasks.spawn(async move {
                let cluster =
                    Cluster { reconciler: &reconciler, principal: &outbound.principal, maps, has_selector };
                let on_stop = |is_stopped| outbound.check_applications(is_stopped);
                stop.run_until_cancelled(Box::pin(fleet.apply(cluster, on_stop))).await;
            });
        }
        let client = config.client.clone();
        let watched = kinds::api(&client, Kind::Application, applications);
        let proxy = config.proxy.map(|proxy| {
            let applications = stores.applications().clone();
            let managed =
                ApplicationObjects::new(config.client, config.namespace, applications, settings.clone());
            let runner = config.runner.as_ref().and_then(RunnerAddress::namespace);
            Arc::new(Proxy::new(proxy, managed, runner, Arc::clone(&metrics)))
        });
        let runner = config.runner.map(|address| {
            let fleet = fleet.clone();
            Arc::new(RunnerLink::new(address, client.clone(), move || fleet.pause_reason()))
        });
        let mut outcome = Ok(());
        let mut shutdown = None;
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            ended = fleet.shut_down() => shutdown = Some(ended),
            uid = async {
                // A managed agent deletes nothing because it is missing in a list, so it can serve the kinds that it may read.
                let is_needed = |kind| config.mode == Mode::Autonomous || kind == Kind::Application;
                stores.synced(is_needed, |obstacle| cluster.not_ready(obstacle)).await;
                _ = settings.clone().wait_for(Option::is_some).await;
                cluster.not_ready("the config maps with pauses are not read yet");
                fleet.applied().await;
                cluster_uid(&client, |obstacle| cluster.not_ready(obstacle)).await
            } => {
                if let Some(uid) = uid {
                    _ = outbound.principal.cluster.set(uid);
                }
                tracing::info!(
                    applications = stores.applications().len(), projects = stores.of(Kind::AppProject).len(),
                    repositories = stores.of(Kind::Repository).len(), "cluster read"
                );
                synced.send_replace(true);
                cluster.ready();
                let facts = Arc::new(FactsTopic::new(Arc::clone(&outbound.principal.outbox)));
                if config.machine_health.is_none() {
                    let follow = Arc::clone(&facts).follow(client.clone(), outbound.principal.namespaces.own.clone());
                    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(follow)));
                }
                let health = Arc::new(HealthTopic::new(Arc::clone(&outbound.principal.outbox)));
                {
                    let (health, store) = (Arc::clone(&health), stores.applications().clone());
                    let follow = async move {
                        match config.machine_health {
                            Some((problem, interval)) => health.relay(problem, interval).await,
                            None => health.follow(store, watched, cluster).await,
                        }
                    };
                    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(follow)));
                }
                // Only managed agents report cluster statistics.
                if let Some(cache) = config.cluster_cache.filter(|_| config.mode == Mode::Managed) {
                    let (peer, connected) = (Arc::clone(&outbound.principal), connected.subscribe());
                    tasks.spawn(cluster_info::run(cache, peer, connected, stop.clone()));
                }
                let peer = &outbound.principal;
                let redis_proxy =
                    RedisProxy::start(config.redis, peer, stores.applications().clone(), &tasks, &stop);
                let api_requests = EventRequests::new(proxy.clone(), peer, &tasks, &stop);
                let sync = SyncTopic {
                    outbound: Arc::clone(&outbound),
                    event_recorder,
                    resync_interval: config.sync.resync_interval,
                };
                // Every feature that exchanges events with the principal has a line here.
                let mut topics: Vec<Arc<dyn Topic>> = vec![
                    Arc::new(sync),
                    Arc::new(redis_proxy),
                    Arc::new(api_requests.clone()),
                    Arc::new(PauseTopic(fleet.clone())),
                    health,
                    facts,
                    Arc::new(Heartbeat),
                ];
                if config.catalog {
                    topics.extend(catalog::start(&client, &peer.outbox, &tasks, &stop));
                }
                tasks.spawn(session::update_resource_counts(metrics, stores, stop.clone()));
                if let Some(interval) = config.fleet.polling.filter(|_| config.fleet.is_enabled) {
                    let (fleet, link, stop) = (fleet.clone(), Arc::clone(&link), stop.clone());
                    tasks.spawn(async move {
                        stop.run_until_cancelled(Box::pin(fleet.poll(&*link, config.mode, interval))).await;
                    });
                }
                let session = Session {
                    link: Arc::clone(&link),
                    client,
                    fleet: config.fleet,
                    catalog: config.catalog,
                    topics: Arc::new(Topics::new(Arc::new(SessionMonitor(Arc::clone(peer))), topics)),
                    outbound,
                    hosts: Hosts { cluster: proxy, runner },
                    api_requests,
                    heartbeat: config.heartbeat,
                    pauses: config.pauses,
                    status: ConnectionStatus { connected, principal, accepted: Mutex::default() },
                };
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => {}
                    ended = fleet.shut_down() => shutdown = Some(ended),
                    // Otherwise handshakes would have the large frames of this function and its callers on their stack.
                    ended = async { session::in_own_task(session.run(cancel.clone())).await } => outcome = ended,
                }
            }
        }
        stop.cancel();
        if tokio::time::timeout(DRAIN, tasks.finish()).await.is_err() {
            tracing::warn!(tasks = tasks.running(), "some tasks did not end in time");
        }
        outcome.map_err(Error::Unreachable)?;
        Ok(match shutdown {
            None => End::Cancelled,
            Some(Shutdown::Now) => End::ShutDown,
            Some(Shutdown::Before) if fleet.sleep(&*link, config.mode, &cancel).await => End::Resumed,
            Some(Shutdown::Before) => End::Cancelled,
        })
    }
}

/// The UID of the namespace `kube-system`, which identifies the cluster. `None` if this agent may not read it, as with a role
/// of an earlier release.
async fn cluster_uid(client: &kube::Client, on_obstacle: impl Fn(&str)) -> Option<String> {
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let note =
        |error: &kube::Error, _| on_obstacle(&format!("the namespace kube-system cannot be read: {error}"));
    let read = || namespaces.get_metadata_opt("kube-system");
    match retry_with(PAUSES, FOREVER, is_transient, note, read).await {
        Ok(found) => found?.metadata.uid,
        Err(error) => {
            tracing::info!(%error, "the control plane will not notice another cluster that uses this agent's name");
            None
        }
    }
}
