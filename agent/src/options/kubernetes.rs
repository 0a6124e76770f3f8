//! Access to this cluster's API server.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, Problem};
use tiphys_kube::client::{self, Access};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Kubernetes")]
pub(super) struct KubernetesOptions {
    /// Namespace of Argo CD in this cluster
    #[arg(long, short, env = "ARGOCD_AGENT_NAMESPACE", value_name = "NAME", default_value = "argocd")]
    pub(super) namespace: String,
    /// Kubeconfig file of this cluster; by default $KUBECONFIG, ~/.kube/config, or the pod's service account
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context in the kubeconfig, instead of its current one
    #[arg(long, visible_alias = "agent-context", value_name = "NAME")]
    kubecontext: Option<String>,
    /// Name of this pod, for rolling updates: while another pod of the agent is ready, this one changes nothing until it connects
    #[arg(long, env = "TIPHYS_AGENT_POD_NAME", value_name = "NAME")]
    pub(super) pod_name: Option<String>,
    /// Write Kubernetes Events about resources
    #[arg(long, env = "TIPHYS_AGENT_KUBERNETES_EVENTS", action = ArgAction::Set, default_value = "true")]
    pub(super) kubernetes_events: bool,
}

impl KubernetesOptions {
    pub(super) fn check(&self) -> Result<Access, Problem> {
        options::check_namespace_name("--namespace", &self.namespace)?;
        let access = Access { kubeconfig: self.kubeconfig.clone(), context: self.kubecontext.clone() };
        client::check_access(&access).map(|_| access)
    }
}
