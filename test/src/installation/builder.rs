//! The CA and the token key of a fleet, and the configurations of principals and agents that trust them.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::Client;
use kube::config::Kubeconfig;
use serde_json::json;
use tiphys_agent::ProxyPolicy;
use tiphys_agent::fleet::sessions::Grpc;
use tiphys_core::process::clock;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::passwords::Credentials;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, ServerTls, TlsCredentials};
use tiphys_core::security::token::Issuer;
use tiphys_kube::client::api_server::ApiServer;
use tiphys_model::Mode;
use tiphys_model::pattern::NamePattern;
use tiphys_net::transport::DialOptions;
use tiphys_principal::{ControlPlaneConfig, PeersConfig, ProxyConfig, Server, SyncSettings};
use tokio::sync::watch;

use super::secrets::{AGENT_TLS, AUTHORITIES, PRINCIPAL_TLS, PROXY_TLS, TOKEN_KEY, put_in};
use super::{DAY, server_certificate};

/// Any free port of the loopback interface.
pub const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Makes configurations that callers adjust and pass to [`Principal::start`](super::Principal::start) and
/// [`Agent::start`](super::Agent::start), and the Secrets for sides that are configured by options.
#[derive(Clone)]
pub struct Builder {
    /// Namespace of Argo CD, principals and agents.
    pub namespace: String,
    pub ca: Arc<Ca>,
    pub issuer: Issuer,
    /// The key that `issuer` has at first.
    pub token_key: Secret,
    /// `--unchanged-status-interval` of both sides.
    pub unchanged_status_interval: Option<Duration>,
    /// Interval of comparisons on both sides. `None`: only when an agent connects.
    pub resync_interval: Option<Duration>,
}

impl Builder {
    pub fn new(namespace: &str) -> anyhow::Result<Self> {
        Self::with_keys(
            namespace,
            Ca::generate("first", clock::now(), 10 * DAY)?,
            Issuer::generate_key(2048)?,
        )
    }

    /// For the sides of a fleet that another process has made.
    pub fn with_keys(namespace: &str, ca: Ca, token_key: Secret) -> anyhow::Result<Self> {
        Ok(Self {
            namespace: namespace.to_owned(),
            ca: Arc::new(ca),
            issuer: Issuer::from_pem(&token_key)?,
            token_key,
            unchanged_status_interval: SyncSettings::default().unchanged_status_interval,
            resync_interval: SyncSettings::default().resync_interval,
        })
    }

    pub fn client_certificate(&self, name: &str) -> anyhow::Result<TlsCredentials> {
        Ok(self.ca.issue_client::<&str>(name, &[], clock::now(), DAY)?)
    }

    /// Returns a kubeconfig with which a client reaches the cluster of `agent` through the resource proxy at this port.
    pub fn proxy_kubeconfig(&self, agent: &str, port: u16) -> anyhow::Result<Kubeconfig> {
        let own = self.client_certificate(agent)?;
        let file = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "proxy",
            "clusters": [{"name": "proxy", "cluster": {
                "server": format!("https://127.0.0.1:{port}"), "certificate-authority-data": STANDARD.encode(&own.ca),
            }}],
            "users": [{"name": "proxy", "user": {
                "client-certificate-data": STANDARD.encode(&own.chain), "client-key-data": STANDARD.encode(own.key.expose()),
            }}],
            "contexts": [{"name": "proxy", "context": {"cluster": "proxy", "user": "proxy", "namespace": self.namespace}}],
        });
        Ok(serde_json::from_value(file)?)
    }

    pub fn server_tls(&self, policy: Policy) -> anyhow::Result<ServerTls> {
        Ok(ServerTls::new(&server_certificate(&self.ca)?, policy)?)
    }

    /// A principal with mTLS on a free port. It serves all namespaces, and has no limit of deletions.
    pub fn principal_config(&self, client: Client) -> anyhow::Result<tiphys_principal::Config> {
        let mut control_plane = ControlPlaneConfig::new(client, &self.namespace);
        control_plane.sync.allowed_namespaces = vec![NamePattern::new("*")?];
        control_plane.sync.deletion_limit = None;
        control_plane.sync.unchanged_status_interval = self.unchanged_status_interval;
        control_plane.sync.resync_interval = self.resync_interval;
        let auth = AuthRule::parse("mtls:CN=([^,]+)")?;
        let mut config = tiphys_principal::Config::new(control_plane, auth, self.issuer.clone());
        config.agents.tls = Some(self.server_tls(Policy::mutual())?);
        Ok(config)
    }

    /// A principal's resource proxy on a free port, without operators.
    pub fn resource_proxy(&self) -> anyhow::Result<ProxyConfig> {
        let tls = self.server_tls(Policy { alpn: Alpn::H2OrHttp1, ..Policy::mutual() })?;
        Ok(ProxyConfig { listen: ANY_PORT, tls, operators: Vec::new() })
    }

    /// A principal's port for other principals.
    pub fn peers(client: Client) -> anyhow::Result<Box<dyn Server>> {
        let name = format!("principal-{}", fastrand::u64(..));
        Ok(Box::new(PeersConfig::new(ANY_PORT, name, client)?))
    }

    pub fn agent_config(&self, mode: Mode, client: Client) -> tiphys_agent::Config {
        let mut config = tiphys_agent::Config::new(mode, client, &self.namespace);
        config.sync.unchanged_status_interval = self.unchanged_status_interval;
        config.sync.resync_interval = self.resync_interval;
        config
    }

    /// An agent's side of the resource proxy, which passes all requests.
    pub fn open_proxy(api_server: ApiServer) -> tiphys_agent::ProxyConfig {
        let policy = watch::channel(ProxyPolicy::All).1;
        tiphys_agent::ProxyConfig {
            api_server,
            policy,
            read_only: false,
            write_rules: None,
            denies_secrets: false,
            impersonate: false,
        }
    }

    /// Connection settings of the agent `name` for the principal at this port.
    pub fn dial_options(&self, name: &str, port: u16) -> anyhow::Result<DialOptions> {
        let tls = ClientTls::new(&self.client_certificate(name)?, Policy::default())?;
        Ok(DialOptions::new("127.0.0.1", port, Some(tls)))
    }

    pub fn link(&self, dial: DialOptions) -> Grpc {
        Grpc::new(dial, Credentials::Mtls, &self.namespace)
    }

    /// Writes the CA with its key into the Secret of a control plane.
    pub async fn store_ca(&self, client: &Client) -> anyhow::Result<()> {
        let pair =
            [("tls.crt", self.ca.certificate_pem().as_bytes()), ("tls.key", self.ca.key_pem().expose())];
        put_in(client, &self.namespace, AUTHORITIES, &pair).await
    }

    /// Writes all Secrets that a principal reads by default.
    pub async fn store_for_principal(&self, client: &Client) -> anyhow::Result<()> {
        for name in [PRINCIPAL_TLS, PROXY_TLS] {
            self.store_pair(client, name, &server_certificate(&self.ca)?).await?;
        }
        self.store_ca(client).await?;
        put_in(client, &self.namespace, TOKEN_KEY, &[("jwt.key", self.token_key.expose())]).await
    }

    /// Writes the Secrets that an agent reads by default, with this client certificate.
    pub async fn store_for_agent(&self, client: &Client, own: &TlsCredentials) -> anyhow::Result<()> {
        put_in(client, &self.namespace, AUTHORITIES, &[("ca.crt", &own.ca)]).await?;
        self.store_pair(client, AGENT_TLS, own).await
    }

    async fn store_pair(&self, client: &Client, name: &str, pair: &TlsCredentials) -> anyhow::Result<()> {
        put_in(client, &self.namespace, name, &[("tls.crt", &pair.chain), ("tls.key", pair.key.expose())])
            .await
    }
}
