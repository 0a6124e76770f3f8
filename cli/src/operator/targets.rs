//! Options that choose the clusters of a command: argocd-agentctl's, and kubeconfig files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches as _};
use http::Uri;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReviewSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::ListParams;
use kube::core::{ApiResource, NamespaceResourceScope, Request};
use kube::{Api, Client, Config, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_core::model::AgentName;
use tiphys_core::process::options::HostPort;
use tiphys_kube::client::{self, Access};
use tiphys_kube::lists::list_fields;
use tiphys_kube::self_review;

use super::installation::Part;
use super::local::{Component, LocalConfig, default_path};
use super::principals::Principals;
use crate::failure::{Failure, OrFail as _, Remedy as _};

/// Default namespace of Argo CD, principal and agents.
const NAMESPACE: &str = "argocd";

// No doc comment here: clap would use it as the description of each command that has these options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Clusters")]
pub(crate) struct Targets {
    /// Kubeconfig context of the control plane; by default the current one
    #[arg(
        long,
        global = true,
        env = "ARGOCD_AGENT_PRINCIPAL_CONTEXT",
        hide_env_values = true,
        value_name = "NAME"
    )]
    principal_context: Option<String>,
    /// Namespace of the principal; by default argocd
    #[arg(
        long,
        global = true,
        env = "ARGOCD_AGENT_PRINCIPAL_NAMESPACE",
        hide_env_values = true,
        value_name = "NAME"
    )]
    principal_namespace: Option<String>,
    /// Kubeconfig context of the agent's cluster
    #[arg(
        long,
        global = true,
        env = "ARGOCD_AGENT_AGENT_CONTEXT",
        hide_env_values = true,
        value_name = "NAME"
    )]
    agent_context: Option<String>,
    /// Namespace of the agent on its cluster; by default argocd
    #[arg(
        long,
        global = true,
        env = "ARGOCD_AGENT_AGENT_NAMESPACE",
        hide_env_values = true,
        value_name = "NAME"
    )]
    agent_namespace: Option<String>,
    /// Use this principal from the local configuration
    #[arg(long = "principal", id = "principal-entry", global = true, value_name = "NAME")]
    principal: Option<String>,
    /// Use this agent from the local configuration
    #[arg(long = "agent", id = "agent-entry", global = true, value_name = "NAME", value_delimiter = ',')]
    pub(crate) agents: Vec<String>,

    /// The first of them.
    #[arg(skip)]
    pub(crate) agent: Option<String>,
    /// File with the local configuration; by default ~/.config/argocd-agent/ctl.conf
    #[arg(long = "config", id = "local-config", global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Kubeconfig with both contexts; by default $KUBECONFIG, ~/.kube/config, or the pod's service account
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig of the agent's cluster, if it is a separate file
    #[arg(long, global = true, value_name = "FILE")]
    agent_kubeconfig: Option<PathBuf>,
    /// A flag names the control plane, not only a variable or the default.
    #[arg(skip)]
    pub(crate) has_control_plane_flag: bool,
}

/// The remedy if neither the API server nor a principal lets the user read something.
const ROLES: &str = "grant the missing permission, or the roles in docs/examples/operators/roles.yaml";

/// A client for a namespace of a cluster.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) client: Client,
    pub(crate) namespace: String,
    /// URL of the API server.
    pub(crate) server: String,
    /// The configuration of `client`. Its token is also sent to principals.
    pub(crate) config: Arc<Config>,
}

impl Site {
    /// Returns the client for one kind of resource in the namespace.
    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Lists all resources of a large built-in kind, such as Pod, in the namespace.
    ///
    /// The answer is parsed into a [`Value`] first, and converted from there. The embedded API server needs that conversion
    /// anyway, while the code that parses these kinds straight from text would add half a megabyte to the binary.
    pub(crate) async fn list<K>(&self) -> Result<Vec<K>, kube::Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
    {
        let (trees, _) = list_fields::<K, Value>(&self.api(), ListParams::default(), Request::list).await?;
        trees.iter().map(|tree| K::deserialize(tree).map_err(kube::Error::SerdeError)).collect()
    }

    #[cfg(test)]
    pub(crate) fn new(client: Client, namespace: &str, server: &str) -> Self {
        let config = Config::new(Uri::from_static("http://localhost"));
        Self { client, namespace: namespace.to_owned(), server: server.to_owned(), config: Arc::new(config) }
    }

    /// Returns the result of a `read` from the API server. If the user may not read that, a principal is asked at `path`
    /// instead: its role allows more, and it checks the user's permission to see the fleet. `what` begins the error message.
    pub(crate) async fn or_ask<T: DeserializeOwned>(
        &self,
        read: Result<T, kube::Error>,
        what: &str,
        path: &str,
    ) -> Result<T, Failure> {
        if !read.as_ref().is_err_and(client::is_forbidden) {
            return read.or_fail(what);
        }
        let asked = async { Principals::find(self).await?.get_or_refusal(path).await };
        match asked.await {
            Ok(answer) => Ok(answer),
            Err(error) if error.is_answer() => Err(error.failure),
            Err(error) => read.or_fail(what).map_err(|own| own.and(&error.failure)).remedy(ROLES),
        }
    }

    /// Returns true if the user may create ConfigMaps, and so write the records that the control plane keeps about the fleet.
    pub(crate) async fn may_write(&self) -> bool {
        self.may("create", &ApiResource::erase::<ConfigMap>(&()), &self.namespace).await
    }

    /// Asks the API server whether the user may apply `verb` to a resource in `namespace`. Returns true if it does not tell.
    pub(crate) async fn may(&self, verb: &str, resource: &ApiResource, namespace: &str) -> bool {
        let attributes = ResourceAttributes {
            verb: Some(verb.to_owned()),
            group: Some(resource.group.clone()),
            resource: Some(resource.plural.clone()),
            namespace: Some(namespace.to_owned()),
            ..ResourceAttributes::default()
        };
        let spec =
            SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
        // If the review fails, the request itself will show whether it is allowed.
        self_review::may(&self.client, spec).await.unwrap_or(true)
    }

    /// Returns the user's name at the API server, or an empty string if the API server does not tell.
    pub(crate) async fn user(&self) -> String {
        self_review::user(&self.client).await
    }

    /// Returns true if both sites are on the same cluster. A cluster can have several URLs, so sites with different URLs are
    /// compared by the UID of the namespace kube-system, where it is readable.
    ///
    /// # Errors
    /// A cluster cannot be reached.
    pub(crate) async fn is_on_cluster_of(&self, other: &Self) -> Result<bool, Failure> {
        if self.server == other.server {
            return Ok(true);
        }
        let own = self.cluster_uid().await?;
        let others = other.cluster_uid().await?;
        Ok(own.is_some() && own == others)
    }

    /// Returns the address of `port` on the API server's host, where the principal of an embedded control plane listens.
    pub(crate) fn neighbour(&self, port: u16) -> Option<HostPort> {
        HostPort::new(self.server.parse::<Uri>().ok()?.host()?, port).ok()
    }

    /// Returns the UID of the namespace kube-system, or `None` if the API server refuses to show it.
    async fn cluster_uid(&self) -> Result<Option<String>, Failure> {
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        match namespaces.get_metadata("kube-system").await {
            Ok(found) => Ok(found.metadata.uid),
            Err(kube::Error::Api(_)) => Ok(None),
            Err(error) => Err(error).or_fail(format!("cannot reach {}", self.server)),
        }
    }
}

impl Targets {
    /// Adds the options to a command, with kubectl's short names for the principal's context and namespace.
    pub(crate) fn add_to(command: Command) -> Command {
        // The command `kubeconfig` has a `--context` of its own, which names the new context.
        let has_own_context = command.get_arguments().any(|arg| arg.get_long() == Some("context"));
        let context_alias = if has_own_context { None } else { Some("context") };
        Self::augment_args(command)
            .mut_arg("principal_context", |arg| arg.visible_aliases(context_alias).alias("kubecontext"))
            .mut_arg("principal_namespace", |arg| arg.short('n').visible_alias("namespace"))
    }

    /// Adds the options to a command that works only on an agent's cluster. kubectl's short names then choose the agent's
    /// context and namespace, and the principal's options are hidden.
    pub(crate) fn add_to_agents_side(command: Command) -> Command {
        let mut command = Self::augment_args(command)
            .mut_arg("agent_context", |arg| arg.visible_alias("context").alias("kubecontext"))
            .mut_arg("agent_namespace", |arg| arg.short('n').short_alias('a').visible_alias("namespace"));
        for unused in ["principal_context", "principal_namespace", "principal-entry"] {
            command = command.mut_arg(unused, |arg| arg.hide(true));
        }
        command
    }

    /// Adds the options to a command that has its own `--agent`, for agents of the fleet. The options that choose an agent's
    /// cluster are hidden, and refuse every value.
    pub(crate) fn add_control_plane_to(command: Command) -> Command {
        let refuse = |_: &str| {
            Err::<String, _>("this command reaches agents through the principal; name them with --agent")
        };
        let mut command = Self::add_to(command).mut_arg("agent-entry", |arg| arg.long("agent-entry"));
        for unused in ["agent_context", "agent_namespace", "agent-entry", "agent_kubeconfig"] {
            command = command.mut_arg(unused, |arg| arg.hide(true).env(None).value_parser(refuse));
        }
        command
    }

    /// Reads the options. Flags override the entry from `--principal` or `--agent`, which overrides environment
    /// variables.
    pub(crate) fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut targets = Self::from_arg_matches(matches)?;
        // Manifests may set variables to empty strings, which count as missing.
        targets.principal.take_if(|name| name.is_empty());
        targets.agent = targets.agents.first().filter(|name| !name.is_empty()).cloned();

        let has_principal_entry = targets.principal.is_some();
        let has_agent_entry = targets.agent.is_some();
        for (has_entry, id, value) in [
            (has_principal_entry, "principal_context", &mut targets.principal_context),
            (has_principal_entry, "principal_namespace", &mut targets.principal_namespace),
            (has_agent_entry, "agent_context", &mut targets.agent_context),
            (has_agent_entry, "agent_namespace", &mut targets.agent_namespace),
        ] {
            let is_from_variable = matches.value_source(id) == Some(ValueSource::EnvVariable);
            if (has_entry && is_from_variable) || value.as_deref() == Some("") {
                *value = None;
            }
        }

        targets.has_control_plane_flag = has_principal_entry
            || targets.kubeconfig.is_some()
            || matches.value_source("principal_context") == Some(ValueSource::CommandLine);
        Ok(targets)
    }

    /// Returns targets with the same clusters, and with `namespace` for both principal and agent.
    pub(crate) fn within(&self, namespace: String) -> Self {
        let namespace = Some(namespace).filter(|text| !text.is_empty());
        Self { principal_namespace: namespace.clone(), agent_namespace: namespace, ..self.clone() }
    }

    /// Returns the kubeconfig and context of the agent's cluster, to pass them to another tool. Both are `None` if the user has
    /// chosen no cluster for the agent.
    pub(crate) fn agent_access(&self) -> Result<Access, Failure> {
        if !self.names_agent_cluster() {
            return Ok(Access { kubeconfig: None, context: None });
        }
        let entry = self.agent_entry()?;
        let context = self.agent_context.clone().or_else(|| entry.map(|entry| entry.kube_context));
        Ok(Access { kubeconfig: self.kubeconfig_of_agent(), context })
    }

    /// Returns the file of `--agent-kubeconfig`, or else that of `--kubeconfig`.
    fn kubeconfig_of_agent(&self) -> Option<PathBuf> {
        self.agent_kubeconfig.clone().or_else(|| self.kubeconfig.clone())
    }

    /// Returns the entry of the local configuration that `--agent` names, or `None` without that flag.
    fn agent_entry(&self) -> Result<Option<Component>, Failure> {
        let Some(name) = &self.agent else { return Ok(None) };
        self.local()?.entry(Part::Agent, name).map(Some)
    }

    /// The file that `--kubeconfig` names.
    pub(crate) fn kubeconfig(&self) -> Option<&Path> {
        self.kubeconfig.as_deref()
    }

    /// Returns the path of the local configuration: that of `--config`, or else the default.
    pub(crate) fn local_path(&self) -> Result<PathBuf, Failure> {
        self.config.clone().map_or_else(default_path, Ok)
    }

    /// Reads the local configuration. The file of `--config` must exist, and the default file may be missing.
    fn local(&self) -> Result<LocalConfig, Failure> {
        if let Some(path) = &self.config {
            return LocalConfig::read_existing(path);
        }
        match default_path() {
            Ok(path) => LocalConfig::read(&path),
            // A user without a home directory has no default file.
            Err(_) => Ok(LocalConfig::default()),
        }
    }

    /// Makes a client for the control plane.
    pub(crate) async fn control_plane(&self) -> Result<Site, Failure> {
        let entry = match (&self.principal, &self.principal_context) {
            (Some(name), _) => Some(self.local()?.entry(Part::Principal, name)?),
            (None, Some(_)) => None,
            (None, None) => self.local()?.default_principal(),
        };
        let access = Access { kubeconfig: self.kubeconfig.clone(), context: self.principal_context.clone() };
        let namespace = self.principal_namespace.clone();
        self.site("the control plane", "--principal-context and --kubeconfig", access, namespace, entry).await
    }

    /// Returns true if an option chooses the agent's cluster.
    pub(crate) fn names_agent_cluster(&self) -> bool {
        self.agent_context.is_some() || self.agent.is_some() || self.agent_kubeconfig.is_some()
    }

    /// Returns the namespace of an agent that runs on the control plane's own cluster.
    pub(crate) fn agent_namespace(&self) -> String {
        self.agent_namespace.clone().unwrap_or_else(|| NAMESPACE.to_owned())
    }

    /// Makes a client for the agent's cluster. Fails if no option chooses that cluster.
    pub(crate) async fn agent_cluster(&self) -> Result<Site, Failure> {
        if !self.names_agent_cluster() {
            return Err(Failure::usage("no agent's cluster was chosen")
                .remedy("choose it with --agent-context, --agent or --agent-kubeconfig"));
        }
        self.agent_cluster_or_current().await
    }

    /// Makes a client for the agent's cluster, or for the kubeconfig's current context if no option chooses a cluster.
    pub(crate) async fn agent_cluster_or_current(&self) -> Result<Site, Failure> {
        let entry = self.agent_entry()?;
        let access = Access { kubeconfig: self.kubeconfig_of_agent(), context: self.agent_context.clone() };
        let namespace = self.agent_namespace.clone();
        let options = match self.agent_kubeconfig {
            Some(_) => "--agent-context and --agent-kubeconfig",
            None => "--agent-context and --kubeconfig",
        };
        self.site("the agent's cluster", options, access, namespace, entry).await
    }

    /// Makes a client for a cluster. `entry`, from the local configuration, supplies the context and the namespace where
    /// `access` and `namespace` have none. In errors, `whose` names the cluster, and `options` the flags that choose it.
    async fn site(
        &self,
        whose: &str,
        options: &str,
        mut access: Access,
        namespace: Option<String>,
        entry: Option<Component>,
    ) -> Result<Site, Failure> {
        // Errors say where the context comes from, because users may have forgotten an entry that they made the default.
        let source = match &entry {
            Some(entry) if access.context.is_none() => {
                format!("the context {} is from {}; ", entry.kube_context, self.local_path()?.display())
            }
            _ => String::new(),
        };

        let (entry_context, entry_namespace) =
            entry.map(|entry| (entry.kube_context, entry.namespace)).unzip();
        access.context = access.context.or(entry_context);
        let namespace = namespace.or(entry_namespace).unwrap_or_else(|| NAMESPACE.to_owned());
        if AgentName::new(&namespace).is_err() {
            return Err(Failure::usage(format!("{namespace:?} is not the name of a namespace"))
                .remedy("write 1 to 63 of a-z, 0-9 and -"));
        }

        let failed = |error: client::Error| match error {
            client::Error::InCluster(_) => Failure::unreachable(whose, &error),
            client::Error::Plugin(_) => Failure::unreachable(whose, &error).remedy(client::MEND_PLUGIN),
            _ => Failure::unreachable(whose, &error)
                .remedy(format!("{source}check {options}: `kubectl config get-contexts` lists contexts")),
        };
        let config = client::cli_config(&access).await.map_err(failed)?;
        let server = config.cluster_url.to_string();
        let client = client::client(&config).map_err(failed)?;
        Ok(Site { client, namespace, server, config: Arc::new(config) })
    }
}
