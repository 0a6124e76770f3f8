//! Options for the resource proxy: argocd-agent's flags and additional ones.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{KeyPair, ListenAddress, Problem, Problems, Roots};
use tiphys_core::security::tls::{Alpn, ClientCertificate, Policy};
use tiphys_model::pattern::NamePattern;

use crate::proxies::resource::Operator;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Resource proxy: the clusters' API, for Argo CD and kubectl")]
pub(crate) struct ProxyOptions {
    /// Serve the API of the agents' clusters
    #[arg(long, env = "ARGOCD_PRINCIPAL_ENABLE_RESOURCE_PROXY", action = ArgAction::Set, default_value = "true")]
    enable_resource_proxy: bool,
    /// Port of the resource proxy, on the interfaces of --listen-host; 0 lets the kernel choose
    #[arg(
        long,
        env = "TIPHYS_PRINCIPAL_RESOURCE_PROXY_LISTEN_PORT",
        value_name = "PORT",
        default_value_t = 9090
    )]
    resource_proxy_listen_port: u16,
    /// Secret with the resource proxy's certificate and key
    #[arg(long, env = "ARGOCD_PRINCIPAL_RESOURCE_PROXY_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-agent-resource-proxy-tls")]
    resource_proxy_secret_name: String,
    /// File with the resource proxy's certificate in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_RESOURCE_PROXY_TLS_CERT_PATH", value_name = "FILE")]
    resource_proxy_cert_path: Option<PathBuf>,
    /// File with the resource proxy's private key in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_RESOURCE_PROXY_TLS_KEY_PATH", value_name = "FILE")]
    resource_proxy_key_path: Option<PathBuf>,
    /// Secret with the certificate of the CA that signs the resource proxy's clients
    #[arg(long, env = "ARGOCD_PRINCIPAL_RESOURCE_PROXY_CA_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-agent-ca")]
    resource_proxy_ca_secret_name: String,
    /// File with the certificate of the CA that signs the resource proxy's clients, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_RESOURCE_PROXY_TLS_CA_PATH", value_name = "FILE")]
    resource_proxy_ca_path: Option<PathBuf>,
    /// Common names of client certificates that may reach several agents: NAME, or NAME=AGENTS
    ///
    /// AGENTS is a name, a glob or a /regular expression/; without it, all agents. Such a client names the agent in the
    /// path: /agents/AGENT/api/v1/…
    #[arg(
        long,
        env = "TIPHYS_PRINCIPAL_RESOURCE_PROXY_OPERATORS",
        value_name = "LIST",
        value_delimiter = ','
    )]
    resource_proxy_operators: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct ProxySettings {
    pub listen: ListenAddress,
    pub identity: KeyPair,
    /// The CA that signs the certificates of the proxy's clients.
    pub roots: Roots,
    pub policy: Policy,
    /// The clients that may reach the clusters of several agents through the proxy.
    pub operators: Vec<Operator>,
}

impl ProxyOptions {
    pub(crate) fn port(&self) -> Option<u16> {
        self.enable_resource_proxy.then_some(self.resource_proxy_listen_port)
    }

    /// Checks the options of the resource proxy, and returns its settings, or `None` if it is turned off. The proxy
    /// shares the `host` (`None` for all interfaces) and the TLS `policy` of the agents' port. `policy` is `None` only if its
    /// options have a mistake, and then no settings are returned.
    pub(crate) fn check(
        self,
        host: Option<String>,
        policy: Option<Policy>,
    ) -> Result<Option<ProxySettings>, Problems> {
        let Some(port) = self.port() else { return Ok(None) };
        let mut problems = Problems::default();
        let identity = problems.ok_or_record_all(KeyPair::from_options(
            ("--resource-proxy-cert-path", self.resource_proxy_cert_path.as_deref()),
            ("--resource-proxy-key-path", self.resource_proxy_key_path.as_deref()),
            &self.resource_proxy_secret_name,
        ));
        let ca_path = ("--resource-proxy-ca-path", self.resource_proxy_ca_path.as_deref());
        let roots = problems.ok_or_record(Roots::from_options(ca_path, &self.resource_proxy_ca_secret_name));
        let mut operators = Vec::new();
        for text in &self.resource_proxy_operators {
            operators.extend(problems.ok_or_record(operator(text)));
        }
        problems.finish(|| {
            Some(Some(ProxySettings {
                listen: ListenAddress { host, port },
                identity: identity?,
                roots: roots?,
                policy: Policy {
                    // As in argocd-agent, a token alone is not enough.
                    client_certificate: ClientCertificate::Required,
                    alpn: Alpn::H2OrHttp1,
                    ..policy?
                },
                operators,
            }))
        })
    }
}

/// Parses one value of `--resource-proxy-operators`: `NAME=AGENTS`, or `NAME` for all agents.
fn operator(text: &str) -> Result<Operator, Problem> {
    let (name, agents) = text.split_once('=').unwrap_or((text, "*"));
    if name.is_empty() {
        return Err(Problem::new(
            format!("--resource-proxy-operators: {text:?} has no common name"),
            "write NAME or NAME=AGENTS, such as alice=edge-*",
        ));
    }
    let agents =
        NamePattern::new(agents).map_err(|invalid| Problem::from(("--resource-proxy-operators", invalid)))?;
    Ok(Operator { name: name.to_owned(), agents })
}
