//! Options for new agents: argocd-agent's flags for cluster Secrets, and additional ones for joining.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, HostPort, Problems};

/// The default address of the resource proxy, which is its Service in the installation manifests.
pub const DEFAULT_PROXY_ADDRESS: &str = "argocd-agent-resource-proxy:9090";

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "New agents, their certificates and their cluster Secrets")]
pub(crate) struct OnboardingOptions {
    /// Let clusters join with a token, and agents renew their certificates; needs the CA's private key in its Secret
    #[arg(long, env = "TIPHYS_PRINCIPAL_ENABLE_JOIN", action = ArgAction::Set, default_value = "true")]
    enable_join: bool,
    /// Lifetime of the certificates issued to agents
    #[arg(long, env = "TIPHYS_PRINCIPAL_AGENT_CERTIFICATE_LIFETIME", value_name = "DURATION")]
    #[arg(default_value = "2160h", value_parser = options::duration)]
    agent_certificate_lifetime: Duration,
    /// Address of the resource proxy to write into cluster Secrets
    #[arg(long, env = "ARGOCD_PRINCIPAL_RESOURCE_PROXY_ADDRESS", value_name = "HOST:PORT")]
    #[arg(default_value = DEFAULT_PROXY_ADDRESS)]
    resource_proxy_address: String,
    /// Refuse agents that have no cluster Secret; has no effect with --enable-self-cluster-registration
    #[arg(long, env = "TIPHYS_PRINCIPAL_REQUIRE_REGISTRATION", action = ArgAction::Set, default_value = "false")]
    require_registration: bool,

    /// Create a cluster Secret for every agent that logs in, and has not had one before
    #[arg(long, env = "ARGOCD_PRINCIPAL_ENABLE_SELF_CLUSTER_REGISTRATION", action = ArgAction::Set)]
    #[arg(default_value = "false")]
    enable_self_cluster_registration: bool,
    /// Secret with the client certificate to copy into these cluster Secrets: tls.crt, tls.key and optionally ca.crt
    #[arg(long, env = "ARGOCD_PRINCIPAL_SELF_REGISTRATION_CLIENT_CERT_SECRET", value_name = "NAME")]
    self_registration_client_cert_secret: Option<String>,
    /// Labels that these cluster Secrets get when they are created, as KEY=VALUE, separated by commas
    #[arg(long, env = "ARGOCD_PRINCIPAL_SELF_REGISTRATION_SECRET_LABELS", value_name = "LABELS")]
    #[arg(value_delimiter = ',')]
    self_registration_secret_labels: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OnboardingSettings {
    /// Whether agents can join with a token and renew their client certificates. It has no effect on a principal without TLS.
    pub enrolment: bool,
    /// Whether an agent that has never had a cluster Secret is refused.
    pub requires_registration: bool,
    /// The lifetime of the client certificates that the principal issues.
    pub lifetime: Duration,
    /// The name of the Secret with the CA that signs agents' certificates.
    pub ca_secret: String,
    /// The host and port at which Argo CD reaches the resource proxy.
    pub proxy_address: String,
    /// The name of the Secret with the client certificate that goes into the cluster Secrets of agents that log in. If
    /// it is `None`, a login creates no cluster Secret.
    pub client_certificate: Option<String>,
    /// The labels of the cluster Secrets that self-registration creates.
    pub secret_labels: BTreeMap<String, String>,
}

/// The shortest lifetime that agents' certificates may be given. With a shorter one, agents would renew constantly.
const MIN_LIFETIME: Duration = Duration::from_secs(60);

impl OnboardingOptions {
    /// Uses `address` for the resource proxy, if one is given and the option still has its default. That default is a
    /// Service, which an embedded control plane does not have.
    pub(crate) fn or_proxy_at(mut self, address: Option<HostPort>) -> Self {
        if let Some(address) = address
            && self.resource_proxy_address == DEFAULT_PROXY_ADDRESS
        {
            self.resource_proxy_address = address.to_string();
        }
        self
    }

    /// Checks the options for self-registration and joining, and returns their settings. `has_proxy` says whether the
    /// resource proxy is turned on.
    pub(crate) fn check(self, has_proxy: bool, ca_secret: &str) -> Result<OnboardingSettings, Problems> {
        let mut problems = Problems::default();
        if self.enable_self_cluster_registration {
            if self.self_registration_client_cert_secret.is_none() {
                problems.add(
                    "--enable-self-cluster-registration needs --self-registration-client-cert-secret",
                    "name the Secret with the client certificate that Argo CD presents to the resource proxy",
                );
            }
            if !has_proxy {
                problems.add(
                    "--enable-self-cluster-registration makes cluster Secrets that lead to the resource proxy, which is off",
                    "leave out --enable-resource-proxy false",
                );
            }
        }
        let host_and_port = self.resource_proxy_address.rsplit_once(':');
        let is_address = host_and_port.is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains(['/', '?', '@', ' ']) && port.parse::<u16>().is_ok()
        });
        if !is_address {
            problems.add(
                format!("--resource-proxy-address: {:?} is not HOST:PORT", self.resource_proxy_address),
                "give the address at which Argo CD reaches the resource proxy, such as argocd-agent-resource-proxy:9090",
            );
        }
        if self.agent_certificate_lifetime < MIN_LIFETIME {
            problems.add(
                "--agent-certificate-lifetime is shorter than a minute",
                "give some days, such as 90d: agents renew their certificates after two thirds of it",
            );
        }
        let client_certificate = if self.enable_self_cluster_registration {
            self.self_registration_client_cert_secret
        } else {
            None
        };
        let labels =
            options::check_labels("--self-registration-secret-labels", &self.self_registration_secret_labels);
        let settings = OnboardingSettings {
            enrolment: self.enable_join,
            requires_registration: self.require_registration && !self.enable_self_cluster_registration,
            lifetime: self.agent_certificate_lifetime,
            ca_secret: ca_secret.to_owned(),
            proxy_address: self.resource_proxy_address,
            client_certificate,
            secret_labels: problems.ok_or_record_all(labels).unwrap_or_default(),
        };
        problems.finish(|| Some(settings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> OnboardingOptions {
        OnboardingOptions {
            require_registration: false,
            enable_join: true,
            agent_certificate_lifetime: Duration::from_secs(3600),
            resource_proxy_address: "proxy:9090".to_owned(),
            enable_self_cluster_registration: false,
            self_registration_client_cert_secret: Some("shared".to_owned()),
            self_registration_secret_labels: Vec::new(),
        }
    }

    #[test]
    fn self_registration_needs_certificate_and_proxy() {
        assert_eq!(options().check(true, "ca").unwrap().client_certificate, None);
        let on = OnboardingOptions { enable_self_cluster_registration: true, ..options() };
        assert_eq!(on.clone().check(true, "ca").unwrap().client_certificate.as_deref(), Some("shared"));
        let bare = OnboardingOptions { self_registration_client_cert_secret: None, ..on };
        assert_eq!(bare.check(false, "ca").unwrap_err().0.len(), 2);
    }

    #[test]
    fn invalid_proxy_address_or_lifetime_is_refused() {
        for address in ["proxy", "https://proxy:9090", ":9090", "proxy:port"] {
            let wrong = OnboardingOptions { resource_proxy_address: address.to_owned(), ..options() };
            assert!(wrong.check(true, "ca").is_err(), "{address}");
        }
        let short = OnboardingOptions { agent_certificate_lifetime: Duration::from_secs(5), ..options() };
        assert!(short.check(true, "ca").is_err());
    }
}
