//! Options for rendering manifests at the control plane.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{ArgoCdOptions, ArgoCdService, HostPort, Problems};
use tiphys_model::pattern::NamePattern;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Rendering at the control plane")]
pub(crate) struct RepoServerOptions {
    /// Treat these managed agents as if their cluster Secrets had the label tiphys.io/rendering=control-plane: names, globs or
    /// /regular expressions/, separated by commas
    #[arg(long, env = "TIPHYS_PRINCIPAL_REPO_SERVER_AGENTS", value_name = "PATTERNS", value_delimiter = ',')]
    repo_server_agents: Vec<String>,
    /// Let gated rollouts compare manifests with the control plane's repo-server, even if --repo-server-agents names no agent
    #[arg(long, env = "TIPHYS_PRINCIPAL_COMPARE_ROLLOUT_MANIFESTS", action = ArgAction::Set, default_value = "false")]
    compare_rollout_manifests: bool,
    /// Address of the control plane's repo-server
    #[arg(long, env = "TIPHYS_PRINCIPAL_REPO_SERVER_ADDRESS", value_name = "HOST:PORT")]
    #[arg(default_value = ArgoCdService::RepoServer.default_address())]
    repo_server_address: HostPort,
    /// Argo CD's own repo.server, which the manifests pass on; replaces the default of --repo-server-address
    #[arg(long, env = "TIPHYS_ARGOCD_REPO_SERVER", value_name = "HOST:PORT")]
    argocd_repo_server: Option<String>,
    /// Connect to the repo-server without TLS
    #[arg(long, env = "TIPHYS_PRINCIPAL_REPO_SERVER_PLAINTEXT", action = ArgAction::Set, default_value = "false")]
    repo_server_plaintext: bool,
    /// File with the CA of the repo-server; without it any certificate is accepted, as by Argo CD's own components
    #[arg(long, env = "TIPHYS_PRINCIPAL_REPO_SERVER_CA_PATH", value_name = "FILE")]
    repo_server_ca_path: Option<PathBuf>,
    /// Secret with a client certificate for the repo-server, in client.crt and client.key or in tls.crt and tls.key, such as Argo
    /// CD's argocd-repo-server-mtls
    #[arg(long, env = "TIPHYS_PRINCIPAL_REPO_SERVER_CLIENT_SECRET_NAME", value_name = "NAME")]
    repo_server_client_secret_name: Option<String>,
}

#[derive(Debug, Clone)]
pub struct RepoServerSettings {
    /// The patterns in `--repo-server-agents`.
    pub agents: Vec<NamePattern>,
    /// See [`crate::RepoServerConfig::is_required`].
    pub is_required: bool,
    pub address: HostPort,
    pub is_plaintext: bool,
    pub ca: Option<PathBuf>,
    /// The name of the Secret with the certificate that the principal presents, or `None` if it presents none.
    pub client_secret: Option<String>,
}

impl RepoServerOptions {
    /// Checks the options for rendering manifests, and returns their settings.
    pub(crate) fn check(self, argocd: &ArgoCdOptions) -> Result<RepoServerSettings, Problems> {
        let mut problems = Problems::default();
        let mut agents = Vec::new();
        for text in self.repo_server_agents.iter().map(|text| text.trim()).filter(|text| !text.is_empty()) {
            let pattern = NamePattern::new(text).map_err(|invalid| ("--repo-server-agents", invalid).into());
            agents.extend(problems.ok_or_record(pattern));
        }
        if self.repo_server_plaintext && self.repo_server_ca_path.is_some() {
            problems.add(
                "--repo-server-ca-path has no effect with --repo-server-plaintext",
                "leave out one of them",
            );
        }
        if self.repo_server_plaintext && self.repo_server_client_secret_name.is_some() {
            problems.add(
                "--repo-server-client-secret-name has no effect with --repo-server-plaintext",
                "leave out one of them",
            );
        }
        let option = self.repo_server_address.to_string();
        let address = argocd.address(ArgoCdService::RepoServer, &option, self.argocd_repo_server.as_deref());
        let address = address.parse::<HostPort>().map_err(|invalid| ("--argocd-name", invalid).into());
        let Some(address) = problems.ok_or_record(address) else { return Err(problems) };
        let settings = RepoServerSettings {
            is_required: !agents.is_empty() || self.compare_rollout_manifests,
            agents,
            address,
            is_plaintext: self.repo_server_plaintext,
            ca: self.repo_server_ca_path,
            client_secret: self.repo_server_client_secret_name,
        };
        problems.finish(|| Some(settings))
    }
}
