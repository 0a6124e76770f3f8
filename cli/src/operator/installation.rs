//! Finds a deployed principal or agent, and reads its options from its pod template.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;

use clap::{ArgMatches, Args, Command, ValueEnum};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvFromSource, EnvVar, PodSpec, PodTemplateSpec, Secret,
};
use kube::api::ObjectMeta;
use tiphys_core::process::options::{self, Loaded, Origin, Problem, Problems, Setting};
use tiphys_principal::options::{Options as PrincipalOptions, Settings as PrincipalSettings};

use super::names::RECORDED_OPTIONS;
use super::outside_pods;
use super::site::Site;
use super::subcommand::command_with;
use crate::failure::{Failure, OrFail as _};

/// Options of a principal or agent that runs outside of Kubernetes.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct OwnOptions {
    /// Options of the principal or agent, if it does not run in a pod of this namespace
    #[arg(last = true, value_name = "OPTIONS")]
    pub(crate) options: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    Principal,
    Agent,
}

impl Part {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Principal => "principal",
            Self::Agent => "agent",
        }
    }
}

/// The arguments and environment of a principal or agent, taken from its pod template, from the options that a principal
/// outside pods has recorded, or from those that the user has given after `--`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Installation {
    /// The workload, such as `Deployment argocd-agent-principal`, or a description of a principal outside pods. It is `None` if
    /// the options were given after `--`.
    pub(crate) workload: Option<String>,
    /// The service account of the pod, or `None` if the process does not run in a pod.
    pub(crate) service_account: Option<String>,
    /// The metadata of the workload, which is empty if the process does not run in a pod.
    pub(crate) metadata: ObjectMeta,
    pub(crate) container: Option<Container>,
    /// The names of the pod's `imagePullSecrets`.
    pub(crate) pull_secrets: Vec<String>,
    /// The container's arguments that follow the word `principal` or `agent`.
    pub(crate) arguments: Vec<String>,
    /// The container's environment variables by name, each with its value and a description of where that comes from.
    pub(crate) environment: BTreeMap<String, (String, String)>,
    /// Missing ConfigMaps and Secrets that keep the pod from starting.
    pub(crate) problems: Vec<Problem>,
}

impl Installation {
    /// Returns the installation that the user has described with options after `--`.
    pub(crate) fn by_hand(options: &OwnOptions) -> Self {
        Self { arguments: options.options.clone(), ..Self::default() }
    }

    /// Finds the first Deployment or StatefulSet in the namespace that runs a principal or an agent, as `part` says. If no
    /// workload runs the principal, this looks for one outside pods. Returns `None` if nothing is found.
    pub(crate) async fn find(site: &Site, part: Part) -> Result<Option<Self>, Failure> {
        for Workload { kind, metadata, template, .. } in workloads(site).await? {
            let Some(pod) = template.spec else { continue };
            let Some((container, arguments)) = container_of(&pod, part) else { continue };
            let Environment { variables, problems } = Environment::read(site, container).await?;
            let service_account = pod.service_account_name.clone().unwrap_or_else(|| "default".to_owned());
            return Ok(Some(Self {
                workload: Some(format!("{kind} {}", metadata.name.as_deref().unwrap_or_default())),
                service_account: Some(service_account),
                metadata,
                container: Some(container.clone()),
                pull_secrets: pod
                    .image_pull_secrets
                    .iter()
                    .flatten()
                    .map(|secret| secret.name.clone())
                    .collect(),
                arguments,
                environment: variables,
                problems,
            }));
        }
        Ok(match part {
            Part::Principal => Self::recorded(site).await,
            Part::Agent => None,
        })
    }

    /// Finds a principal outside pods by the options that it has recorded in a ConfigMap. Returns `None` if none has, or if
    /// the user may not read ConfigMaps.
    async fn recorded(site: &Site) -> Option<Self> {
        if let Some(embedded) = site.api::<ConfigMap>().get_opt(RECORDED_OPTIONS).await.ok()? {
            return Some(Self::outside_pods("the embedded control plane".to_owned(), &embedded.data?));
        }
        for principal in outside_pods::find(site).await {
            if let Some(options) = &principal.options {
                return Some(Self::outside_pods(format!("principal {}", principal.name), options));
            }
        }
        None
    }

    /// Returns the installation of a principal outside pods. `options` has its values by the long names of their flags.
    pub(crate) fn outside_pods(name: String, options: &BTreeMap<String, String>) -> Self {
        let arguments = options.iter().map(|(key, value)| format!("--{key}={value}")).collect();
        Self { workload: Some(name), arguments, ..Self::default() }
    }

    /// Loads the options of type `T` from the installation's arguments and variables, as the deployed process would, and turns
    /// them into settings with `check`.
    pub(crate) fn load<T: Args, S>(
        &self,
        part: Part,
        site: &Site,
        check: impl FnOnce(T) -> Result<S, Problems>,
    ) -> Result<Loaded<S>, Problems> {
        // `agent run` is the same as `agent`.
        let command = command_with::<T>(part.name(), "").subcommand(command_with::<T>("run", ""));
        let root = options::prepare(Command::new("argocd-agent").subcommand(command));
        let Some(command) = root.find_subcommand(part.name()) else {
            return Err(Problem::new("unknown command", "correct the container's arguments").into());
        };
        let lookup = |name: &str| self.variable(name, part, site);

        // A first pass without `check` finds out whether the options name an API server.
        let given = self.parse(&root, part, None)?;
        let settings = options::load(command, &given, &lookup, |_: T| Ok(()))?.settings;
        if settings.iter().any(names_api_server) {
            return options::load(command, &given, &lookup, check);
        }

        // The process would use its pod's service account, which does not exist here.
        let kubeconfig = placeholder_kubeconfig(&site.namespace).map_err(|error| {
            let what = format!("cannot write a temporary file: {error}");
            Problem::new(what, "free space in the directory for temporary files")
        })?;
        let given = self.parse(&root, part, Some(kubeconfig.path()))?;
        options::load(command, &given, &lookup, check)
    }

    /// Returns the value that the deployed process gets for an environment variable. An empty value counts as unset.
    fn variable(&self, name: &str, part: Part, site: &Site) -> Option<OsString> {
        if let Some((value, _origin)) = self.environment.get(name)
            && !value.is_empty()
        {
            return Some(value.into());
        }
        // In a pod, the process reads its namespace from the service account. Here the variable supplies it.
        let namespace_variable = match part {
            Part::Principal => "ARGOCD_PRINCIPAL_NAMESPACE",
            Part::Agent => "ARGOCD_AGENT_NAMESPACE",
        };
        (name == namespace_variable).then(|| OsString::from(&site.namespace))
    }

    /// Returns the settings of a principal, validated as the process itself would, but on this host. So this also fails for
    /// valid options that name a file which exists only in the principal's pod.
    pub(crate) fn principal_settings(&self, site: &Site) -> Result<PrincipalSettings, Problems> {
        Ok(self.load(Part::Principal, site, PrincipalOptions::validate)?.value)
    }

    /// Parses the installation's arguments leniently with the command `root`, and returns the matches of the innermost
    /// subcommand. `kubeconfig` is appended to the arguments as `--kubeconfig`.
    fn parse(&self, root: &Command, part: Part, kubeconfig: Option<&Path>) -> Result<ArgMatches, Problem> {
        let mut line: Vec<OsString> = vec!["argocd-agent".into(), part.name().into()];
        line.extend(self.arguments.iter().map(OsString::from));
        if let Some(path) = kubeconfig {
            line.push(format!("--kubeconfig={}", path.display()).into());
        }
        let line = options::join_booleans(root, &line);
        let mut given = options::lenient(root.clone()).try_get_matches_from(line).map_err(|error| {
            let remedy = match self.workload {
                Some(_) => "correct the arguments of the container",
                None => "correct the options after --",
            };
            // The first line has the error; the others are hints for interactive use.
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default();
            Problem::new(line.trim_start_matches("error: "), remedy)
        })?;
        // The innermost command has the options: `agent run` is the same as `agent`.
        while let Some((_, below)) = given.remove_subcommand() {
            given = below;
        }
        Ok(given)
    }
}

/// Returns true if this option was given, and tells the process which API server to use.
fn names_api_server(setting: &Setting) -> bool {
    ["kubeconfig", "kubecontext", "embedded"].contains(&setting.key.as_str())
        && setting.origin != Origin::Default
}

/// Writes a temporary kubeconfig that stands for the pod's service account, so that the options pass their checks. No requests
/// are sent with it.
fn placeholder_kubeconfig(namespace: &str) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new()?;
    let text = serde_json::json!({
        "current-context": "pod",
        "clusters": [{"name": "pod", "cluster": {"server": "https://kubernetes.default.svc"}}],
        "users": [{"name": "pod", "user": {}}],
        "contexts": [{"name": "pod", "context": {"cluster": "pod", "user": "pod", "namespace": namespace}}],
    });
    file.write_all(text.to_string().as_bytes())?;
    Ok(file)
}

/// A Deployment or a StatefulSet, with its pod template.
pub(crate) struct Workload {
    pub(super) kind: &'static str,
    pub(super) metadata: ObjectMeta,
    pub(super) replicas: Option<i32>,
    pub(super) template: PodTemplateSpec,
}

/// Lists the Deployments of the namespace, followed by its StatefulSets.
pub(crate) async fn workloads(site: &Site) -> Result<Vec<Workload>, Failure> {
    let failed = format!("cannot list workloads in namespace {}", site.namespace);
    let deployments = site.list::<Deployment>().await.or_fail(&failed)?;
    let sets = site.list::<StatefulSet>().await.or_fail(&failed)?;

    let deployments = deployments.into_iter().filter_map(|deployment| {
        let spec = deployment.spec?;
        Some(Workload {
            kind: "Deployment",
            metadata: deployment.metadata,
            replicas: spec.replicas,
            template: spec.template,
        })
    });
    let sets = sets.into_iter().filter_map(|set| {
        let spec = set.spec?;
        Some(Workload {
            kind: "StatefulSet",
            metadata: set.metadata,
            replicas: spec.replicas,
            template: spec.template,
        })
    });
    Ok(deployments.chain(sets).collect())
}

/// Returns the container that runs `part`, with the arguments that follow the word `principal` or `agent`. Only containers
/// count whose image or first word names Tiphys or argocd-agent.
pub(crate) fn container_of(pod: &PodSpec, part: Part) -> Option<(&Container, Vec<String>)> {
    let is_ours = |text: &str| text.contains("argocd-agent") || text.contains("tiphys");
    for container in &pod.containers {
        let words: Vec<&String> =
            container.command.iter().flatten().chain(container.args.iter().flatten()).collect();
        let runs_our_binary = container.image.as_deref().is_some_and(is_ours)
            || words.first().is_some_and(|word| is_ours(word));
        if runs_our_binary && let Some(position) = words.iter().position(|word| *word == part.name()) {
            let arguments = words.into_iter().skip(position + 1).cloned().collect();
            return Some((container, arguments));
        }
    }
    None
}

/// The environment of a container, as the kubelet would resolve it.
#[derive(Default)]
struct Environment {
    /// The variables by name, each with its value and a description of where that comes from.
    variables: BTreeMap<String, (String, String)>,
    /// The references to missing ConfigMaps and Secrets, which keep the pod from starting.
    problems: Vec<Problem>,
}

impl Environment {
    /// Resolves the ConfigMaps in the container's `envFrom`, and then its `env`, which overrides them. A missing ConfigMap or
    /// Secret is recorded as a problem, but one that the user may not read is an error.
    async fn read(site: &Site, container: &Container) -> Result<Self, Failure> {
        let failed = format!("cannot read the sources of the pod's variables in {}", site.namespace);
        let mut environment = Self::default();
        for source in container.env_from.iter().flatten() {
            environment.add_config_map(site, source).await.or_fail(&failed)?;
        }
        for variable in container.env.iter().flatten() {
            environment.add_variable(site, variable).await.or_fail(&failed)?;
        }
        Ok(environment)
    }

    /// Adds a variable for each key of the ConfigMap that an entry of `envFrom` names. Secrets in `envFrom` are skipped.
    async fn add_config_map(&mut self, site: &Site, source: &EnvFromSource) -> Result<(), kube::Error> {
        let Some(reference) = &source.config_map_ref else { return Ok(()) };
        let origin = format!("ConfigMap {}", reference.name);
        let Some(map) = site.api::<ConfigMap>().get_opt(&reference.name).await? else {
            self.report_missing(&origin, reference.optional);
            return Ok(());
        };
        let prefix = source.prefix.as_deref().unwrap_or_default();
        for (key, value) in map.data.unwrap_or_default() {
            self.variables.insert(format!("{prefix}{key}"), (value, origin.clone()));
        }
        Ok(())
    }

    /// Adds an entry of `env`, whose value is given in place or by a key of a ConfigMap or Secret. Other sources are skipped.
    async fn add_variable(&mut self, site: &Site, variable: &EnvVar) -> Result<(), kube::Error> {
        if let Some(value) = &variable.value {
            self.variables.insert(variable.name.clone(), (value.clone(), "pod".to_owned()));
        }
        let Some(source) = &variable.value_from else { return Ok(()) };

        let (value, origin, is_optional) = if let Some(reference) = &source.config_map_key_ref {
            let map = site.api::<ConfigMap>().get_opt(&reference.name).await?;
            let value = map.and_then(|map| map.data?.remove(&reference.key));
            (value, format!("ConfigMap {}, {}", reference.name, reference.key), reference.optional)
        } else if let Some(reference) = &source.secret_key_ref {
            let secret = site.api::<Secret>().get_opt(&reference.name).await?;
            let value = secret.and_then(|secret| secret.data?.remove(&reference.key));
            let value = value.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned());
            (value, format!("Secret {}, {}", reference.name, reference.key), reference.optional)
        } else {
            return Ok(());
        };

        if let Some(value) = value {
            self.variables.insert(variable.name.clone(), (value, origin));
        } else {
            self.report_missing(&origin, is_optional);
        }
        Ok(())
    }

    /// Records that `origin` does not exist, unless the reference to it is optional.
    fn report_missing(&mut self, origin: &str, is_optional: Option<bool>) {
        if is_optional != Some(true) {
            self.problems.push(Problem::new(
                format!("the pod cannot start, because a variable refers to {origin}, which does not exist"),
                "create it, or mark the reference as optional",
            ));
        }
    }
}
