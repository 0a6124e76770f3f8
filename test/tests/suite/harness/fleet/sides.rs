//! Starts and kills principals and agents, each in its own runtime.

use std::net::SocketAddr;

use tiphys_agent::{AllowList, ProxyPolicy};
use tiphys_core::security::tls::{Alpn, Policy};
use tiphys_kube::client::api_server::ApiServer;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_model::Mode;
use tiphys_model::pattern::NamePattern;
use tiphys_net::transport::DialOptions;
use tiphys_principal::{Operator, ProxyConfig, RedisProxyConfig, WebConfig};
use tiphys_sync::reconciler::NamespaceCreation;
use tiphys_sync::session::spans::Traces;
use tiphys_test::installation::{ANY_PORT, Agent, Builder, Principal, TIMEOUT};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Fleet, SESSIONS};

/// How an agent serves the API of its cluster.
#[derive(Clone)]
pub(crate) struct Served {
    /// Replaces the cluster's own API server.
    pub(crate) api_server: Option<ApiServer>,
    pub(crate) policy: watch::Receiver<ProxyPolicy>,
    pub(crate) read_only: bool,
    pub(crate) write_rules: Option<AllowList>,
    pub(crate) impersonate: bool,
}

impl Default for Served {
    fn default() -> Self {
        let policy = watch::channel(ProxyPolicy::All).1;
        Self { api_server: None, policy, read_only: false, write_rules: None, impersonate: false }
    }
}

/// The runtime of a principal or agent, which ends when this is dropped.
pub(crate) struct Process {
    runtime: Option<Runtime>,
    pub(crate) handle: tokio::runtime::Handle,
    pub(crate) stop: CancellationToken,
}

impl Process {
    pub(crate) fn new() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { handle: runtime.handle().clone(), runtime: Some(runtime), stop: CancellationToken::new() }
    }

    /// Returns only when no task runs any more. Until its worker notices the end, a side could still write.
    fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Tokio does not let an async thread wait for a runtime.
            std::thread::spawn(move || runtime.shutdown_timeout(TIMEOUT)).join().unwrap();
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop.cancel();
        self.kill();
    }
}

/// An agent that runs until this is dropped.
pub(crate) struct RunningAgent {
    pub(crate) process: Process,
    pub(crate) handle: tiphys_agent::Handle,
    /// The agent's metrics.
    pub(crate) figures: prometheus::Registry,
}

impl Fleet {
    /// Starts the writers of a side's Events and traces in its runtime.
    fn observers(
        &self,
        service: &'static str,
        client: kube::Client,
        registry: &prometheus::Registry,
        process: &Process,
    ) -> (EventRecorder, Traces) {
        let _entered = process.handle.enter();
        let recorder = EventRecorder::start(
            client,
            &self.namespace,
            "tiphys-test",
            self.events,
            registry,
            &process.stop,
        );
        let collector =
            self.collector.map(|it: SocketAddr| DialOptions::new(it.ip().to_string(), it.port(), None));
        let traces = collector.map(|options| Traces::export(service, &options).unwrap());
        (recorder.unwrap(), traces.unwrap_or_default())
    }

    /// Starts the principal at the same address as before.
    pub(crate) async fn start_principal(&mut self) {
        // After a kill, the system may take a moment to free the ports.
        for address in [self.address, self.proxy, self.redis_proxy_address] {
            Self::until("the port", async || tokio::net::TcpListener::bind(address).await.ok()).await;
        }
        let client = self.as_principal.as_ref().map_or_else(|| self.control.client(), |connect| connect());
        let mut config = self.principal_config(client.clone()).unwrap();
        let plane = &mut config.control_plane;
        plane.sync.allowed_namespaces = self.allowed_namespaces.clone();
        plane.sync.destination_based_mapping = self.by_destination;
        plane.sync.ignore_destinations = self.ignores_destinations;
        plane.sync.namespace_creation = self.create_namespaces.then(NamespaceCreation::default);
        plane.sync.label_selector = self.label_selector.clone();
        plane.sync.deletion_limit = self.deletion_limit;
        plane.sync.disconnect_grace_period = self.disconnect_grace_period;
        plane.sync.controller_settings = self.syncs_everything.then_some(true);
        plane.sync.unscoped_repositories = self.syncs_everything;
        plane.catalog = self.catalog;
        plane.repo_server = self.repo_server.clone();
        plane.kafka = self.kafka.clone();
        plane.cluster_view = self.cluster_view.clone();
        plane.max_message_size = self.max_message_size;
        config.agents.listen = self.address;
        config.agents.connections = self.connections.clone();
        if self.connections.websocket {
            config.agents.tls =
                Some(self.server_tls(Policy { alpn: Alpn::H2OrHttp1, ..Policy::mutual() }).unwrap());
        }
        let operators = [("alice", "*"), ("bob", "edge-*")].map(|(name, agents)| Operator {
            name: name.to_owned(),
            agents: NamePattern::new(agents).unwrap(),
        });
        let proxy =
            ProxyConfig { listen: self.proxy, operators: operators.into(), ..self.resource_proxy().unwrap() };
        config.servers.push(Box::new(proxy));
        if let Some((redis, tls)) = self.redis_proxy.clone() {
            config.servers.push(Box::new(RedisProxyConfig { listen: self.redis_proxy_address, tls, redis }));
        }
        if let Some(access) = self.viewers.clone() {
            let argocd_url = Some("https://argocd.example.com".to_owned());
            let web = WebConfig { listen: ANY_PORT, tls: None, access, allowed: Vec::new(), argocd_url };
            config.servers.push(Box::new(web));
        }
        if self.has_peers {
            config.servers.push(Builder::peers(self.control.client()).unwrap());
        }
        let process = Process::new();
        (config.recorder, config.traces) =
            self.observers("principal", client, &config.control_plane.registry, &process);
        let principal =
            process.handle.spawn(Principal::start(config, process.stop.clone())).await.unwrap().unwrap();
        (self.address, self.proxy, self.web) = (principal.address, principal.proxy.unwrap(), principal.web);
        self.redis_proxy_address = principal.redis.unwrap_or(self.redis_proxy_address);
        self.figures = principal.figures;
        principal.handle.ready().await;
        self.principal = Some((process, principal.handle));
    }

    /// Starts another principal at a new address for agents that start from now on. The old one runs until the result
    /// is dropped.
    pub(crate) async fn start_next_principal(&mut self) -> impl Drop + use<> {
        let former = self.principal.take().unwrap().0;
        (self.address, self.proxy, self.redis_proxy_address) = (ANY_PORT, ANY_PORT, ANY_PORT);
        self.start_principal().await;
        former
    }

    /// Lets the agents that start from now on connect to the principal at this address.
    pub(crate) fn choose_principal(&mut self, address: SocketAddr) {
        self.address = address;
    }

    /// Like `kill -9`.
    pub(crate) fn kill_principal(&mut self) {
        self.principal.take().unwrap().0.kill();
    }

    pub(crate) fn start_agent(&mut self, name: &str) {
        self.sessions = self.figure(SESSIONS);
        let dial = self.dial(self.certificates.get(name).map_or(name, String::as_str));
        let agent = self.run_agent(name, dial);
        self.agents.insert(name.to_owned(), agent);
    }

    /// Runs an agent that the fleet does not wait for, until the result is dropped.
    pub(crate) fn run_agent(&self, name: &str, dial: DialOptions) -> RunningAgent {
        let (cluster, served, process) = (&self.clusters[name], self.served.clone(), Process::new());
        let runtime = process.handle.clone();
        let _entered = runtime.enter();
        let client = self.as_agents.get(name).map_or_else(|| cluster.client(), |connect| connect());
        let mode = if self.autonomous.contains(name) { Mode::Autonomous } else { Mode::Managed };
        let mut config = self.agent_config(mode, client.clone());
        (config.recorder, config.traces) = self.observers("agent", client, &config.registry, &process);
        config.sync.create_namespaces = self.create_namespaces;
        config.sync.policy.adoption = self.adoption;
        config.sync.on_recreate = self.on_recreate.clone();
        config.sync.preserved = self.preserved.clone();
        config.sync.asks_for_settings = self.asks_for_settings;
        config.sync.buffer_interval = self.buffer_interval;
        config.sync.destination_based_mapping = self.by_destination;
        if self.by_destination {
            config.sync.allowed_namespaces = vec![NamePattern::new("team-*").unwrap()];
        }
        config.pause = self.taking_part.get(name).copied().unwrap_or_default();
        (config.catalog, config.import_limit) = (self.catalog, self.import_limit);
        config.cluster_cache = self.cluster_cache.clone();
        config.liveness = self.liveness;
        config.controller_timeout = self.controller_timeout;
        config.pod_name = self.pod_names.get(name).cloned();
        config.runner = self.runners.get(name).cloned();
        config.repo_server = self.repo_server_ports.get(name).map(|address| {
            let listener = std::net::TcpListener::bind(address).unwrap();
            listener.set_nonblocking(true).unwrap();
            tiphys_agent::RepoServerPort::new(listener.try_into().unwrap()).unwrap()
        });
        config.redis = self.redis.get(name).cloned();
        config.proxy = Some(tiphys_agent::ProxyConfig {
            api_server: served.api_server.unwrap_or_else(|| cluster.api_server().unwrap()),
            policy: served.policy,
            read_only: served.read_only,
            write_rules: served.write_rules.clone(),
            denies_secrets: false,
            impersonate: served.impersonate,
        });
        let mut link = self.link(dial);
        link.max_message_size = self.max_message_size;
        link.compression = self.compression;
        link.liveness = self.liveness;
        let agent = Agent::start(config, link, process.stop.clone());
        RunningAgent { process, handle: agent.handle, figures: agent.figures }
    }

    /// Like `kill -9`.
    pub(crate) fn kill_agent(&mut self, name: &str) {
        self.agents.remove(name).unwrap().process.kill();
    }
}
