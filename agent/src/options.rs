//! The agent's options, with argocd-agent's flags, environment variables and defaults.
//!
//! Each feature declares its options in its own directory. This module puts them in the order of `--help`, and has the options of
//! the connection and the process.

use std::time::Duration;

use clap::Args;
use tiphys_core::process::options::{
    Compatibility, ConfigFile, HostPort, ListenAddress, Logging, Problems, TraceCollector, non_zero,
};
use tiphys_core::security::passwords::Credentials;
use tiphys_kube::client::Access;
use tiphys_model::agent::Mode;
use tiphys_model::profile::Profile;
use tiphys_net::transport::bus::Bus;
use tiphys_net::transport::proxy::Proxy;

mod bus;
mod compatibility;
mod connection;
mod kubernetes;
mod process;
mod tls;
pub(crate) mod transport;

use bus::AgentBusOptions;
use connection::ConnectionOptions;
use kubernetes::KubernetesOptions;
use process::ProcessOptions;
pub use tiphys_core::process::options::Roots;
use tls::TlsOptions;
pub use tls::Transport;

use crate::addons::catalog::options::CatalogOptions;
use crate::addons::commands::RunnerAddress;
use crate::addons::commands::options::RunnerOptions;
use crate::addons::messages::options::MessageOptions;
pub use crate::addons::messages::options::MessageSettings;
use crate::delivery::pause::PauseSettings;
use crate::delivery::pause::options::PauseOptions;
use crate::fleet::cluster_info::options::{ControllerOptions, StatisticsOptions};
use crate::fleet::sessions::Liveness;
use crate::proxies::redis::options::RedisOptions;
use crate::proxies::repo_server::options::RepoServerOptions;
use crate::proxies::resource::options::ProxyOptions;
pub use crate::proxies::resource::options::{PolicySource, ProxySettings};
use crate::sync::options::ApplicationOptions;
pub use crate::sync::options::SyncSettings;

#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    connection: ConnectionOptions,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    applications: ApplicationOptions,
    #[command(flatten)]
    controller: ControllerOptions,
    #[command(flatten)]
    kubernetes: KubernetesOptions,
    #[command(flatten)]
    proxy: ProxyOptions,
    #[command(flatten)]
    redis: RedisOptions,
    #[command(flatten)]
    statistics: StatisticsOptions,
    #[command(flatten)]
    repo_server: RepoServerOptions,
    #[command(flatten)]
    pause: PauseOptions,
    #[command(flatten)]
    runner: RunnerOptions,
    #[command(flatten)]
    catalog: CatalogOptions,
    #[command(flatten)]
    messages: MessageOptions,
    #[command(flatten)]
    bus: AgentBusOptions,
    #[command(flatten)]
    process: ProcessOptions,
    #[command(flatten)]
    compatibility: Compatibility<compatibility::Table>,
}

/// The agent's options after all checks.
#[derive(Debug, Clone)]
pub struct Settings {
    pub server: HostPort,
    pub transport: Transport,
    /// The agent connects over WebSocket instead of HTTP/2.
    pub websocket: bool,
    /// The HTTP proxy between this agent and the principal, if the environment names one.
    pub http_proxy: Option<Proxy>,
    /// The NATS server through which the agent reaches the principal, if it does not connect directly.
    pub bus: Option<Bus>,
    pub credentials: Credentials,
    pub mode: Mode,
    pub liveness: Liveness,
    /// The interval of HTTP/2 or WebSocket keepalive pings. With `None`, an event stream over HTTP/2 gets none, while WebSockets
    /// and the connections for the tunnel, pauses and manifests follow `liveness`.
    pub keepalive_interval: Option<Duration>,
    /// The interval of heartbeat events on the stream. With `None`, none are sent.
    pub heartbeat_interval: Option<Duration>,
    pub announced_version: String,
    /// The role and capabilities that the agent announces for its cluster.
    pub profile: Profile,
    /// Whether the large messages of the event stream are compressed. With `None`, they are if the principal is Tiphys.
    pub compression: Option<bool>,
    /// The largest message that the event stream sends or accepts, in bytes. Other gRPC calls have limits of their own.
    pub max_message_size: usize,
    pub metrics: Option<ListenAddress>,
    pub health: Option<ListenAddress>,
    pub kubernetes: Access,
    /// The agent writes Kubernetes Events.
    pub events: bool,
    /// How this agent takes part in pauses and shutdowns of the fleet.
    pub pause: PauseSettings,
    pub runner: Option<RunnerAddress>,
    /// The agent receives the edge catalog's fleet-wide keys, and exchanges the services and keys that clusters export to each
    /// other.
    pub catalog: bool,
    /// The most bytes of other clusters' catalog exports that this cluster accepts. Changes of exports that it has already may
    /// exceed this limit by a quarter.
    pub import_limit: u64,
    pub messages: MessageSettings,
    /// The namespace of Argo CD in this cluster.
    pub namespace: String,
    /// The name of the agent's pod. With `None`, the agent does not look for another pod of its own.
    pub pod_name: Option<String>,
    pub sync: SyncSettings,
    /// The control plane's access to this cluster's API. With `None`, it has no access.
    pub proxy: Option<ProxySettings>,
    /// The access to the Redis of this cluster's Argo CD. With `None` (`--redis-addr none`), the control plane gets no resource
    /// trees and no statistics from this cluster.
    pub redis: Option<tiphys_sync::redis::Access>,
    /// How often a managed agent reads Argo CD's statistics about this cluster from Redis, while it is connected.
    pub cache_refresh_interval: Duration,
    /// How long a request may wait for a silent application controller until that is reported as stalled. With `None`, the
    /// controller is not checked.
    pub controller_timeout: Option<Duration>,
    /// The address at which the agent serves manifests in place of a repo-server. It is `None` on a cluster with Git access, and
    /// always for an autonomous agent.
    pub repo_server: Option<ListenAddress>,
    /// The address at which the agent serves profiles for `go tool pprof`. With `None`, it serves none.
    pub profiles: Option<ListenAddress>,
    pub collector: Option<TraceCollector>,
    pub logging: Logging,
    /// The lines to log at the start about options that are insecure, deprecated or without effect.
    pub notices: Vec<String>,
}

impl Options {
    /// Returns true if the user has asked to print the supported cipher suites, and not to run an agent.
    pub fn lists_cipher_suites(&self) -> bool {
        self.tls.tls_ciphersuites == ["list"]
    }

    /// Checks the options without any network access, and converts them to [`Settings`].
    ///
    /// # Errors
    /// Returns all problems together, each with its remedy.
    pub fn validate(self) -> Result<Settings, Problems> {
        let mut problems = Problems::default();
        let mut notices = self.compatibility.notices.clone();

        let logging = problems.ok_or_record_all(
            self.process.check(self.repo_server.repo_server_port, self.messages.message_port),
        );
        let connection = problems.ok_or_record_all(self.connection.check());
        let credentials = match self.tls.spire() {
            Ok(spire) => problems.ok_or_record(self.connection.credentials(spire)),
            // The check of the transport reports this mistake in SPIRE's options.
            Err(_) => None,
        };
        let transport = problems.ok_or_record_all(self.tls.check(&mut notices));
        if credentials == Some(Credentials::Mtls) && self.tls.insecure_plaintext {
            problems.add(
                "--creds mtls needs the client certificate that --insecure-plaintext leaves out",
                "leave out --insecure-plaintext, or use --creds header behind a service mesh",
            );
        }
        let http_proxy = match &connection {
            Some((server, _)) => {
                problems.ok_or_record(transport::proxy(server, |name| std::env::var(name).ok()))
            }
            None => Some(None),
        };
        let bus = problems
            .ok_or_record(self.bus.check(self.tls.insecure_plaintext, self.connection.enable_websocket));
        let liveness = problems.ok_or_record(self.connection.liveness());
        let profile = problems.ok_or_record(self.connection.profile());
        let mode = connection.as_ref().map(|(_, mode)| *mode);
        let sync = problems.ok_or_record_all(self.applications.check(mode));
        let access = problems.ok_or_record(self.kubernetes.check());
        let cache_refresh_interval = problems.ok_or_record(self.statistics.interval());
        let redis = problems.ok_or_record_all(self.redis.check(&mut notices));
        let proxy = problems.ok_or_record(self.proxy.check());
        let messages = problems.ok_or_record(self.messages.check());
        let collector = problems.ok_or_record(self.process.collector());
        let repo_server = ListenAddress::all_interfaces_unless_zero(self.repo_server.repo_server_port);
        if repo_server.is_some() && mode == Some(Mode::Autonomous) {
            problems.add(
                "--repo-server-port needs --agent-mode managed: an autonomous cluster writes its own specs, and so could read any path",
                "give this cluster a repo-server of its own, or make the agent managed",
            );
        }

        // A value is `None` only if its problem was recorded, and then this closure is not needed.
        problems.finish(|| {
            let (server, mode) = connection?;
            Some(Settings {
                server,
                transport: transport?,
                websocket: self.connection.enable_websocket,
                http_proxy: http_proxy?,
                bus: bus?,
                credentials: credentials?,
                mode,
                liveness: liveness?,
                keepalive_interval: non_zero(self.connection.keep_alive_ping_interval),
                heartbeat_interval: non_zero(self.connection.heartbeat_interval),
                announced_version: self.connection.announce_version,
                profile: profile?,
                compression: self.connection.enable_compression,
                max_message_size: self.connection.grpc_max_message_size as usize,
                metrics: ListenAddress::for_monitoring(
                    self.process.metrics_port,
                    self.process.metrics_on_loopback,
                ),
                health: ListenAddress::for_monitoring(
                    self.process.healthz_port,
                    self.process.metrics_on_loopback,
                ),
                kubernetes: access?,
                events: self.kubernetes.kubernetes_events,
                pause: self.pause.settings(),
                runner: self.runner.runner,
                catalog: self.catalog.catalog,
                import_limit: self.catalog.catalog_import_limit,
                messages: messages?,
                namespace: self.kubernetes.namespace,
                pod_name: self.kubernetes.pod_name,
                sync: sync?,
                proxy: proxy?,
                redis: redis?,
                cache_refresh_interval: cache_refresh_interval?,
                controller_timeout: self.controller.timeout(),
                repo_server,
                profiles: ListenAddress::loopback_unless_zero(self.process.pprof_port),
                collector: collector?,
                logging: logging?,
                notices,
            })
        })
    }
}

#[cfg(test)]
mod tests;
