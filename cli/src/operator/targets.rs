//! Options that choose the clusters of a command: argocd-agentctl's, and kubeconfig files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches as _};
use tiphys_kube::client::{self, Access};
use tiphys_model::AgentName;

use super::installation::Part;
use super::local::{Component, LocalConfig, default_path};
use super::site::Site;
use crate::failure::Failure;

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

        let has_principal_entry = targets.principal.is_some();
        let has_agent_entry = targets.agent().is_some();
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

    /// Returns the first name of `--agent`, for commands that take only one. An empty name counts as missing.
    pub(crate) fn agent(&self) -> Option<&str> {
        self.agents.first().map(String::as_str).filter(|name| !name.is_empty())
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
        let Some(name) = self.agent() else { return Ok(None) };
        let remedy = "this command needs the cluster's own API server, so --agent names an entry of `config add agent` here, and \
                      no agent of the fleet; give --agent-context instead";
        self.local()?.entry(Part::Agent, name).map(Some).map_err(|failure| failure.remedy(remedy))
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

    /// Makes a client for the control plane. Without `--principal` and `--principal-context`, that is the default principal of
    /// the local configuration, or else the kubeconfig's current context.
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
        self.agent_context.is_some() || self.agent().is_some() || self.agent_kubeconfig.is_some()
    }

    /// Returns `--agent-namespace`, or else the namespace of the entry that `--agent` names, or else `argocd`.
    pub(crate) fn agent_namespace(&self) -> Result<String, Failure> {
        self.agent_namespace_or(None)
    }

    /// Does the same as [`Self::agent_namespace`], but prefers the namespace that the agent has `reported` to the default.
    pub(crate) fn agent_namespace_or(&self, reported: Option<String>) -> Result<String, Failure> {
        let of_entry = self.agent_entry()?.map(|entry| entry.namespace);
        Ok(self.agent_namespace.clone().or(of_entry).or(reported).unwrap_or_else(|| NAMESPACE.to_owned()))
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
        Ok(Site { client, namespace, server, config: Arc::new(config), access })
    }
}
