//! `pki issue`: issues certificates with the installation's CA.

use std::net::IpAddr;

use clap::{ArgAction, Args, Subcommand};
use kube::ResourceExt as _;
use tiphys_core::security::pki::Purpose;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;

use super::{check_apart, trust_secret};
use crate::failure::Failure;
use crate::operator::authority::{LEAF_DAYS, authority, issue};
use crate::operator::keys::KeyOptions;
use crate::operator::write::{self, IfExists, TLS, secret};
use crate::operator::{DryRun, Site, Targets, blocklist, names};

/// The common name of the principal's certificate, which is also the name of its Service.
pub(super) const PRINCIPAL: &str = "argocd-agent-principal";
/// The common name of the resource proxy's certificate, which is also the name of its Service.
pub(super) const PROXY: &str = "argocd-agent-resource-proxy";

#[derive(Debug, Subcommand)]
pub(crate) enum Issue {
    /// Issue the principal's certificate, for connections from agents
    Principal {
        /// IP addresses in the certificate, separated by commas
        #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "127.0.0.1")]
        ip: Vec<String>,
        /// DNS names in the certificate, separated by commas
        #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "localhost")]
        dns: Vec<String>,
        #[command(flatten)]
        common: Common,
    },
    /// Issue the resource proxy's certificate, for connections from Argo CD
    ResourceProxy {
        /// IP addresses in the certificate, separated by commas
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        ip: Vec<String>,
        /// DNS names in the certificate, separated by commas
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        dns: Vec<String>,
        /// Issue a certificate without names; clients cannot verify it
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        no_san: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Issue an agent's certificate and store it on its cluster, with the CA's certificate
    Agent(Agent),
    /// Issue the client certificate that self-registration copies into cluster Secrets
    SharedClient(Common),
}

#[derive(Debug, Args)]
pub(crate) struct Agent {
    /// Name of the agent
    #[arg(value_name = "NAME")]
    name: AgentName,
    /// Allow control plane and agent on the same cluster, in different namespaces
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    same_context: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Common {
    /// Replace an existing certificate
    #[arg(long, short, action = ArgAction::Set, default_value = "false")]
    upsert: bool,
    /// Validity of the certificate, in days
    #[arg(long, value_name = "DAYS", default_value_t = LEAF_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    #[command(flatten)]
    key: KeyOptions,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Common {
    fn if_exists(&self) -> IfExists {
        if self.upsert { IfExists::Replace } else { IfExists::Refuse("give --upsert to replace it") }
    }

    /// Issues a server's certificate for `hosts` with the control plane's CA, and stores it there with its new key. An existing
    /// Secret is replaced only with `--upsert`.
    async fn issue_for_server(
        &self,
        targets: &Targets,
        secret_name: &str,
        common_name: &str,
        hosts: &[String],
    ) -> Result<(), Failure> {
        let site = targets.control_plane().await?;
        let ca = authority(&site).await?.ca;
        let issued = issue(&ca, self.days, &self.key, common_name, hosts, None)?;
        write::all(&site, vec![(tls_secret(secret_name, &issued), self.if_exists())], self.dry_run).await
    }
}

/// Returns a Secret of the type `kubernetes.io/tls` with the issued certificate and its key.
pub(super) fn tls_secret(name: &str, issued: &TlsCredentials) -> k8s_openapi::api::core::v1::Secret {
    secret(name, TLS, [("tls.crt", &issued.chain), ("tls.key", issued.key.expose())])
}

impl Issue {
    /// Issues the certificate that the subcommand names, and stores it in a Secret.
    pub(super) async fn run(self, targets: &Targets) -> Result<(), Failure> {
        let nameless = |remedy| Err(Failure::usage("the certificate would have no names").remedy(remedy));
        match self {
            Self::Principal { ip, dns, common } => {
                let hosts = hosts(&ip, &dns)?;
                if hosts.is_empty() {
                    return nameless("give --dns or --ip: agents verify the host name that they connect to");
                }
                common.issue_for_server(targets, names::PRINCIPAL_TLS, PRINCIPAL, &hosts).await
            }
            Self::ResourceProxy { ip, dns, no_san, common } => {
                let hosts = hosts(&ip, &dns)?;
                if hosts.is_empty() && !no_san {
                    return nameless(
                        "give --dns or --ip, as in the server URL of cluster Secrets, or --no-san",
                    );
                }
                if !hosts.is_empty() && no_san {
                    return Err(Failure::usage("--no-san contradicts --dns and --ip")
                        .remedy("give names, or --no-san"));
                }
                common.issue_for_server(targets, names::PROXY_TLS, PROXY, &hosts).await
            }
            Self::SharedClient(common) => {
                let site = targets.control_plane().await?;
                let ca = authority(&site).await?.ca;
                let name = "argocd-agent-shared-client";
                let issued = issue(&ca, common.days, &common.key, name, &[], Some(Purpose::Cluster))?;
                let secret = (tls_secret(names::SHARED_CLIENT_TLS, &issued), common.if_exists());
                write::all(&site, vec![secret], common.dry_run).await
            }
            Self::Agent(options) => options.run(targets).await,
        }
    }
}

impl Agent {
    /// Issues the agent's client certificate with the control plane's CA, and stores it on the agent's cluster, together
    /// with the CA's certificate. Both may be the same cluster only with `--same-context`, and in different namespaces.
    async fn run(self, targets: &Targets) -> Result<(), Failure> {
        let control = targets.control_plane().await?;
        let edge = if self.same_context && !targets.names_agent_cluster() {
            Site { namespace: targets.agent_namespace()?, ..control.clone() }
        } else {
            targets.agent_cluster().await?
        };
        check_apart(&control, &edge).await?;
        if !self.same_context && control.is_on_cluster_of(&edge).await? {
            return Err(Failure::usage(format!("control plane and agent are both at {}", control.server))
                .remedy("choose another --agent-context, or give --same-context if this is intended"));
        }

        let authority = authority(&control).await?;
        let common = &self.common;
        let issued =
            issue(&authority.ca, common.days, &common.key, self.name.as_str(), &[], Some(Purpose::Agent))?;
        let mut client_secret = tls_secret(names::CLIENT_TLS, &issued);
        // The label lets the agent renew the certificate. A value that a user has set stays.
        let existing = write::read(&edge, names::CLIENT_TLS).await?;
        if existing.is_none_or(|secret| !secret.labels().contains_key(label::RENEW)) {
            client_secret.labels_mut().insert(label::RENEW.to_owned(), "true".to_owned());
        }
        let client = (client_secret, common.if_exists());
        // Keep the CAs that the agent trusts now: the principal's certificate may still be signed by an older CA.
        let ca = (trust_secret(&authority), IfExists::Extend);
        write::all(&edge, vec![client, ca], common.dry_run).await?;
        blocklist::admit_name(&control, &self.name, common.dry_run).await
    }
}

/// Checks that `addresses` are IP addresses and that `dns` has none, and returns both as one list.
pub(super) fn hosts(addresses: &[String], dns: &[String]) -> Result<Vec<String>, Failure> {
    let trimmed = |list: &[String]| -> Vec<String> {
        list.iter().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()).collect()
    };
    let addresses = trimmed(addresses);
    let dns = trimmed(dns);
    let is_address = |text: &&String| text.parse::<IpAddr>().is_ok();
    if let Some(address) = addresses.iter().find(|text| !is_address(text)) {
        return Err(Failure::usage(format!("--ip {address:?} is not an IP address"))
            .remedy("write addresses like 192.0.2.1 or 2001:db8::1; DNS names go into --dns"));
    }
    if let Some(name) = dns.iter().find(is_address) {
        return Err(Failure::usage(format!("--dns {name:?} is an IP address"))
            .remedy("give it with --ip: clients ignore addresses among the DNS names"));
    }
    Ok([addresses, dns].concat())
}
