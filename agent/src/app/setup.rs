//! Turns checked options into a configuration: reads Secrets and files, and reloads certificates.

use std::time::Duration;

use prometheus::Registry;
use tiphys_core::model::Mode;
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
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::connection::{BACKOFF, Grpc, Sites};
use crate::onboarding::renewal::Renewal;
use crate::options::proxy::read_allow_list;
use crate::options::{PolicySource, Roots, Settings, Transport};
use crate::{AllowList, ClusterCacheConfig, Config, ProxyConfig, ProxyPolicy, RepoServerPort};

/// How often the allow-list is read again. Kubernetes swaps a symlink above mounted files, which file watchers miss.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
const WEBSOCKET_KEEPALIVE: Duration = Duration::from_secs(5);
const CA: &[&str] = &["ca.crt", "tls.crt"];

/// Prepares the agent's configuration and the connection to its principal. Certificates are reloaded in the background
/// until `cancel`.
///
/// # Errors
/// Every problem found, each with its remedy.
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
            policy: policy(&proxy.policy, settings.mode, cancel),
            read_only: proxy.read_only,
            impersonate: proxy.impersonate,
        }),
    };
    let twice =
        |error: metrics::Error| Problem::new(error.to_string(), "give each agent a registry of its own");
    let requests = client::RequestMetrics::new(&registry).map_err(twice)?;
    let client = client::process_client(&settings.kubernetes, &access, &requests).map_err(Problem::from)?;
    let limits = settings.events.then(event_recorder::Limits::default);
    let recorder =
        EventRecorder::start(client.clone(), &settings.namespace, "tiphys-agent", limits, &registry, cancel)
            .map_err(twice)?;
    let reader = Reader::new(client.clone(), settings.namespace.as_str(), recorder.clone(), &registry)
        .map_err(twice)?;
    let tls = match &settings.transport {
        Transport::Plaintext => None,
        Transport::Spire { spire, policy } => Some(spire_tls(spire, policy.clone(), cancel).await?),
        Transport::Tls { roots, identity, policy } => {
            let own = settings.credentials == Credentials::Mtls;
            Some(client_tls(&reader, roots.as_ref(), identity, own, policy.clone(), cancel).await?)
        }
    };
    let ask = |tls: ClientTls| Box::new(move || tls.validity()) as Box<_>;
    let certificates = tls.clone().map(|tls| ("client", ask(tls)));
    metrics::register_certificate_expiry(&registry, certificates.into_iter().collect()).map_err(twice)?;
    let mut dial = DialOptions::new(settings.server.host.clone(), settings.server.port, tls);
    dial.websocket = settings.websocket;
    dial.proxy = settings.http_proxy.clone();
    dial.bus = settings.bus.clone();
    log_route(&dial);
    // Over HTTP/2, calls on the stream's connection show whether the principal hangs.
    let by_default = dial.websocket.then_some(WEBSOCKET_KEEPALIVE);
    dial.keepalive_interval = settings.keepalive_interval.or(by_default);
    let link = Grpc {
        version: settings.announced_version.clone(),
        profile: settings.profile.clone(),
        compression: settings.compression,
        max_message_size: settings.max_message_size,
        sites: Sites::stored(client.clone(), &settings.namespace),
        ..Grpc::new(dial, settings.credentials.clone(), &*settings.namespace)
    };
    if let (Transport::Tls { identity: KeyPair::Secret(name), .. }, Some(tls)) =
        (&settings.transport, link.dial.tls.clone())
    {
        let (client, namespace, link) = (client.clone(), settings.namespace.as_str(), link.clone());
        let renewal = Renewal::new(client, namespace, name, move || link.dial_in_use(), tls, &registry)
            .map_err(|error| {
                Problem::new(error.to_string(), "give every agent of a process a registry of its own")
            })?;
        tasks::spawn(renewal.run(cancel.clone()));
    }
    let redis = match &settings.redis {
        Some(access) => Some(redis::Config::prepare(access, &reader, cancel).await?),
        None => None,
    };
    let interval = settings.cache_refresh_interval;
    let cluster_cache = redis.clone().map(|redis| ClusterCacheConfig { redis, interval });
    let repo_server = match &settings.repo_server {
        Some(listen) => Some(RepoServerPort::new(listen.bind().await.map_err(|error| {
            Problem::new(format!("cannot listen on {listen}: {error}"), "choose another --repo-server-port")
        })?)?),
        None => None,
    };
    let config = Config {
        mode: settings.mode,
        client,
        namespace: settings.namespace.clone(),
        sync: settings.sync.clone(),
        cluster_cache,
        proxy,
        redis,
        repo_server,
        heartbeat: settings.heartbeat_interval,
        fleet: settings.fleet,
        runner: settings.runner.clone(),
        catalog: settings.catalog,
        import_limit: settings.import_limit,
        pauses: BACKOFF,
        machine_health: None,
        registry,
        recorder,
        traces: spans::to_collector("agent", settings.collector.as_ref()),
    };
    Ok((config, link))
}

/// Logs the way to the principal unless it is direct.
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

/// Returns the policy. Its rules are reloaded from their file until `cancel`. A mistake there stops only new rules: without
/// them, fewer requests pass.
fn policy(source: &PolicySource, mode: Mode, cancel: &CancellationToken) -> watch::Receiver<ProxyPolicy> {
    let managed = move |rules| ProxyPolicy::Managed(mode, rules);
    let (path, with): (_, Box<dyn Fn(AllowList) -> ProxyPolicy + Send + Sync>) = match source {
        PolicySource::Managed(None) => return watch::channel(managed(AllowList::default())).1,
        PolicySource::All => return watch::channel(ProxyPolicy::All).1,
        PolicySource::Managed(Some(path)) => (path.clone(), Box::new(managed)),
        PolicySource::AllowList(path) => (path.clone(), Box::new(ProxyPolicy::AllowList)),
    };
    let (sender, receiver) = watch::channel(with(AllowList::default()));
    let (mut known, mut last_failure) = (AllowList::default(), String::new());
    let mut reload = move || match read_allow_list(&path) {
        Ok(rules) => {
            last_failure.clear();
            if rules != known {
                tracing::info!(path = %path.display(), "rules of the resource proxy loaded");
                for word in rules.upper_case_words() {
                    tracing::warn!(path = %path.display(), word, "this matches nothing: Kubernetes writes verbs and resources in lower case");
                }
                sender.send_replace(with(rules.clone()));
                known = rules;
            }
        }
        Err(problem) if problem.message != last_failure => {
            tracing::warn!(
                error = problem.message,
                remedy = problem.remedy,
                "cannot load the rules of the resource proxy; the last valid ones stay in force, if there were any"
            );
            last_failure = problem.message;
        }
        Err(_) => {}
    };
    reload();
    tasks::spawn(cancel.clone().run_until_cancelled_owned(async move {
        let mut look = tokio::time::interval(RELOAD_INTERVAL);
        loop {
            look.tick().await;
            reload();
        }
    }));
    receiver
}

async fn spire_tls(spire: &Spire, policy: Policy, cancel: &CancellationToken) -> Result<ClientTls, Problem> {
    let trust = match policy.server.clone() {
        // The CAs of other trust domains must not vouch for this ID.
        ServerIdentity::Spiffe(Some(principal)) => Trust::Of(principal),
        ServerIdentity::Spiffe(None) | ServerIdentity::HostName => Trust::All,
    };
    // The principal would refuse the SVID of a federated trust domain.
    let method = spire.method;
    let used = move |svid: &TlsCredentials| match method {
        Method::Mtls => svid.clone(),
        Method::Jwt => TlsCredentials::ca_only(svid.ca.clone()),
    };
    spire
        .tls(
            trust,
            |svid| ClientTls::new(&used(svid), policy, false),
            move |tls, svid| tls.replace(&used(svid)),
            cancel,
        )
        .await
}

pub(super) async fn client_tls(
    reader: &Reader,
    roots: Option<&Roots>,
    identity: &KeyPair,
    own_certificate_required: bool,
    policy: Policy,
    cancel: &CancellationToken,
) -> Result<ClientTls, Problem> {
    let ca = roots.map(|roots| FileOrSecret::of_roots(roots, CA));
    let with_own = CredentialSources::of(identity, ca.clone());
    let (places, material) = match reader.read_all(&with_own).await {
        Ok(material) => (with_own, material),
        // The client certificate is optional unless the method is mtls.
        Err(problem) if own_certificate_required => return Err(problem),
        Err(_) => {
            let without = CredentialSources { ca, ..CredentialSources::default() };
            let material = reader.read_all(&without).await?;
            (without, material)
        }
    };
    let tls = ClientTls::new(&material, policy, roots.is_none()).map_err(|error| {
        Problem::new(
            format!("the agent's certificates cannot be used: {error}"),
            "replace them with a matching pair, and the CA that signed the principal's certificate",
        )
    })?;
    let replaced = tls.clone();
    reader.reload_on_change("client", places, material, cancel, move |material| replaced.replace(material));
    Ok(tls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn invalid_proxy_rules_count_once_they_are_right() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("rules.yaml");
        std::fs::write(&file, "rules: [{verb: [get], resources: [pods]}]").unwrap();
        let cancel = CancellationToken::new();
        let of = |rules| ProxyPolicy::Managed(Mode::Managed, rules);
        let mut policy = policy(&PolicySource::Managed(Some(file.clone())), Mode::Managed, &cancel);
        assert_eq!(*policy.borrow_and_update(), of(AllowList::default()));

        let rules = "rules: [{verbs: [get], resources: [pods]}]";
        std::fs::write(&file, rules).unwrap();
        policy.changed().await.unwrap();
        assert_eq!(*policy.borrow(), of(AllowList::parse(rules).unwrap()));
        cancel.cancel();
    }
}
