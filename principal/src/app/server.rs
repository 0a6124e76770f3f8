//! Starts the parts of a principal, and stops them when it is cancelled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use tiphys_admin::principal_lease;
use tiphys_core::process::metrics::{CertificateInUse, register_certificate_expiry};
use tiphys_core::process::readiness::{Guard, Readiness};
use tiphys_core::process::tasks::Tasks;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::tls::ServerTls;
use tiphys_core::security::token::Issuer;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_net::http::pages::TrustedClients;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::spans::Traces;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::addons::{commands, messages};
use crate::app::agent_port::AgentPort;
use crate::app::components::assemble_serving;
use crate::app::control_plane::{ControlPlane, ControlPlaneConfig};
use crate::endpoint::Parts;
use crate::endpoint::access::{Access, WithoutLogin};
use crate::fleet::onboarding::cluster_certificates::ClusterCertificates;
use crate::fleet::onboarding::metrics::OnboardingMetrics;
use crate::fleet::sessions::{AgentStatus, Agents};
use crate::ha::standby::SharedSite;
use crate::proxies::{redis, resource};
use crate::servers::{self, BoundServer, OperatorApi, Principal, Server};
use crate::{Error, api};

/// At shutdown, open streams get this long to end by themselves. Background tasks then get the same time again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A principal's configuration, with its certificates and keys loaded.
pub struct Config {
    pub control_plane: ControlPlaneConfig,
    pub agents: AgentPort,
    pub issuer: Issuer,
    /// The other ports, such as the resource proxy.
    pub servers: Vec<Box<dyn Server>>,
    /// Traces of the events sent to agents.
    pub traces: Traces,
    /// Writes Kubernetes Events about agents and resources.
    pub recorder: EventRecorder,
    /// This control plane's role in failover, or `None` if it has no second site.
    pub site: Option<SharedSite>,
    /// The rules for who may use the operator API on the metrics port.
    pub operators: Access,
    /// The namespace in which runs of remote commands are stored. `None` means the principal's namespace followed by
    /// `-runs`.
    pub runs_namespace: Option<String>,
}

impl Config {
    /// Returns the configuration of a principal on a free port of the loopback interface, without TLS and other
    /// servers.
    pub fn new(control_plane: ControlPlaneConfig, auth: AuthRule, issuer: Issuer) -> Self {
        Self {
            control_plane,
            agents: AgentPort::new(auth),
            issuer,
            servers: Vec::new(),
            traces: Traces::default(),
            recorder: EventRecorder::default(),
            site: None,
            operators: Access::everybody().or_without_login(WithoutLogin::SameHost),
            runs_namespace: None,
        }
    }

    /// Returns the options that decide whether an agent is accepted and which resources it gets, by the name of their
    /// flag. Each principal publishes them in its Lease, and warns if another principal's differ.
    fn shared_options(&self) -> principal_lease::Options {
        let sync = &self.control_plane.sync;
        let port = &self.agents;
        let namespaces: BTreeSet<String> = sync.allowed_namespaces.iter().map(ToString::to_string).collect();
        let options = [
            ("allowed-namespaces", Vec::from_iter(namespaces).join(",")),
            ("destination-based-mapping", sync.destination_based_mapping.to_string()),
            ("ignore-destinations", sync.ignore_destinations.to_string()),
            ("label-selector", sync.label_selector.clone().unwrap_or_default()),
            ("deletion-limit", sync.deletion_limit.unwrap_or_default().to_string()),
            ("catalog", self.control_plane.catalog.to_string()),
            ("namespace-create-enable", sync.namespace_creation.is_some().to_string()),
            ("auth", port.auth.method().to_owned()),
            ("enable-websocket", port.connections.websocket.to_string()),
            ("enable-join", port.enrolment.is_some().to_string()),
            ("ha-enabled", self.site.is_some().to_string()),
        ];
        options.map(|(flag, value)| (flag.to_owned(), value)).into()
    }
}

/// A principal whose ports are open, but not served yet.
pub struct Bound {
    config: Config,
    listener: TcpListener,
    address: SocketAddr,
    servers: Vec<BoundServer>,
    certificates: Vec<(&'static str, ServerTls)>,
    cluster_certificates: ClusterCertificates,
    ready: watch::Sender<bool>,
    /// Keeps the principal from being ready until the control plane has been read.
    control_plane: Guard,
    handle: Handle,
}

/// A handle for observing a running principal, and for serving its operator API.
#[derive(Clone)]
pub struct Handle {
    agents: Arc<Agents>,
    ready: watch::Receiver<bool>,
    readiness: Readiness,
    operator_api: OperatorApi,
    operators: Access,
}

impl Handle {
    /// Returns the status of each agent that has connected since the principal started, sorted by name.
    pub fn agents(&self) -> Vec<AgentStatus> {
        self.agents.status()
    }

    pub fn readiness(&self) -> Readiness {
        self.readiness.clone()
    }

    /// Returns the operator API as a router for the metrics port, where `trusted` clients need no login.
    pub fn operator_api(&self, trusted: TrustedClients) -> Router {
        let router = self.operator_api.clone().fallback();
        router.layer(Extension(trusted)).layer(Extension(self.operators.clone()))
    }

    /// Waits until agents may connect, or until the principal has ended.
    pub async fn ready(&self) {
        // An error means that the principal has ended, which ends the wait, too.
        let _ = self.ready.clone().wait_for(|ready| *ready).await;
    }
}

/// Opens the port for agents and those of the other servers, and registers the metric for the expiry of their
/// certificates. Nothing is served before [`Bound::run`].
///
/// # Errors
/// [`Error`] if a port cannot be opened.
pub async fn bind(mut config: Config) -> Result<Bound, Error> {
    let readiness = Readiness::new();
    let control_plane = readiness.guard("control-plane");
    control_plane.waiting_for("it has not been read yet");

    let mut certificates = Vec::new();
    if let Some(tls) = &config.agents.tls {
        certificates.push(("server", tls.clone()));
    }
    let (listener, address) = servers::bind(config.agents.listen).await?;
    let mut servers = Vec::new();
    for server in std::mem::take(&mut config.servers) {
        let server = BoundServer::bind(server, &readiness).await?;
        if server.port.has_own_certificate
            && let Some(tls) = &server.port.tls
        {
            certificates.push((server.port.name, tls.clone()));
        }
        servers.push(server);
    }

    let ControlPlaneConfig { client, namespace, registry, .. } = &config.control_plane;
    let cluster_certificates = ClusterCertificates::new(client.clone(), namespace);
    let mut in_use = in_use(&certificates);
    let clusters = cluster_certificates.clone();
    in_use.push(("cluster-secrets", Box::new(move || clusters.validity())));
    register_certificate_expiry(registry, in_use)?;

    let blocklist = config.agents.admission.blocklist.clone();
    let agents = Arc::new(Agents::new(config.traces.clone(), config.recorder.clone(), blocklist));
    let ready = watch::Sender::new(false);
    let handle = Handle {
        agents,
        ready: ready.subscribe(),
        readiness,
        operator_api: OperatorApi::default(),
        operators: config.operators.clone(),
    };
    Ok(Bound {
        config,
        listener,
        address,
        servers,
        certificates,
        cluster_certificates,
        ready,
        control_plane,
        handle,
    })
}

/// Returns the features to offer to agents. A feature that needs a port of its own is offered only if its server runs.
/// A principal that wants every status does not let agents hold any back.
fn features(servers: &[BoundServer], config: &ControlPlaneConfig) -> Features {
    let mut features = Features::offered(config.catalog);
    if config.sync.unchanged_status_interval.is_none() {
        features = features.without(Feature::QuietStatuses);
    }
    if config.message_rules.is_none() {
        features = features.without(Feature::Messages).without(Feature::MessageSink);
    }
    for feature in [Feature::Tunnel, Feature::Pings, Feature::Runner] {
        let is_served = servers.iter().any(|server| server.port.feature == Some(feature));
        if !is_served {
            features = features.without(feature);
        }
    }
    features
}

/// Returns a function for each certificate that reads its validity. The metric calls it at each scrape, because
/// certificates are replaced at run time.
fn in_use(certificates: &[(&'static str, ServerTls)]) -> Vec<CertificateInUse> {
    let validity_of = |tls: ServerTls| Box::new(move || tls.validity()) as Box<_>;
    certificates.iter().map(|(name, tls)| (*name, validity_of(tls.clone()))).collect()
}

impl Bound {
    /// Returns the address on which agents are accepted.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of the server whose port has this name, or `None` if there is no such server.
    pub fn address_of(&self, server: &str) -> Option<SocketAddr> {
        self.servers.iter().find(|bound| bound.port.name == server).map(|bound| bound.port.listen)
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Serves until `cancel`, or until this site is on standby. Then lets open streams end.
    ///
    /// Agents may connect only after the control plane has been read: before, the list of an agent's resources could be
    /// incomplete.
    ///
    /// # Errors
    /// [`Error`] if the control plane's UID can be neither read nor created, or a metric is registered already.
    pub async fn run(self, cancel: CancellationToken) -> Result<(), Error> {
        let Self { config, handle: Handle { agents, readiness, operator_api, .. }, .. } = self;
        let tasks = Tasks::default();
        // `cancel` begins the shutdown. `stop` follows it, or comes when the port for agents has ended, and stops all
        // tasks.
        let cancel = cancel.child_token();
        let stop = cancel.child_token();
        if let Some(site) = config.site.clone() {
            let cancel = cancel.clone();
            tasks.spawn(async move {
                cancel.run_until_cancelled(Box::pin(site.guard())).await;
                cancel.cancel();
            });
        }

        // Read the control plane.
        let shared_options = config.shared_options();
        let namespace = config.control_plane.namespace.clone();
        let client = config.control_plane.client.clone();
        let registry = config.control_plane.registry.clone();
        let features = features(&self.servers, &config.control_plane);
        let started = ControlPlane::start_with(
            config.control_plane,
            Arc::clone(&agents),
            tasks.clone(),
            stop.clone(),
            |reason| self.control_plane.waiting_for(reason),
        );
        let Some(control_plane) = started.await? else { return Ok(()) };
        if let Some(site) = &config.site {
            site.set_agents(Arc::clone(&control_plane.registry));
        }

        let principal = Arc::new(Principal {
            namespace,
            agents,
            applications: control_plane.inventory.applications(),
            pauses: control_plane.pauses.clone(),
            issuer: config.issuer,
            certificates: self.certificates,
            shared_options,
            features,
            metrics: Arc::clone(&control_plane.metrics),
            readiness,
            operator_api: operator_api.clone(),
            forwarded: BTreeMap::from([
                commands::runner::HANDLER,
                messages::HANDLER,
                redis::other_principal::HANDLER,
                resource::other_principal::HANDLER,
            ]),
            has_site: config.site.is_some(),
            stop: stop.clone(),
        });

        // Start the operator API, and the components that belong to the ports.
        let mut port = config.agents;
        let onboarding_metrics = OnboardingMetrics::new(&registry)?;
        let (onboarding, onboarding_services) = port.take_onboarding(
            &principal,
            Arc::clone(&control_plane.registry),
            self.cluster_certificates,
            onboarding_metrics,
            tasks.clone(),
        );
        let serving = assemble_serving(
            &control_plane,
            &principal,
            self.servers,
            config.runs_namespace,
            onboarding,
            &registry,
        )?;
        let components = control_plane.components.and(&serving);
        let parts = Parts { principal: Arc::clone(&principal), components, client };
        let _offered = operator_api.offer(api::router(parts));
        serving.run(&tasks, &stop);

        // Serve agents.
        tracing::info!(address = %self.address, tls = port.tls.is_some(), auth = port.auth.method(), "accepting agents");
        let served = port.serve(
            self.listener,
            control_plane,
            principal,
            config.site,
            onboarding_services,
            cancel.clone(),
        );
        self.control_plane.ready();
        self.ready.send_replace(true);

        // A peer that keeps its stream open must not block the shutdown.
        let deadline = async {
            cancel.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = served => {}
            () = deadline => {}
        }
        stop.cancel();
        if tokio::time::timeout(DRAIN_TIMEOUT, tasks.finish()).await.is_err() {
            tracing::warn!(tasks = tasks.running(), "some tasks did not end in time");
        }
        Ok(())
    }
}
