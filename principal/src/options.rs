//! The principal's options: flags, environment variables and defaults of argocd-agent, and additional ones.

use std::time::Duration;

use clap::Args;
use tiphys_core::process::options::{
    ArgoCdOptions, Compatibility, ConfigFile, ListenAddress, Logging, Problems, TraceCollector,
    check_message_size, check_ports, non_zero,
};
use tiphys_core::security::auth_rule::{AuthRule, CertificateField};
use tiphys_core::security::tls::Policy;
use tiphys_kube::client::Access;
use tiphys_model::cluster::Compression;
use tiphys_net::transport::bus::{Bus, BusOptions};

mod authentication;
mod compatibility;
mod embedded;
mod kubernetes;
mod process;
mod redis;
mod server;
mod tls;
mod web;

use authentication::AuthenticationOptions;
use embedded::EmbeddedOptions;
pub use embedded::EmbeddedSettings;
use kubernetes::KubernetesOptions;
use process::ProcessOptions;
use redis::RedisOptions;
use server::ServerOptions;
pub use tiphys_core::process::options::Roots;
use tls::TlsOptions;
pub use tls::{Identity, Transport};
use web::WebOptions;
pub use web::{Viewers, WebSettings};

use crate::WithoutLogin;
use crate::addons::catalog::options::CatalogOptions;
use crate::addons::kafka::KafkaConfig;
use crate::addons::kafka::options::KafkaOptions;
use crate::addons::messages::MessageRules;
use crate::addons::messages::options::MessageOptions;
use crate::fleet::onboarding::options::OnboardingOptions;
pub use crate::fleet::onboarding::options::{DEFAULT_PROXY_ADDRESS, OnboardingSettings};
pub use crate::fleet::sessions::token_key::TokenKey;
use crate::ha::replicas::options::PeerOptions;
use crate::ha::standby::options::SiteOptions;
pub use crate::ha::standby::options::SiteSettings;
pub use crate::metrics::ExportedLabels;
pub use crate::proxies::redis::options::RedisProxy;
use crate::proxies::redis::options::RedisProxyOptions;
use crate::proxies::repo_server::options::RepoServerOptions;
pub use crate::proxies::repo_server::options::RepoServerSettings;
use crate::proxies::resource::options::ProxyOptions;
pub use crate::proxies::resource::options::ProxySettings;
pub use crate::sync::settings::SyncSettings;

/// The principal's options as given on the command line.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    server: ServerOptions,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    authentication: AuthenticationOptions,
    #[command(flatten)]
    kubernetes: KubernetesOptions,
    #[command(flatten)]
    embedded: EmbeddedOptions,
    #[command(flatten)]
    proxy: ProxyOptions,
    #[command(flatten)]
    onboarding: OnboardingOptions,
    #[command(flatten)]
    argocd: ArgoCdOptions,
    #[command(flatten)]
    redis: RedisOptions,
    #[command(flatten)]
    redis_proxy: RedisProxyOptions,
    #[command(flatten)]
    repo_server: RepoServerOptions,
    #[command(flatten)]
    web: WebOptions,
    #[command(flatten)]
    peers: PeerOptions,
    #[command(flatten)]
    site: SiteOptions,
    #[command(flatten)]
    catalog: CatalogOptions,
    #[command(flatten)]
    messages: MessageOptions,
    #[command(flatten)]
    kafka: KafkaOptions,
    #[command(flatten)]
    bus: BusOptions,
    #[command(flatten)]
    process: ProcessOptions,
    #[command(flatten)]
    compatibility: Compatibility<compatibility::Table>,
}

/// The ways in which agents may connect besides gRPC over HTTP/2, and the limits of their connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connections {
    /// The NATS broker through which agents may connect, too, or `None` if there is none.
    pub bus: Option<Bus>,
    /// Whether agents may connect over WebSocket, too.
    pub websocket: bool,
    /// The shortest time that a client must leave between two HTTP/2 pings, or `None` for no limit. A connection that pings more
    /// often is closed.
    pub min_ping_interval: Option<Duration>,
}

/// The principal's options, checked.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The address on which agents are accepted.
    pub listen: ListenAddress,
    /// The address of the Prometheus metrics, or `None` if they are turned off.
    pub metrics: Option<ListenAddress>,
    /// The requests to the operator API on the metrics port that need no login.
    pub without_login: WithoutLogin,
    /// The address of the health checks, or `None` if they are turned off.
    pub health: Option<ListenAddress>,
    pub transport: Transport,
    pub authentication: AuthRule,
    /// Whether the common name of an agent's client certificate must be the name that the agent logs in with. This does not make
    /// a certificate required, and has no effect with `--auth mtls`, which takes the name from the certificate anyway.
    pub match_certificate_subject: bool,
    pub token_key: TokenKey,
    /// The size limit of a gRPC message, in bytes.
    pub max_message_size: usize,
    pub connections: Connections,
    /// The kubeconfig and context of the control plane's API server. They are not used if `embedded` is set.
    pub kubernetes: Access,
    /// Whether the principal writes Kubernetes Events.
    pub events: bool,
    /// The embedded API server, which keeps the control plane's resources on this machine, or `None` if they are in
    /// Kubernetes.
    pub embedded: Option<EmbeddedSettings>,
    /// The namespace of the principal's Secrets and of Argo CD.
    pub namespace: String,
    pub sync: SyncSettings,
    /// The resource proxy, or `None` if it is turned off.
    pub proxy: Option<ProxySettings>,
    pub onboarding: OnboardingSettings,
    /// The control plane's Redis, in which the principal updates Argo CD's cluster view. If this is `None`, that view is not
    /// updated, and the Redis proxy is off, too.
    pub redis: Option<tiphys_sync::redis::Access>,
    /// The compression that Argo CD uses for the values in Redis.
    pub redis_compression: Compression,
    /// The proxy through which Argo CD reads the Redis of the agents' clusters, or `None` if it is turned off.
    pub redis_proxy: Option<RedisProxy>,
    /// The repo-server with which the control plane renders manifests.
    pub repo_server: RepoServerSettings,
    /// The web page about the fleet, or `None` if it is turned off.
    pub web: Option<WebSettings>,
    /// The address at which other principals of the same control plane reach this one, or `None` if it runs alone.
    pub peers: Option<ListenAddress>,
    /// The settings for failover to a second site, or `None` if this control plane has none.
    pub site: Option<SiteSettings>,
    /// Whether the edge catalog's fleet-wide keys (key-value data) and exported services are exchanged with agents.
    pub catalog: bool,
    /// The rules for which agents may send messages to which, or `None` if none are relayed.
    pub message_rules: Option<MessageRules>,
    /// The Kafka cluster that the fleet's events are published to, or `None` if they are not published.
    pub kafka: Option<KafkaConfig>,
    /// The number of threads that run tasks.
    pub threads: usize,
    /// How long the principal goes on serving after SIGTERM.
    pub shutdown_delay: Duration,
    /// The address of the profiles for `go tool pprof`, or `None` if they are turned off.
    pub profiles: Option<ListenAddress>,
    /// The collector that OpenTelemetry traces are sent to, or `None` if tracing is turned off.
    pub collector: Option<TraceCollector>,
    pub logging: Logging,
    /// The warnings to log at the start, about options that are ignored, deprecated or insecure.
    pub notices: Vec<String>,
}

impl Options {
    /// Returns true for `--tls-ciphersuites list`, with which the cipher suites are printed and no principal is
    /// started.
    pub fn lists_cipher_suites(&self) -> bool {
        self.tls.tls_ciphersuites == ["list"]
    }

    /// Checks all options as far as that needs no network access, and converts them to settings.
    ///
    /// Each group of options is checked even if an earlier one has a mistake. The result of a group with a mistake is
    /// `None`, and that of a feature that is turned off is `Some(None)`.
    ///
    /// # Errors
    /// Returns all mistakes, each with its remedy.
    pub fn validate(self) -> Result<Settings, Problems> {
        let mut problems = Problems::default();
        let mut notices = self.compatibility.notices.clone();

        let logging = problems.ok_or_record_all(self.process.logging());

        // How agents connect and authenticate.
        let spire = self.tls.spire_auth_method;
        let authentication =
            problems.ok_or_record(authentication::parse(self.authentication_rule().as_deref(), &mut notices));
        let transport = problems.ok_or_record_all(self.tls.check(authentication.as_ref(), &mut notices));
        if let Some(authentication) = &authentication {
            problems.0.extend(authentication::check_pairing(
                authentication,
                self.tls.insecure_plaintext,
                spire,
            ));
        }
        if spire.is_some()
            && matches!(authentication, Some(AuthRule::Mtls { source: CertificateField::Subject, .. }))
        {
            notices.push("--auth reads the subject, which names an agent only if its SVID has a DNS name: write mtls:uri:REGEX".to_owned());
        }
        let bus = problems.ok_or_record(self.bus.check(self.tls.insecure_plaintext));
        let token_key = problems.ok_or_record(self.authentication.token_key(&mut notices));

        // High availability and failover.
        problems.0.extend(self.peers.check(token_key.as_ref()).0);
        let is_alone = self.peers.listen().is_none();
        let site = self.site.clone().check(token_key.as_ref(), self.embedded.is_enabled(), is_alone);
        let site = problems.ok_or_record_all(site);
        if spire.is_some() && matches!(site, Some(Some(_))) {
            problems.add(
                "a standby site does not work with --spire-agent-socket: sites verify each other with the CA in its Secret",
                "leave out --ha-enabled, and run several replicas for high availability",
            );
        }

        // The control plane's API server and Redis.
        let embedded = problems.ok_or_record_all(self.embedded.check(&self.kubernetes));
        let kubernetes = problems.ok_or_record_all(self.kubernetes.check(self.embedded.is_enabled()));
        let redis = problems.ok_or_record_all(self.redis.check(
            &self.argocd,
            self.embedded.is_enabled(),
            &mut notices,
        ));
        let policy = match &transport {
            Some(Transport::Tls { policy, .. }) => policy.clone(),
            Some(Transport::Plaintext) | None => Policy::default(),
        };
        // The Redis proxy is of no use without Redis.
        let redis_proxy = match &redis {
            Some(None) => Some(None),
            _ => problems.ok_or_record_all(self.redis_proxy.check(self.redis.redis_tls_enabled, policy)),
        };

        // The size of messages, and ports that collide.
        problems.0.extend(check_message_size(self.server.grpc_max_message_size).err());
        let redis_proxy_port = redis_proxy.as_ref().and_then(|proxy| Some(proxy.as_ref()?.listen.port));
        problems.0.extend(check_ports(&[
            ("--listen-port", self.server.listen_port),
            ("--metrics-port", self.server.metrics_port),
            ("--healthz-port", self.server.healthz_port),
            ("--redis-proxy-port", redis_proxy_port.unwrap_or_default()),
            ("--embedded-listen-port", self.embedded.port().unwrap_or_default()),
            ("--web-port", self.web.web_port),
            ("--pprof-port", self.process.pprof_port),
            ("--peer-port", self.peers.listen().map_or(0, |listen| listen.port)),
            ("--resource-proxy-listen-port", self.proxy.port().unwrap_or_default()),
        ]));

        // The remaining features.
        let repo_server = problems.ok_or_record_all(self.repo_server.check(&self.argocd));
        let kafka = problems.ok_or_record_all(self.kafka.check(&mut notices));
        let web = problems.ok_or_record(self.web.check(transport.as_ref()));
        let collector = problems.ok_or_record(self.process.collector());
        let own_proxy = self.proxy.port().and_then(|port| self.embedded.neighbour(port));
        // Problems with the TLS policy have been reported for the agents' port already.
        let proxy = problems
            .ok_or_record_all(self.proxy.check(self.server.listen_host.clone(), self.tls.policy().ok()));

        let has_proxy = !matches!(proxy, Some(None));
        let onboarding = problems.ok_or_record_all(
            self.onboarding.or_proxy_at(own_proxy).check(has_proxy, &self.tls.tls_ca_secret_name),
        );

        problems.finish(|| {
            let (access, namespace, sync) = kubernetes?;
            if sync.allowed_namespaces.is_empty() && !sync.destination_based_mapping {
                notices.push(
                    "--allowed-namespaces is empty, so no Application is sent to any agent and existing copies are kept: name \
                     the agents' namespaces, such as --allowed-namespaces '*'"
                        .to_owned(),
                );
            }
            Some(Settings {
                listen: ListenAddress { host: self.server.listen_host, port: self.server.listen_port },
                metrics: ListenAddress::for_monitoring(self.server.metrics_port, self.server.metrics_on_loopback),
                without_login: self.server.metrics_login.into(),
                health: ListenAddress::for_monitoring(self.server.healthz_port, self.server.metrics_on_loopback),
                transport: transport?,
                authentication: authentication?,
                match_certificate_subject: self.tls.client_cert_subject_match,
                token_key: token_key?,
                max_message_size: self.server.grpc_max_message_size as usize,
                connections: Connections {
                    bus: bus?,
                    websocket: self.server.enable_websocket,
                    min_ping_interval: non_zero(self.server.keepalive_min_interval),
                },
                kubernetes: access,
                embedded: embedded?,
                events: self.kubernetes.kubernetes_events,
                namespace,
                sync,
                // With SPIRE, enrolment is off: the agents' port would not trust the certificates that it issues.
                onboarding: onboarding.map(|given| OnboardingSettings { enrolment: given.enrolment && spire.is_none(), ..given })?,
                redis: redis?,
                redis_compression: self.redis.redis_compression_type,
                proxy: proxy?,
                redis_proxy: redis_proxy?,
                repo_server: repo_server?,
                web: web?,
                peers: self.peers.listen(),
                site: site?,
                catalog: self.catalog.catalog,
                message_rules: self.messages.message_rules,
                kafka: kafka?,
                threads: self.process.threads.into(),
                shutdown_delay: self.process.shutdown_delay,
                profiles: ListenAddress::loopback_unless_zero(self.process.pprof_port),
                collector: collector?,
                logging: logging?,
                notices,
            })
        })
    }

    /// Returns the value of `--auth`, or else its default with SPIRE or with `--embedded`. Without those it has no default, and
    /// the result is `None`, which `validate` reports as a missing option.
    fn authentication_rule(&self) -> Option<String> {
        if let Some(given) = &self.authentication.auth {
            return Some(given.clone());
        }
        if let Some(method) = self.tls.spire_auth_method {
            return Some(authentication::default_rule(method).to_owned());
        }
        self.embedded.is_enabled().then(|| embedded::AUTHENTICATION.to_owned())
    }
}

#[cfg(test)]
mod tests;
