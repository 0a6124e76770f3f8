//! The state of an installation, as input for the checks. Pure.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt as _;
use tiphys_agent::options::Settings;
use tiphys_core::model::argocd::label;
use tiphys_core::model::{AgentName, Object};
use tiphys_core::process::options::{NamePattern, Problem};
use tiphys_kube::credentials::{first_filled, pem_bundle};
use tiphys_kube::pod_status::NotRunning;
use tiphys_principal::routing::{Clusters, Mapping};

use crate::operator::machine::is_machine;

/// ConfigMap with the options of Argo CD's components.
pub(super) const PARAMS: &str = "argocd-cmd-params-cm";

/// State of the principal's or the agent's cluster. Fields are `None` if the user may not read them.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) namespace: String,
    /// Names of all namespaces of the cluster.
    pub(super) namespaces: Option<BTreeSet<String>>,
    /// Secrets of the namespace.
    pub(super) secrets: Option<BTreeMap<String, Secret>>,
    /// ConfigMaps of the namespace.
    pub(super) config_maps: Option<BTreeMap<String, ConfigMap>>,
    /// Readable Applications of all namespaces; `None` if the API server does not know the kind.
    pub(super) applications: Option<Vec<Object>>,
    /// Readable AppProjects of the namespace; `None` if the API server does not know the kind.
    pub(super) projects: Option<Vec<Object>>,
    /// Argo CD's components in the namespace, with the workload of each.
    pub(super) components: Option<BTreeMap<String, String>>,
    /// Pods of Tiphys and Argo CD that should run and do not.
    pub(super) stuck_pods: Vec<NotRunning>,
    /// Their Deployments whose pods the API server refuses.
    pub(super) refused_pods: Vec<Problem>,
    /// The process's service account, if it does not exist.
    pub(super) missing_account: Option<String>,
    /// Missing permissions, such as `list secrets in namespace argocd`.
    pub(super) denied: Vec<String>,
    /// Subject of `denied`, for messages.
    pub(super) identity: String,
    /// Time of the API server's clock, and of the local clock at that moment.
    pub(super) clock: Option<(Timestamp, Timestamp)>,
    /// The process's workload was found, or its options were given after `--`.
    pub(super) is_deployed: Option<bool>,
    /// Problems with the process's options.
    pub(super) option_problems: Vec<Problem>,
    /// Objects that could not be read.
    pub(super) unseen: Vec<Problem>,
}

/// The principal's options that the checks need.
#[derive(Debug, Clone, Default)]
pub(super) struct PrincipalOptions {
    pub(super) allowed: Vec<NamePattern>,
    pub(super) by_destination: bool,
    pub(super) ignores_destinations: bool,
    pub(super) syncs_unscoped_repositories: bool,
    /// `--repo-server-agents`; `None` if the options are unknown.
    pub(super) rendered: Option<Vec<NamePattern>>,
    /// Name of the Secret with the principal's certificate. This and the next three are `None` if files are used
    /// instead.
    pub(super) tls: Option<String>,
    pub(super) ca: Option<String>,
    pub(super) proxy_tls: Option<String>,
    pub(super) jwt: Option<String>,
    pub(super) creates_namespaces: bool,
    pub(super) redis_proxy: bool,
    pub(super) proxy: bool,
    /// Clusters can join with a token.
    pub(super) joins: bool,
    /// The principal creates cluster Secrets for agents that log in.
    pub(super) registers: bool,
}

#[derive(Debug, Clone)]
pub(super) struct ControlPlane {
    pub(super) facts: Facts,
    pub(super) options: PrincipalOptions,
}

#[derive(Debug, Clone)]
pub(super) struct Edge {
    pub(super) facts: Facts,
    /// `None` if the agent's options are invalid.
    pub(super) options: Option<Settings>,
    /// Error of the test connection to the principal.
    pub(super) unreachable: Option<Problem>,
}

impl Facts {
    /// The first non-empty entry of a Secret among `keys`.
    pub(super) fn secret_entry(&self, name: &str, keys: &[&str]) -> Option<&[u8]> {
        first_filled(self.secrets.as_ref()?.get(name)?.data.as_ref()?, keys)
    }

    /// The CA certificates in a Secret, read as principal and agent do.
    pub(super) fn authorities(&self, name: &str) -> Option<Vec<u8>> {
        pem_bundle(self.secrets.as_ref()?.get(name)?.data.as_ref()?, &["ca.crt", "tls.crt"])
    }

    pub(super) fn config_entry(&self, map: &str, key: &str) -> Option<&str> {
        self.config_map(map)?.get(key).map(String::as_str)
    }

    /// The entries of a ConfigMap.
    pub(super) fn config_map(&self, name: &str) -> Option<&BTreeMap<String, String>> {
        self.config_maps.as_ref()?.get(name)?.data.as_ref()
    }

    /// False if the namespaces are unknown.
    pub(super) fn lacks_namespace(&self, name: &str) -> bool {
        self.namespaces.as_ref().is_some_and(|namespaces| !namespaces.contains(name))
    }
}

impl ControlPlane {
    pub(super) fn mapping(&self) -> Mapping {
        Mapping {
            namespace: self.facts.namespace.clone(),
            allowed: self.options.allowed.clone(),
            by_destination: self.options.by_destination,
            ignores_destinations: self.options.ignores_destinations,
            used_urls: None,
            rendered: self.options.rendered.clone().unwrap_or_default(),
            clusters: Clusters::from_secrets(self.facts.secrets.iter().flatten().map(|(_, secret)| secret)),
        }
    }

    /// The CA's key is available, so the principal can sign certificates for agents that join.
    pub(super) fn signs(&self) -> bool {
        self.options.ca.as_deref().is_some_and(|ca| self.facts.secret_entry(ca, &["tls.key"]).is_some())
    }

    /// Cluster Secrets, each with the agent in its label.
    pub(super) fn cluster_secrets(&self) -> impl Iterator<Item = (&str, &Secret, Option<&str>)> {
        self.facts.secrets.iter().flatten().filter_map(|(name, secret)| {
            let agent = secret.labels().get(label::AGENT_NAME).map(String::as_str);
            (is_cluster(secret) || agent.is_some() && !is_machine(secret)).then_some((
                name.as_str(),
                secret,
                agent,
            ))
        })
    }

    /// Agents that are registered with Argo CD.
    pub(super) fn agents(&self) -> BTreeSet<AgentName> {
        self.cluster_secrets().filter_map(|(_, _, agent)| AgentName::new(agent?).ok()).collect()
    }
}

/// Argo CD reads the Secret as one of its clusters.
pub(super) fn is_cluster(secret: &Secret) -> bool {
    secret.labels().get(label::SECRET_TYPE).is_some_and(|kind| kind == "cluster")
}
