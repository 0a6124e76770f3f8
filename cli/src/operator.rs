//! Code shared by operators' commands: choosing clusters, writing Secrets, asking for confirmation.

pub(crate) mod agent_states;
pub(crate) mod api;
pub(crate) mod authority;
pub(crate) mod beside;
pub(crate) mod blocklist;
pub(crate) mod client;
pub(crate) mod cluster_secrets;
mod confirm;
mod connection;
mod discovery;
pub(crate) mod installation;
pub(crate) mod join_token;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod local;
pub(crate) mod machine;
pub(crate) mod principal_address;
mod principals;
pub(crate) mod refusal;
pub(crate) mod runs;
pub(crate) mod scrape;
pub(crate) mod selection;
pub(crate) mod standby;
pub(crate) mod status;
mod targets;
pub(crate) mod write;

use clap::{Args, Command};

pub(crate) use self::client::with_query;
pub(crate) use self::confirm::Consent;
pub(crate) use self::discovery::PrincipalPods;
pub(crate) use self::principals::Principals;
pub(crate) use self::targets::{Site, Targets};
pub(crate) use self::write::DryRun;
use crate::failure::Failure;
use crate::runtime;

/// Names of an installation's Secrets and ConfigMaps, the same as in argocd-agent.
pub(crate) mod names {
    /// The Secret of the CA. At the control plane it has the CA's private key, and on clusters only the certificate.
    pub(crate) const CA: &str = "argocd-agent-ca";
    /// Secret with the principal's certificate.
    pub(crate) const PRINCIPAL_TLS: &str = "argocd-agent-principal-tls";
    /// Secret with the resource proxy's certificate.
    pub(crate) const PROXY_TLS: &str = "argocd-agent-resource-proxy-tls";
    /// Secret with an agent's certificate.
    pub(crate) const CLIENT_TLS: &str = "argocd-agent-client-tls";
    /// The Secret with the client certificate that all self-registered cluster Secrets share.
    pub(crate) const SHARED_CLIENT_TLS: &str = "argocd-agent-shared-client-tls";
    /// Secret with the JWT signing key.
    pub(crate) const JWT: &str = "argocd-agent-jwt";
    /// The entry of the Secret [`JWT`] that has the signing key.
    pub(crate) const JWT_KEY: &str = "jwt.key";
    /// ConfigMap in which the principal of an embedded control plane records its options.
    pub(crate) const RECORDED_OPTIONS: &str = "tiphys-principal-options";
    /// ConfigMap with the fingerprints of blocked certificates.
    pub(crate) const BLOCKLIST: &str = "argocd-agent-tls-blocklist";
}

/// Runs the `work` of a command on one thread, and drops it when a signal arrives. Dropping is safe, because each object is
/// written in a single request.
pub(crate) fn run(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    runtime::run(1, async move |stop| {
        stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(Failure::interrupted()))
    })
}

/// Returns a clap command that has the flags of `Options`, and `about` as its only description.
pub(crate) fn command_with<Options: Args>(name: &'static str, about: &'static str) -> Command {
    // `about` is set last, because `augment_args` overwrites it with the doc comments of the options.
    Options::augment_args(Command::new(name)).about(about).long_about(None::<&str>)
}
