//! The control plane without network listeners: watches its resources and runs a session per agent.
//!
//! The gRPC service, the tests and the simulation all open sessions with [`ControlPlane::connect`].

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::RwLock;
use prometheus::Registry;
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_shared::kube::backend::{Backend, WriteResult};
use tiphys_shared::kube::event_recorder::EventRecorder;
use tiphys_shared::kube::informer::Stores;
use tiphys_shared::kube::reconciler::{Cause, Reconciler, Rules};
use tiphys_shared::kube::{identity, kinds};
use tiphys_shared::model::argocd::PRINCIPAL_IDENTITY;
use tiphys_shared::model::cluster_claims::ClusterClaims;
use tiphys_shared::model::{AgentName, Kind, Mode, ResourceKey};
use tiphys_shared::process::clock;
use tiphys_shared::process::options::MAX_MESSAGE_SIZE;
use tiphys_shared::process::tasks::Tasks;
use tiphys_shared::protocol::inbox::SlowLanes;
use tiphys_shared::protocol::ownership::{AdoptionPolicy, MismatchPolicy, Policy};
use tiphys_shared::protocol::resync::cache::DigestCache;
use tiphys_shared::protocol::resync::digest;
use tiphys_shared::protocol::tracking::Tracking;
use tiphys_shared::security::token::Subject;
use tiphys_shared::session::features::{Feature, Features};
use tiphys_shared::session::pump;
use tiphys_shared::session::topic::{Heartbeat, Topic, Topics};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::Error;
use crate::agents::{AgentStatus, Agents, SessionHandle};
use crate::app::catch_up::ApplicationVersions;
use crate::app::monitor::AgentMonitor;
use crate::catalog::Catalog;
use crate::cluster_info::facts::{ClusterSecrets, FactsTopic};
use crate::cluster_info::{ClusterInfoTopic, ClusterView, ClusterViewConfig, ClusterViewWriter};
use crate::metrics::{self, Metrics};
use crate::options::SyncSettings;
use crate::pause::agent_pauses::Pauses;
use crate::pause::topic::PauseTopic;
use crate::pause::{self, PauseController};
use crate::redis_proxy::remote::RedisTopic;
use crate::resource_proxy::argocd_agent::ApiAnswers;
use crate::routing::applications::AgentApplications;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::clusters::{self, Clusters};
use crate::routing::global_projects::{self, GlobalProjects, Setting};
use crate::routing::mapping::Mapping;
use crate::routing::used_urls::UsedUrls;
use crate::sync::admission::Mismatch;
use crate::sync::deletions::Removals;
use crate::sync::destinations::Strays;
use crate::sync::foreign_writes::ForeignWrites;
use crate::sync::operation_ids::OperationIds;
use crate::sync::outages::Outages;
use crate::sync::outbound::Outbound;
use crate::sync::outbound::projects::ProjectDeletions;
use crate::sync::requests::Requests;
use crate::sync::shared_branches::SharedBranches;
use crate::sync::{SyncState, SyncTopic};

/// Messages buffered between the pump and the connection. Small, because only in the outbox can a newer message replace
/// an older one.
const OUTGOING_BUFFER: usize = 32;

/// Agents reconnect within this time, perhaps to another principal. Only then does Argo CD show them as disconnected.
const RECONNECT_TIME: Duration = Duration::from_secs(1);
/// Within this time, a principal learns that an agent has a session with another one, which deletes its copies.
const MISSING_PAUSE: Duration = Duration::from_secs(10);

pub struct ControlPlaneConfig {
    pub client: kube::Client,
    /// Namespace of the principal and of Argo CD.
    pub namespace: String,
    pub sync: SyncSettings,
    /// Exchange keys and exports of the edge catalog with agents.
    pub catalog: bool,
    /// Redis with Argo CD's cluster view. `None`: the view is not updated.
    pub cluster_view: Option<ClusterViewConfig>,
    /// Largest message to send, in bytes.
    pub max_message_size: usize,
    pub registry: Registry,
}

impl ControlPlaneConfig {
    /// With the defaults of the command line, and without Redis.
    pub fn new(client: kube::Client, namespace: impl Into<String>) -> Self {
        Self {
            client,
            namespace: namespace.into(),
            sync: SyncSettings::default(),
            catalog: false,
            cluster_view: None,
            max_message_size: MAX_MESSAGE_SIZE as usize,
            registry: Registry::new(),
        }
    }
}

/// A control plane whose resources have been read.
pub struct ControlPlane {
    pub(super) client: kube::Client,
    pub(super) agents: Arc<Agents>,
    pub(super) outbound: Arc<Outbound>,
    requests: Arc<Requests>,
    outages: Arc<Outages>,
    shared_branches: Arc<SharedBranches>,
    pub(super) application_versions: ApplicationVersions,
    pub(crate) fleet: Arc<PauseController>,
    view: Option<Arc<ClusterView>>,
    cluster_secrets: Arc<ClusterSecrets>,
    syncs_settings: bool,
    /// `None` without `--catalog`.
    exports: Option<Arc<Catalog>>,
    slow_lanes: SlowLanes,
    resync_interval: Option<Duration>,
    pub(crate) max_message_size: usize,
    shutdown: CancellationToken,
    tasks: Tasks,
    pub(crate) metrics: Arc<Metrics>,
}

impl ControlPlane {
    /// Reads the control plane's resources and watches them until `cancel`. Returns `None` if it is cancelled before
    /// everything is read.
    ///
    /// # Errors
    /// [`Error`] if the control plane's UUID can be neither read nor created, or a metric is registered already.
    pub async fn start(
        config: ControlPlaneConfig,
        tasks: Tasks,
        cancel: CancellationToken,
    ) -> Result<Option<Arc<Self>>, Error> {
        Self::start_with(config, Arc::default(), tasks, cancel, |_| {}).await
    }

    /// Like [`Self::start`], with a list of agents that the caller shares. The callback receives the reason while
    /// resources cannot be read.
    pub(crate) async fn start_with(
        config: ControlPlaneConfig,
        agents: Arc<Agents>,
        tasks: Tasks,
        cancel: CancellationToken,
        on_obstacle: impl Fn(&str),
    ) -> Result<Option<Arc<Self>>, Error> {
        let SyncSettings {
            allowed_namespaces,
            destination_based_mapping,
            ignore_destinations,
            label_selector,
            ..
        } = config.sync;
        let metrics = Arc::new(Metrics::new(&config.registry)?);
        let principal_uid = identity::ensure(&config.client, &config.namespace, None).await;
        let principal_uid = principal_uid.map_err(|source| Error::Identity {
            name: PRINCIPAL_IDENTITY,
            namespace: config.namespace.clone(),
            source: Box::new(source),
        })?;
        let (stores, informers) =
            Stores::watch(&config.client, &config.namespace, None, label_selector.as_deref(), config.catalog);
        let rules = Rules {
            scope: digest::Scope::Whole,
            // Mirrored resources are only views, so one with a new source UID replaces the old one.
            policy: Policy { mismatch: MismatchPolicy::Upsert, adoption: AdoptionPolicy::Always },
            on_adoption: None,
            recorder: EventRecorder::default(),
            namespaces: config.sync.namespace_creation,
            on_recreate: None,
            missing_pause: MISSING_PAUSE,
        };
        let backend = Backend::new(config.client.clone());
        let clusters = Clusters::unread();
        let global_projects = GlobalProjects::default();
        let reconciler = Arc::new(Reconciler::new(stores.clone(), backend, rules));
        let outbound = Arc::new(Outbound {
            mapping: Mapping {
                namespace: config.namespace.clone(),
                allowed: allowed_namespaces,
                by_destination: destination_based_mapping,
                ignores_destinations: ignore_destinations,
                used_urls: config.sync.unscoped_repositories.then(UsedUrls::default),
                clusters: clusters.clone(),
            },
            global_projects: global_projects.clone(),
            tracking: RwLock::default(),
            stores: stores.clone(),
            agents: Arc::clone(&agents),
            metrics: Arc::clone(&metrics),
            principal_uid,
            reconciler: Arc::clone(&reconciler),
            digests: DigestCache::default(),
            operation_ids: OperationIds::default(),
            removals: Removals::new(
                config.client.clone(),
                label_selector.is_some(),
                config.sync.deletion_limit,
            ),
            projects: ProjectDeletions::default(),
            foreign_writes: ForeignWrites::default(),
            strays: Strays::default(),
        });
        let (restrictions_read, restrictions) = watch::channel(Err(String::new()));
        let follow_global_projects = {
            let (outbound, agents, cancel) = (Arc::clone(&outbound), Arc::clone(&agents), cancel.clone());
            let maps = Api::namespaced(config.client.clone(), &config.namespace);
            let projects = kinds::api(&config.client, Kind::AppProject, Some(&config.namespace));
            async move {
                let warn = |problem: &str| {
                    tracing::warn!("{problem}");
                    agents.recent_errors.record(None, problem);
                };
                let read = |map: &ConfigMap| {
                    *outbound.tracking.write() = Tracking::read(&map.data.clone().unwrap_or_default());
                };
                let changed =
                    |former: &Setting, present: &Setting| outbound.global_projects_changed(former, present);
                let follow = global_projects.follow(maps, projects, restrictions_read, read, changed, warn);
                cancel.run_until_cancelled(follow).await;
            }
        };
        let (names_known, names) = watch::channel(false);
        let (ids_known, ids) = watch::channel(false);
        let secrets = Api::namespaced(config.client.clone(), &config.namespace);
        let cluster_secrets = Arc::new(ClusterSecrets::new(secrets, Arc::clone(&agents)));
        tasks.spawn(Arc::clone(&cluster_secrets).run(cancel.clone()));
        {
            let (outbound, client, namespace) =
                (Arc::clone(&outbound), config.client.clone(), config.namespace.clone());
            let (background, stop) = (tasks.clone(), cancel.clone());
            let changed = move |agent: &AgentName| {
                outbound.agents.notify_routing_change();
                if outbound.mapping.clusters.has(agent) {
                    return outbound.cluster_changed(agent);
                }
                outbound.agents.mark_removed(agent);
                let (outbound, agent, stop) = (Arc::clone(&outbound), agent.clone(), stop.clone());
                background.spawn(async move {
                    stop.run_until_cancelled(outbound.cluster_removed(&agent)).await;
                });
            };
            let maps = Api::namespaced(client.clone(), &namespace);
            let secrets = Arc::clone(&cluster_secrets);
            let seen = move |secret: &_, is_gone| secrets.on_secret(secret, is_gone);
            let follow =
                clusters.clone().follow(client, namespace, names_known, cancel.clone(), changed, seen);
            let (agents, cancel) = (Arc::clone(&agents), cancel.clone());
            tasks.spawn(async move {
                let ids = agents.cluster_ids.run(maps, ids_known, cancel);
                tokio::join!(follow, ids, follow_global_projects)
            });
        }
        let requests = Arc::new(Requests::new(Arc::clone(&outbound)));
        let outages = Arc::new(Outages::new(Arc::clone(&outbound), config.sync.disconnect_grace_period));
        for mut informer in informers {
            informer.recorder = agents.event_recorder.recorder();
            let (outbound, cancel) = (Arc::clone(&outbound), cancel.clone());
            let (kind, outages) = (informer.store().kind(), Arc::clone(&outages));
            tasks.spawn(informer.run(cancel, move |change| {
                outbound.on_change(kind, &change);
                if kind == Kind::Application {
                    outages.on_change(&change);
                }
            }));
        }
        {
            let (outbound, reconciler, cancel) =
                (Arc::clone(&outbound), Arc::clone(&reconciler), cancel.clone());
            tasks.spawn(async move { outbound.operation_ids.run(reconciler, cancel).await });
        }
        {
            let (outbound, cancel) = (Arc::clone(&outbound), cancel.clone());
            tasks.spawn(async move { outbound.run_foreign_writes(cancel).await });
        }
        tasks.spawn({
            let (agents, outbound, cancel) = (Arc::clone(&agents), Arc::clone(&outbound), cancel.clone());
            async move {
                let log = |key: &ResourceKey, cause: &Cause, done: &WriteResult| {
                    if cause.is_local_change() {
                        tracing::info!(%key, "reverted a change to a mirrored resource");
                    }
                    if let Some(undone) = cause.reverted(done) {
                        agents.event_recorder.reverted(key.kind, &undone);
                    }
                };
                let is_ours = |key: &ResourceKey, cause: &Cause| {
                    outbound.is_responsible_for(key) && !outbound.ask_about_missing(key, cause)
                };
                reconciler.run(cancel, is_ours, log, |_, _| {}).await;
            }
        });
        let fleet = Arc::new(PauseController::new(
            config.client.clone(),
            &config.namespace,
            Arc::clone(&agents),
            clusters.clone(),
            names.clone(),
            Arc::clone(&metrics),
            {
                let outbound = Arc::clone(&outbound);
                move |agent| outbound.send_projects(agent)
            },
        ));
        let listed = Arc::clone(&fleet);
        metrics::register_roster(&config.registry, move || listed.roster())?;
        let (log_known, log) = watch::channel(false);
        {
            let (fleet, cancel) = (Arc::clone(&fleet), cancel.clone());
            tasks.spawn(async move { fleet.follow(log_known, cancel).await });
        }
        let read = async {
            tokio::join!(
                stores.synced(|_| true, &on_obstacle),
                global_projects::wait_until_read(restrictions, &on_obstacle),
                clusters::wait_until_read(names),
                clusters::wait_until_read(ids),
                pause::wait_until_read(log)
            );
        };
        tokio::select! {
            biased;
            () = cancel.cancelled() => return Ok(None),
            () = read => {}
        }
        tokio::select! {
            biased;
            () = cancel.cancelled() => return Ok(None),
            () = outbound.load_removals() => {}
        }
        {
            let (outbound, cancel) = (Arc::clone(&outbound), cancel.clone());
            tasks.spawn(async move { outbound.run_removals(cancel).await });
        }
        {
            let (outbound, cancel) = (Arc::clone(&outbound), cancel.clone());
            let (requests, outages) = (Arc::clone(&requests), Arc::clone(&outages));
            tasks.spawn(async move {
                tokio::join!(
                    outbound.run_strays(cancel.clone()),
                    requests.run(cancel.clone()),
                    outages.run(cancel)
                )
            });
        }
        {
            let (outbound, client, cancel) = (Arc::clone(&outbound), config.client.clone(), cancel.clone());
            tasks.spawn(async move { outbound.run_project_deletions(&client, cancel).await });
        }
        {
            let (fleet, cancel) = (Arc::clone(&fleet), cancel.clone());
            tasks.spawn(async move { fleet.run(cancel).await });
        }
        tracing::info!(
            applications = stores.applications().len(),
            projects = stores.of(Kind::AppProject).len(),
            repositories = stores.of(Kind::Repository).len(),
            "control plane read"
        );
        let view = config.cluster_view.map(|config| {
            let writer = ClusterViewWriter::new(config, Arc::clone(&agents), clusters.clone());
            let view = Arc::clone(&writer.view);
            tasks.spawn(writer.run(cancel.clone()));
            view
        });
        let exports = config.catalog.then(|| {
            let catalog = Arc::new(Catalog::new(config.client.clone(), Arc::clone(&agents)));
            tasks.spawn(cancel.clone().run_until_cancelled_owned(Arc::clone(&catalog).follow()));
            catalog
        });
        let control_plane = Arc::new(Self {
            client: config.client,
            agents,
            requests,
            outages,
            shared_branches: Arc::new(SharedBranches::new(Arc::clone(&outbound))),
            outbound,
            application_versions: ApplicationVersions::default(),
            fleet,
            view,
            cluster_secrets,
            syncs_settings: config.sync.controller_settings,
            exports,
            slow_lanes: SlowLanes::default(),
            resync_interval: config.sync.resync_interval,
            max_message_size: config.max_message_size,
            shutdown: cancel,
            tasks,
            metrics,
        });
        if config.sync.argocd_metrics {
            let source = (control_plane.applications(), Arc::clone(&control_plane.agents));
            metrics::register_argocd(&config.registry, Some(source))?;
        }
        Ok(Some(control_plane))
    }

    /// True if this connection of the agent is refused, so that it gets another principal.
    pub(crate) fn must_move(&self, agent: &AgentName) -> bool {
        self.agents.must_move(agent) || self.agents.is_refused_once(agent)
    }

    /// The agents that are connected here, with the numbers of their sessions.
    pub fn sessions(&self) -> Vec<(AgentName, Mode, u64)> {
        let reports = self.agents.sessions().into_values();
        reports.filter_map(|report| Some((report.agent, report.mode, report.number?))).collect()
    }

    /// Called when an agent has connected to another principal, with the number of that session.
    pub fn hand_over(&self, agent: &AgentName, mode: Mode, session: u64) {
        self.agents.hand_over(agent, mode, session, None);
    }

    /// All agents that have connected since this process started, by name.
    pub fn agents(&self) -> Vec<AgentStatus> {
        self.agents.status()
    }

    pub(crate) fn applications(&self) -> Arc<AgentApplications> {
        let outbound = Arc::clone(&self.outbound);
        Arc::new(AgentApplications {
            mapping: outbound.mapping.clone(),
            store: outbound.stores.applications().clone(),
            is_mirror: Box::new(move |application| outbound.is_mirror(Kind::Application, application)),
        })
    }

    /// Opens a session with an authenticated agent and ends its previous one. `offered` are the agent's features,
    /// `None` for an argocd-agent; `claims` describes its cluster; `incoming` are its events. Returns the events to
    /// send to it.
    ///
    /// # Errors
    /// [`Mismatch`] if the two sides would overwrite or delete each other's resources. The agent's previous session
    /// then goes on.
    pub fn connect(
        &self,
        subject: &Subject,
        offered: Option<Features>,
        claims: Option<&ClusterClaims>,
        incoming: impl Stream<Item = Result<WireEvent, tonic::Status>> + Send + 'static,
    ) -> Result<mpsc::Receiver<WireEvent>, Mismatch> {
        if let Some(mismatch) = self.outbound.mismatch(&subject.agent, subject.mode, claims) {
            let why = mismatch.to_string();
            tracing::warn!(agent = %subject.agent, mode = %subject.mode, reason = why, "agent refused");
            self.agents.recent_errors.record(Some(&subject.agent), &why);
            self.agents.event_recorder.login_refused(&subject.agent, &why);
            self.outbound.list_mismatch(&subject.agent, &mismatch, claims);
            return Err(mismatch);
        }
        let offered = offered.map(|it| if self.syncs_settings { it } else { it.without(Feature::Settings) });
        let no_claims = ClusterClaims::default();
        let is_connected =
            |name: &AgentName| self.agents.get(name).is_some_and(|agent| agent.connected_since().is_some());
        self.outbound.removals.accepted(&subject.agent, claims.unwrap_or(&no_claims), is_connected);
        if let Some(cluster) = claims.and_then(|claims| claims.cluster.as_deref()) {
            self.agents.cluster_ids.remember(&subject.agent, cluster);
        }
        let session = self.agents.connect(&subject.agent, subject.mode, claims, &self.shutdown, clock::now());
        self.metrics.agent_connections.with_label_values(&[subject.agent.as_str()]).inc();
        tracing::info!(
            agent = %subject.agent, mode = %subject.mode, tiphys = offered.is_some(), "agent connected"
        );
        self.agents.event_recorder.connected(
            &subject.agent,
            subject.mode,
            &self.agents.version(&subject.agent),
        );
        session.agent.set_features(offered.clone());
        let claims = claims.unwrap_or(&no_claims);
        self.outbound.mapping.clusters.set_namespace(&subject.agent, &claims.namespace);
        self.outbound.update_former_names(&subject.agent);
        *session.agent.state::<SyncState>().cluster_names.lock() = ClusterNames {
            names: claims.cluster_names.iter().cloned().collect(),
            other_servers: claims.cluster_servers.iter().cloned().collect(),
            ..ClusterNames::default()
        };
        session.agent.state::<Pauses>().on_connect(session.agent.has(Feature::Control));
        // Before the stream starts, so that a paused agent gets nothing.
        self.fleet.update(&session.agent);
        let (sender, outgoing) = mpsc::channel(OUTGOING_BUFFER);
        let topics = self.topics(&session, offered.clone().unwrap_or_default());
        if let Some(view) = &self.view {
            view.mark_connection_change(&subject.agent);
        }
        let (_known, features) = watch::channel(Some(offered.unwrap_or_default()));
        let outbox = Arc::clone(&session.agent.outbox);
        let (limit, cancel) = (self.max_message_size, session.cancel.clone());
        // Boxed, because a task has room for its arguments and its variables, which would both have the pump.
        let pump = Box::pin(pump::run(topics, outbox, features, limit, incoming.boxed(), sender, cancel));
        let (agents, metrics, view) =
            (Arc::clone(&self.agents), Arc::clone(&self.metrics), self.view.clone());
        let shutdown = self.shutdown.clone();
        // The pump owns the sender, so the response ends with the pump.
        self.tasks.spawn(async move {
            let (end, name) = (pump.await, session.agent.name.clone());
            let newest = finish_session(&agents, &metrics, session, &end);
            if let Some(view) = view.filter(|_| newest) {
                shutdown.run_until_cancelled(tokio::time::sleep(RECONNECT_TIME)).await;
                view.mark_connection_change(&name);
            }
        });
        Ok(outgoing)
    }

    /// Every feature that exchanges events with agents has a line here.
    fn topics(&self, session: &SessionHandle, features: Features) -> Arc<Topics> {
        let agent = &session.agent;
        let monitor = AgentMonitor {
            agent: agent.name.clone(),
            agents: Arc::clone(&self.agents),
            metrics: Arc::clone(&self.metrics),
        };
        let sync = SyncTopic {
            agent: Arc::clone(agent),
            outbound: Arc::clone(&self.outbound),
            requests: Arc::clone(&self.requests),
            outages: Arc::clone(&self.outages),
            shared_branches: Arc::clone(&self.shared_branches),
            features,
            is_first: session.is_first,
            resync_interval: self.resync_interval,
        };
        let cluster_info = ClusterInfoTopic {
            agent: agent.name.clone(),
            agents: Arc::clone(&self.agents),
            health: Arc::clone(&session.health),
            view: self.view.clone(),
        };
        let mut topics: Vec<Arc<dyn Topic>> = vec![
            Arc::new(PauseTopic { agent: Arc::clone(agent), fleet: Arc::clone(&self.fleet) }),
            Arc::new(sync),
            Arc::new(cluster_info),
            Arc::new(FactsTopic {
                agent: Arc::clone(agent),
                secrets: Arc::clone(&self.cluster_secrets),
                view: self.view.clone(),
            }),
            Arc::new(RedisTopic(Arc::clone(agent))),
            Arc::new(ApiAnswers(Arc::clone(agent))),
            Arc::new(Heartbeat),
        ];
        if let Some(exports) = self.exports.as_ref().filter(|_| agent.has(Feature::Exports)) {
            topics.push(Arc::new(exports.topic(session, &self.tasks)));
        }
        let mut topics = Topics::new(Arc::new(monitor), topics);
        topics.slow_lanes = self.slow_lanes.clone();
        Arc::new(topics)
    }
}

/// Ends a session whose stream has ended. Returns false if a newer session has replaced it.
fn finish_session(agents: &Agents, metrics: &Metrics, session: SessionHandle, end: &pump::End) -> bool {
    let (agent, since) = (Arc::clone(&session.agent), session.since);
    if matches!(end, pump::End::Broken(_)) {
        metrics.send_errors.with_label_values(&[agent.name.as_str(), "transport-closing"]).inc();
    }
    let newest = session.end(clock::now());
    report_end(agents, &agent.name, end, newest);
    agents.notify_routing_change();
    tracing::info!(agent = %agent.name, %since, reason = %end, replaced = !newest, "agent's stream ended");
    newest
}

/// Reports why a stream ended, unless its session was cancelled here or replaced by a newer one.
fn report_end(agents: &Agents, name: &AgentName, end: &pump::End, newest: bool) {
    if matches!(end, pump::End::Cancelled) {
        return;
    }
    if let Some(blocked) = agents.revoked(name) {
        agents.recent_errors.record(Some(name), &format!("it was cut off: {blocked}"));
        agents.event_recorder.revoked(name, &blocked);
        return;
    }
    if !matches!(end, pump::End::Closed) {
        agents.recent_errors.record(Some(name), &format!("its stream ended: {end}"));
    }
    if newest {
        agents.event_recorder.disconnected(name, end);
    }
}
