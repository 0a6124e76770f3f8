//! Options for a control plane without Kubernetes, whose resources are kept in a directory.

use std::path::PathBuf;

use clap::Args;
use tiphys_core::process::options::{HostPort, ListenAddress, Problems};

use super::kubernetes::KubernetesOptions;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Without Kubernetes")]
pub(super) struct EmbeddedOptions {
    /// Keep the control plane's resources in this directory, and serve them to kubectl and Argo CD, without Kubernetes
    ///
    /// Missing parts are created: the directory, Argo CD's CRDs, its namespace, the CA, certificates and
    /// keys. The defaults change to --namespace argocd, --auth mtls:subject:CN=([^,]+) and --allowed-namespaces *.
    /// Redis is not used unless --redis-server-address is set to another address than its default. Cluster Secrets name the
    /// resource proxy at --embedded-listen-host unless --resource-proxy-address is set.
    #[arg(long, env = "TIPHYS_PRINCIPAL_EMBEDDED", value_name = "DIR")]
    embedded: Option<PathBuf>,
    /// Interface at which kubectl and Argo CD reach these resources
    #[arg(long, env = "TIPHYS_PRINCIPAL_EMBEDDED_LISTEN_HOST", value_name = "HOST")]
    #[arg(default_value = "127.0.0.1")]
    embedded_listen_host: String,
    /// Port at which kubectl and Argo CD reach these resources; 0 lets the kernel choose
    #[arg(long, env = "TIPHYS_PRINCIPAL_EMBEDDED_LISTEN_PORT", value_name = "PORT", default_value_t = 6443)]
    embedded_listen_port: u16,
    /// Host names and addresses to include in generated certificates, besides localhost and this machine's host name
    #[arg(long, env = "TIPHYS_PRINCIPAL_EMBEDDED_NAMES", value_name = "LIST", value_delimiter = ',')]
    embedded_names: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EmbeddedSettings {
    pub folder: PathBuf,
    /// The address of the embedded API server.
    pub listen: ListenAddress,
    /// Host names and addresses for generated certificates, in addition to the local ones.
    pub names: Vec<String>,
}

/// The default of `--auth` with `--embedded`.
pub(super) const AUTHENTICATION: &str = "mtls:subject:CN=([^,]+)";
/// The default of `--namespace` with `--embedded`.
pub(super) const NAMESPACE: &str = "argocd";
/// The default of `--allowed-namespaces` with `--embedded`.
pub(super) const ALLOWED_NAMESPACES: &str = "*";

impl EmbeddedOptions {
    pub(super) fn is_enabled(&self) -> bool {
        self.embedded.is_some()
    }

    /// Checks the options of the embedded API server, and returns its settings, or `None` if `--embedded` is not set.
    pub(super) fn check(&self, kubernetes: &KubernetesOptions) -> Result<Option<EmbeddedSettings>, Problems> {
        let Some(folder) = self.embedded.clone() else { return Ok(None) };
        let mut problems = Problems::default();
        let given = [
            ("--kubeconfig", kubernetes.kubeconfig.is_some()),
            ("--kubecontext", kubernetes.kubecontext.is_some()),
        ];
        for (name, _) in given.into_iter().filter(|(_, given)| *given) {
            problems.add(
                format!("--embedded is set together with {name}: there would be two control planes"),
                format!("choose one: leave out {name} to keep the control plane in {}", folder.display()),
            );
        }
        if folder.is_file() {
            problems.add(
                format!("--embedded {} is a file", folder.display()),
                "name a directory; it is created if it is missing",
            );
        }
        for name in self.embedded_names.iter().filter(|name| name.contains(['/', ' '])) {
            problems.add(
                format!("--embedded-names: {name:?} is neither a host name nor an address"),
                "write names such as principal.example.com or 192.0.2.7, separated by commas",
            );
        }
        let host = Some(self.embedded_listen_host.clone());
        let listen = ListenAddress { host, port: self.embedded_listen_port };
        let names = self.embedded_names.clone();
        problems.finish(|| Some(Some(EmbeddedSettings { folder, listen, names })))
    }

    /// Returns the address of another port of this process, such as the resource proxy's, with the host at which local clients
    /// reach the embedded API server. Returns `None` if `--embedded` is not set, or if that host is invalid.
    pub(super) fn neighbour(&self, port: u16) -> Option<HostPort> {
        if !self.is_enabled() {
            return None;
        }
        let host = match self.embedded_listen_host.as_str() {
            "0.0.0.0" => "127.0.0.1",
            "::" | "[::]" => "::1",
            host => host,
        };
        HostPort::new(host, port).ok()
    }

    pub(super) fn port(&self) -> Option<u16> {
        self.is_enabled().then_some(self.embedded_listen_port)
    }
}
