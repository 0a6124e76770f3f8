//! Turns checked options into a configuration: reads Secrets and files, and reloads certificates.

use prometheus::Registry;
use tiphys_core::process::options::{KeyPair, Problem, Problems};
use tiphys_core::process::spire::Trust;
use tiphys_core::process::{metrics, tasks};
use tiphys_core::security::passwords::Credentials;
use tiphys_core::security::spire::{Method, Spire};
use tiphys_core::security::tls::{ClientTls, Policy, ServerIdentity, TlsCredentials};
use tiphys_kube::client;
use tiphys_kube::client::api_server::ApiServer;
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tiphys_kube::event_recorder::{self, EventRecorder};
use tiphys_net::transport::DialOptions;
use tiphys_sync::redis;
use tiphys_sync::session::spans;
use tokio_util::sync::CancellationToken;

use crate::fleet::onboarding::renewal::Renewal;
use crate::fleet::sessions::{BACKOFF, Grpc, Sites};
use crate::options::{Roots, Settings, Transport};
use crate::proxies::resource::policy_file;
use crate::{ClusterCacheConfig, Config, ProxyConfig, RepoServerPort};

/// The keys of a Secret that may hold the CA's certificate.
const CA: &[&str] = &["ca.crt", "tls.crt"];

/// Tells whether a client certificate that cannot be read prevents the agent's start. It is required if the agent logs in with
/// it, and optional with other credentials, such as a password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientCertificate {
    Required,
    /// The agent proves its identity in another way, so a certificate that cannot be read is left out.
    Optional,
}

/// Prepares the agent's configuration and the connection to its principal, and binds the ports of its features, if any. It also
/// starts the tasks that reload certificates and the proxy's rules, renew the client certificate, and write Events, until
/// `cancel`.
///
/// # Errors
/// Returns the problem that prevents the start, with its remedy.
pub async fn prepare(
    settings: &Settings,
    registry: Registry,
    cancel: &CancellationToken,
) -> Result<(Config, Grpc), Problems> {
    let access = client::process_config(&settings.kubernetes).await.map_err(Problem::from)?;
    let proxy = match &settings.proxy {
        None => None,
        Some(proxy) => Some(ProxyConfig {
            api_server: ApiServer::connect_process(&settings.kubernetes, &access).map_err(Problem::from)?,
            policy: policy_file::policy(&proxy.policy, settings.mode, cancel),
            read_only: proxy.read_only,
            write_rules: proxy.write_rules.clone(),
            denies_secrets: proxy.denies_secrets,
            impersonate: proxy.impersonate,
        }),
    };
    let requests = client::RequestMetrics::new(&registry).map_err(shared_registry)?;
    let client = client::process_client(&settings.kubernetes, &access, &requests).map_err(Problem::from)?;
    let limits = settings.events.then(event_recorder::Limits::default);
    let recorder =
        EventRecorder::start(client.clone(), &settings.namespace, "tiphys-agent", limits, &registry, cancel)
            .map_err(shared_registry)?;
    let reader = Reader::new(client.clone(), settings.namespace.as_str(), recorder.clone(), &registry)
        .map_err(shared_registry)?;

    let tls = load_tls(settings, &reader, cancel).await?;
    register_expiry(&registry, tls.clone())?;
    let link = link(settings, &client, tls);
    start_renewal(settings, &client, &link, &registry, cancel)?;

    let redis = match &settings.redis {
        Some(access) => Some(redis::Config::prepare(access, &reader, cancel).await?),
        None => None,
    };
    let interval = settings.cache_refresh_interval.max(settings.liveness.min_resync_interval());
    let cluster_cache = redis.clone().map(|redis| ClusterCacheConfig { redis, interval });
    let repo_server = match &settings.repo_server {
        Some(listen) => {
            let listener = listen.bind().await.map_err(|error| {
                Problem::new(
                    format!("cannot listen on {listen}: {error}"),
                    "choose another --repo-server-port",
                )
            })?;
            Some(RepoServerPort::new(listener)?)
        }
        None => None,
    };
    let messages = settings.messages.open().await?;

    let config = Config {
        mode: settings.mode,
        client,
        namespace: settings.namespace.clone(),
        pod_name: settings.pod_name.clone(),
        sync: settings.sync.clone(),
        cluster_cache,
        controller_timeout: settings.controller_timeout,
        proxy,
        redis,
        repo_server,
        heartbeat: settings.heartbeat_interval,
        liveness: settings.liveness,
        pause: settings.pause,
        runner: settings.runner.clone(),
        catalog: settings.catalog,
        import_limit: settings.import_limit,
        messages,
        backoff: BACKOFF,
        machine_health: None,
        registry,
        recorder,
        traces: spans::to_collector("agent", settings.collector.as_ref()),
    };
    Ok((config, link))
}

/// Describes the failure to register a metric, which happens if two agents of a process share a registry.
pub(super) fn shared_registry(error: metrics::Error) -> Problem {
    Problem::new(error.to_string(), "give each agent a registry of its own")
}

/// Registers the metric for the expiry of the client certificate. Without `tls`, it has no samples.
pub(super) fn register_expiry(registry: &Registry, tls: Option<ClientTls>) -> Result<(), Problem> {
    let registered = match tls {
        Some(tls) => {
            metrics::register_certificate_expiry(registry, vec![("client", Box::new(move || tls.validity()))])
        }
        None => metrics::register_certificate_expiry(registry, Vec::new()),
    };
    registered.map_err(shared_registry)
}

/// Loads the certificates for the connection to the principal, and reloads them until `cancel`. Returns `None` for plaintext.
async fn load_tls(
    settings: &Settings,
    reader: &Reader,
    cancel: &CancellationToken,
) -> Result<Option<ClientTls>, Problem> {
    match &settings.transport {
        Transport::Plaintext => Ok(None),
        Transport::Spire { spire, policy } => spire_tls(spire, policy.clone(), cancel).await.map(Some),
        Transport::Tls { roots, identity, policy } => {
            let certificate = if settings.credentials == Credentials::Mtls {
                ClientCertificate::Required
            } else {
                ClientCertificate::Optional
            };
            client_tls(reader, roots.as_ref(), identity, certificate, policy.clone(), cancel).await.map(Some)
        }
    }
}

/// Builds the link to the principal from the settings. It does not connect yet.
fn link(settings: &Settings, client: &kube::Client, tls: Option<ClientTls>) -> Grpc {
    let mut dial = DialOptions::new(settings.server.host.clone(), settings.server.port, tls);
    dial.websocket = settings.websocket;
    dial.proxy = settings.http_proxy.clone();
    dial.bus = settings.bus.clone();
    log_route(&dial);
    // HTTP/2 needs no keepalive by default, because the agent's gRPC pings show whether the principal hangs. Over WebSocket,
    // those would not use the stream's connection.
    let by_default = dial.websocket.then(|| settings.liveness.ping_interval());
    dial.keepalive_interval = settings.keepalive_interval.or(by_default);
    Grpc {
        version: settings.announced_version.clone(),
        profile: settings.profile.clone(),
        compression: settings.compression,
        liveness: settings.liveness,
        max_message_size: settings.max_message_size,
        sites: Sites::stored(client.clone(), &settings.namespace),
        ..Grpc::new(dial, settings.credentials.clone(), &*settings.namespace)
    }
}

/// Starts the task that renews the client certificate until `cancel`, if that certificate comes from a Secret.
fn start_renewal(
    settings: &Settings,
    client: &kube::Client,
    link: &Grpc,
    registry: &Registry,
    cancel: &CancellationToken,
) -> Result<(), Problem> {
    let Transport::Tls { identity: KeyPair::Secret(name), .. } = &settings.transport else { return Ok(()) };
    let Some(tls) = link.dial.tls.clone() else { return Ok(()) };
    let link = link.clone();
    let dial = move || link.dial_in_use();
    let renewal =
        Renewal::new(client.clone(), &settings.namespace, name, dial, tls, registry).map_err(|error| {
            Problem::new(error.to_string(), "give every agent of a process a registry of its own")
        })?;
    tasks::spawn(renewal.run(cancel.clone()));
    Ok(())
}

/// Logs how the principal is reached, if that is through NATS or an HTTP proxy.
pub(super) fn log_route(dial: &DialOptions) {
    match (&dial.bus, &dial.proxy) {
        (Some(bus), proxy) => {
            tracing::info!(%bus, "the principal is reached through NATS");
            if let Some(proxy) = proxy {
                tracing::warn!(%proxy, "HTTPS_PROXY is ignored: NATS is reached directly");
            }
        }
        (None, Some(proxy)) => {
            tracing::info!(%proxy, "the principal is reached through the proxy of HTTPS_PROXY");
        }
        (None, None) => {}
    }
}

/// Builds the TLS configuration from the SPIFFE Workload API, and follows its updates until `cancel`.
async fn spire_tls(spire: &Spire, policy: Policy, cancel: &CancellationToken) -> Result<ClientTls, Problem> {
    let trust = match policy.server.clone() {
        // The CAs of other trust domains must not vouch for this ID.
        ServerIdentity::Spiffe(Some(principal)) => Trust::Of(principal),
        ServerIdentity::Spiffe(None) | ServerIdentity::HostName | ServerIdentity::Unverified => Trust::All,
    };
    // With a JWT, the agent presents no certificate, because the principal would refuse the SVID of a federated trust domain.
    let method = spire.method;
    let used = move |svid: &TlsCredentials| match method {
        Method::Mtls => svid.clone(),
        Method::Jwt => TlsCredentials::ca_only(svid.ca.clone()),
    };
    spire
        .tls(
            trust,
            |svid| ClientTls::new(&used(svid), policy),
            move |tls, svid| tls.replace(&used(svid)),
            cancel,
        )
        .await
}

/// Builds the TLS configuration from files or Secrets, and reloads it when they change, until `cancel`. Without `roots`, the
/// principal's certificate is not verified. If `certificate` is optional and `identity` cannot be read, the agent presents none.
pub(super) async fn client_tls(
    reader: &Reader,
    roots: Option<&Roots>,
    identity: &KeyPair,
    certificate: ClientCertificate,
    mut policy: Policy,
    cancel: &CancellationToken,
) -> Result<ClientTls, Problem> {
    let ca = roots.map(|roots| FileOrSecret::of_roots(roots, CA));
    let with_certificate = CredentialSources::of(identity, ca.clone());
    let (sources, material) = match reader.read_all(&with_certificate).await {
        Ok(material) => (with_certificate, material),
        Err(problem) if certificate == ClientCertificate::Required => return Err(problem),
        Err(_) => {
            let ca_only = CredentialSources { ca, ..CredentialSources::default() };
            let material = reader.read_all(&ca_only).await?;
            (ca_only, material)
        }
    };
    if roots.is_none() {
        policy.server = ServerIdentity::Unverified;
    }
    let tls = ClientTls::new(&material, policy).map_err(|error| {
        Problem::new(
            format!("the agent's certificates cannot be used: {error}"),
            "replace them with a matching pair, and the CA that signed the principal's certificate",
        )
    })?;
    let reloaded = tls.clone();
    reader.reload_on_change("client", sources, material, cancel, move |material| reloaded.replace(material));
    Ok(tls)
}
