//! The state of an installation, which `gather` reads once and all checks take as their input.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Container, Secret};
use kube::ResourceExt as _;
use tiphys_admin::agent_registry;
use tiphys_agent::options::Settings;
use tiphys_core::process::options::{Problem, Setting};
use tiphys_kube::client::Access;
use tiphys_kube::cluster_secret;
use tiphys_kube::credentials::{first_filled, pem_bundle};
use tiphys_kube::pod_status::NotRunning;
use tiphys_model::argocd::label;
use tiphys_model::argocd_settings::Place;
use tiphys_model::pattern::NamePattern;
use tiphys_model::versions::MinorVersion;
use tiphys_model::{AgentName, Object};
use tiphys_principal::routing::{Clusters, Mapping};

use crate::operator::argocd::{self, Component};
use crate::operator::cluster_secrets::clusters_with_registry;
use crate::operator::installation::Installation;
use crate::operator::machine::is_machine;
use crate::operator::probes::Probe;

/// The name of the ConfigMap with the options of Argo CD's components.
pub(super) const PARAMS: &str = Place::Params.name();

/// An option of Argo CD's components, in the three forms in which it can be set.
#[derive(Clone, Copy)]
pub(super) struct ComponentOption {
    pub(super) flag: &'static str,
    /// The environment variables, which differ between the components.
    variables: &'static [&'static str],
    /// The key in [`PARAMS`].
    key: &'static str,
}

pub(super) const REDIS_ADDRESS: ComponentOption =
    ComponentOption { flag: "--redis", variables: &["REDIS_SERVER"], key: "redis.server" };
pub(super) const REDIS_DATABASE: ComponentOption =
    ComponentOption { flag: "--redisdb", variables: &["REDISDB"], key: "redis.db" };
const REDIS_COMPRESSION: ComponentOption =
    ComponentOption { flag: "--redis-compress", variables: &["REDIS_COMPRESSION"], key: "redis.compression" };
pub(super) const REPO_SERVER_ADDRESS: ComponentOption = ComponentOption {
    flag: "--repo-server",
    variables: &["ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER", "ARGOCD_SERVER_REPO_SERVER"],
    key: "repo.server",
};
pub(super) const NAMESPACES: ComponentOption = ComponentOption {
    flag: "--application-namespaces",
    variables: &["ARGOCD_APPLICATION_NAMESPACES"],
    key: "application.namespaces",
};

/// Everything that `validate` has read from one cluster, the principal's or the agent's. Unless a field says otherwise, `None`
/// means that the user may not read it.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// The namespace of the principal or agent.
    pub(super) namespace: String,
    /// The names of all namespaces of the cluster, or `None` if the user may not list them.
    pub(super) namespaces: Option<BTreeSet<String>>,
    /// The Secrets in the namespace of the principal or agent, by name, or `None` if the user may not list them.
    pub(super) secrets: Option<BTreeMap<String, Secret>>,
    /// The ConfigMaps in the namespace of the principal or agent, by name, or `None` if the user may not list them.
    pub(super) config_maps: Option<BTreeMap<String, ConfigMap>>,
    /// The Applications of all namespaces, or `None` if their CRD is missing. If the user may not list them, the list is empty.
    pub(super) applications: Option<Vec<Object>>,
    /// The AppProjects of the namespace, with the restrictions of their global projects, or `None` if their CRD is missing. If
    /// the user may not list them, the list is empty.
    pub(super) projects: Option<Vec<Object>>,
    /// The ProgressiveRollouts of all namespaces at a control plane. The list is empty if their CRD is missing, or if the user may
    /// not list them.
    pub(super) rollouts: Vec<Object>,
    /// The components of Argo CD in the namespace that are not scaled to 0, such as `server`. It is `None` if the user may not
    /// list Deployments or StatefulSets.
    pub(super) components: Option<BTreeMap<String, Component>>,
    /// The Services of the namespace, as NAME:PORT. The set is empty if the user may not list them.
    pub(super) services: BTreeSet<String>,
    /// The workload of the principal or agent, which is empty if none was found.
    pub(super) installation: Installation,
    /// The options of the principal or agent, without the values of secret ones.
    pub(super) options: Vec<Setting>,
    /// The different results with which the running principals or agents have tried Argo CD's services.
    pub(super) probes: Vec<Probe>,
    /// The names of the Deployments of Tiphys and Argo CD that are scaled to 0.
    pub(super) stopped: BTreeSet<String>,
    /// The user's kubeconfig and context for this cluster.
    pub(super) access: Access,
    /// The version of Kubernetes, or `None` if the API server does not tell it.
    pub(super) kubernetes: Option<MinorVersion>,
    /// The pods of Tiphys and Argo CD that should run and do not, including those that are still starting.
    pub(super) stuck_pods: Vec<NotRunning>,
    /// A problem for each Deployment of Tiphys or Argo CD whose pods the API server refuses to create.
    pub(super) refused_pods: Vec<Problem>,
    /// The name of the ServiceAccount of the principal or agent, if that account does not exist. `None` means that it exists,
    /// or that this is not known.
    pub(super) missing_account: Option<String>,
    /// The permissions that the principal or agent lacks, such as `list secrets in namespace argocd`. For one that runs in no
    /// pod, they are those that the current user lacks.
    pub(super) denied: Vec<String>,
    /// Whether the agent may impersonate the service accounts of its AppProjects, or `None` if that is not known.
    pub(super) may_impersonate: Option<bool>,
    /// The account whose permissions were checked, in words for a message, such as `the current user`.
    pub(super) identity: String,
    /// The time of the API server's clock and that of the local clock at the same moment, or `None` if the server gave no time.
    pub(super) clock: Option<(Timestamp, Timestamp)>,
    /// True if the workload of the principal or agent was found, or if its options were given after `--`, and false if neither
    /// is the case. It is `None` if the workloads, or the sources of their variables, could not be read.
    pub(super) is_deployed: Option<bool>,
    /// The mistakes in the options of the principal or agent.
    pub(super) option_problems: Vec<Problem>,
    /// A problem for each thing that could not be read, and is therefore not checked.
    pub(super) unseen: Vec<Problem>,
}

/// The principal's options that the checks need. If the real ones cannot be read or validated here, these are assumptions.
#[derive(Debug, Clone, Default)]
pub(super) struct PrincipalOptions {
    /// The patterns in `--allowed-namespaces`.
    pub(super) allowed: Vec<NamePattern>,
    /// True with `--destination-based-mapping`: an Application's destination chooses its agent, and not its namespace.
    pub(super) by_destination: bool,
    /// True if `by_destination` was read from the principal's options, and false if it is only assumed.
    pub(super) is_mapping_known: bool,
    /// True with `--ignore-destinations`: an agent gets the Applications in its namespace even if their destination is another
    /// cluster.
    pub(super) ignores_destinations: bool,
    /// True if repository Secrets that name no AppProject are synchronised, too.
    pub(super) syncs_unscoped_repositories: bool,
    /// The patterns for the agents whose manifests the control plane renders (`--repo-server-agents`), or `None` if the
    /// principal's options are unknown.
    pub(super) rendered: Option<Vec<NamePattern>>,
    /// The name of the Secret with the principal's certificate, or `None` if that is not in a Secret.
    pub(super) tls: Option<String>,
    /// The name of the Secret with the CA that verifies agents' certificates. It is `None`, and the CA is not checked, if that
    /// is not in a Secret or the principal's TLS does not use it.
    pub(super) ca: Option<String>,
    /// The name of the Secret with the resource proxy's certificate, or `None` if the proxy is off or that is not in a Secret.
    pub(super) proxy_tls: Option<String>,
    /// The name of the Secret with the JWT signing key, or `None` if that is not in a Secret.
    pub(super) jwt: Option<String>,
    pub(super) creates_namespaces: bool,
    pub(super) redis_proxy: bool,
    /// True if the resource proxy is enabled.
    pub(super) proxy: bool,
    /// True if the principal's options let clusters join with a token. It also needs the CA's key for that, which this does not
    /// tell.
    pub(super) joins: bool,
    /// True if the principal creates cluster Secrets for agents that log in.
    pub(super) registers: bool,
    /// True if the principal is known to admit agents that have no cluster Secret, and get none.
    pub(super) admits_unregistered: bool,
}

/// The state of the control plane's cluster, with the principal's options.
#[derive(Debug, Clone)]
pub(super) struct ControlPlane {
    pub(super) facts: Facts,
    pub(super) options: PrincipalOptions,
}

/// The state of an agent's cluster, with the agent's settings.
#[derive(Debug, Clone)]
pub(super) struct Edge {
    pub(super) facts: Facts,
    /// The agent's settings, or `None` if its options are not found, are invalid, or name files that cannot be read on this
    /// host.
    pub(super) options: Option<Settings>,
    /// The reason why the test connection from this host to the principal has failed. `None` means that it has succeeded or was
    /// not tried, as with `--no-dial`.
    pub(super) unreachable: Option<Problem>,
}

impl Facts {
    pub(super) fn component(&self, name: &str) -> Option<&Component> {
        self.components.as_ref()?.get(name)
    }

    pub(super) fn container(&self, component: &str) -> Option<&Container> {
        self.component(component).map(|component| &component.container)
    }

    /// Returns the version of Argo CD that a component runs, if that is known.
    pub(super) fn version(&self, component: &str) -> Option<MinorVersion> {
        MinorVersion::parse(self.component(component)?.version.as_deref()?)
    }

    /// Returns the compression with which a component of Argo CD reads and writes its caches in Redis.
    pub(super) fn redis_compression(&self, component: &str) -> &str {
        self.values_of(self.container(component), REDIS_COMPRESSION).pop().unwrap_or("gzip")
    }

    /// Returns the values that a container of Argo CD has for an option: those of its flag, or else that of its variable. If the
    /// container is unknown, the value in [`PARAMS`] counts.
    pub(super) fn values_of<'a>(
        &'a self,
        container: Option<&'a Container>,
        option: ComponentOption,
    ) -> Vec<&'a str> {
        let Some(container) = container else {
            return self.config_entry(PARAMS, option.key).into_iter().collect();
        };
        let mut values = argocd::flag_values(container, option.flag);
        if values.is_empty()
            && let Some(variable) = option.variables.iter().find_map(|name| argocd::variable(container, name))
        {
            let value =
                match variable.value_from.as_ref().and_then(|source| source.config_map_key_ref.as_ref()) {
                    Some(reference) => self.config_entry(&reference.name, &reference.key),
                    None => variable.value.as_deref(),
                };
            values.extend(value.filter(|value| !value.is_empty()));
        }
        values
    }

    /// Returns the Service of this namespace to which `address` leads, as NAME:PORT.
    pub(super) fn local_service(&self, address: &str) -> Option<&String> {
        let (host, port) = address.rsplit_once(':')?;
        let mut labels = host.split('.');
        let name = labels.next()?;
        if labels.next().is_some_and(|namespace| namespace != self.namespace) {
            return None;
        }
        self.services.get(&format!("{name}:{port}"))
    }

    pub(super) fn is_same_address(&self, one: &str, other: &str) -> bool {
        let service = self.local_service(one);
        one == other || (service.is_some() && service == self.local_service(other))
    }

    /// Returns the value of an option of the principal or agent, by the name of its flag.
    pub(super) fn option(&self, key: &str) -> Option<&str> {
        self.options.iter().find(|option| option.key == key).map(|option| option.value.as_str())
    }

    /// Returns the first non-empty value that the Secret `name` has for one of the `keys`. `None` can also mean that the Secret
    /// is missing, or that the user may not list Secrets.
    pub(super) fn secret_entry(&self, name: &str, keys: &[&str]) -> Option<&[u8]> {
        first_filled(self.secrets.as_ref()?.get(name)?.data.as_ref()?, keys)
    }

    /// Returns the CA certificates in the Secret `name` in PEM, read in the same way as by principal and agent.
    pub(super) fn authorities(&self, name: &str) -> Option<Vec<u8>> {
        pem_bundle(self.secrets.as_ref()?.get(name)?.data.as_ref()?, &["ca.crt", "tls.crt"])
    }

    pub(super) fn config_entry(&self, map: &str, key: &str) -> Option<&str> {
        self.config_map(map)?.get(key).map(String::as_str)
    }

    /// Returns the entries of the ConfigMap `name`, or `None` if it is missing, unreadable or without data.
    pub(super) fn config_map(&self, name: &str) -> Option<&BTreeMap<String, String>> {
        self.config_maps.as_ref()?.get(name)?.data.as_ref()
    }

    /// Returns true if the namespace is known not to exist, and false if it exists or the namespaces cannot be listed.
    pub(super) fn lacks_namespace(&self, name: &str) -> bool {
        self.namespaces.as_ref().is_some_and(|namespaces| !namespaces.contains(name))
    }
}

impl ControlPlane {
    /// Returns the rules by which a principal with these options maps resources to agents.
    pub(super) fn mapping(&self) -> Mapping {
        Mapping {
            namespace: self.facts.namespace.clone(),
            allowed: self.options.allowed.clone(),
            by_destination: self.options.by_destination,
            ignores_destinations: self.options.ignores_destinations,
            used_urls: None,
            rendered: self.options.rendered.clone().unwrap_or_default(),
            clusters: self.clusters(),
        }
    }

    /// Returns Argo CD's clusters, with the Secret for each agent that the principal chooses.
    pub(super) fn clusters(&self) -> Clusters {
        let secrets = self.facts.secrets.iter().flatten().map(|(_, secret)| secret);
        let shards = agent_registry::shards().filter_map(|name| self.facts.config_maps.as_ref()?.get(&name));
        clusters_with_registry(secrets, shards)
    }

    /// Returns true if the CA's Secret has a key, so that the principal can sign certificates for agents that join. It is also
    /// false if the user may not list Secrets.
    pub(super) fn signs(&self) -> bool {
        self.options.ca.as_deref().is_some_and(|ca| self.facts.secret_entry(ca, &["tls.key"]).is_some())
    }

    /// Returns the name, the content and the labelled agent of each cluster Secret. A Secret that has an agent's label but
    /// lacks Argo CD's is included, unless it stands for a machine.
    pub(super) fn cluster_secrets(&self) -> impl Iterator<Item = (&str, &Secret, Option<&str>)> {
        self.facts.secrets.iter().flatten().filter_map(|(name, secret)| {
            let agent = secret.labels().get(label::AGENT_NAME).map(String::as_str);
            let is_meant_as_cluster = is_cluster(secret) || (agent.is_some() && !is_machine(secret));
            is_meant_as_cluster.then_some((name.as_str(), secret, agent))
        })
    }

    /// Returns the agents that a cluster Secret names in a label, with candidates and without machines. The set is also empty if the user may not
    /// list Secrets.
    pub(super) fn agents(&self) -> BTreeSet<AgentName> {
        let named = |(_, secret, agent): (_, _, Option<&str>)| {
            cluster_secret::candidate(secret).or_else(|| AgentName::new(agent?).ok())
        };
        self.cluster_secrets().filter_map(named).collect()
    }
}

/// Returns true if Argo CD reads the Secret as a repository, or as credentials for repositories.
pub(super) fn is_repository(secret: &Secret) -> bool {
    secret.labels().get(label::SECRET_TYPE).is_some_and(|kind| kind == "repository" || kind == "repo-creds")
}

/// Returns true if Argo CD reads the Secret as one of its clusters.
pub(super) fn is_cluster(secret: &Secret) -> bool {
    secret.labels().get(label::SECRET_TYPE).is_some_and(|kind| kind == "cluster")
}
