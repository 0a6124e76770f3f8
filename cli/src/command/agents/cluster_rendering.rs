//! Tells the user, before a cluster is set up, what would not work with the side that is chosen to render its manifests.

use std::collections::BTreeSet;

use futures::future::join_all;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Container, PodSpec};
use kube::Api;
use kube::api::ListParams;
use tiphys_core::process::options::ArgoCdService;
use tiphys_kube::kinds;
use tiphys_kube::lists::list_all;
use tiphys_model::argocd::{label, project_of};
use tiphys_model::argocd_installation::main_container;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::rendering::Rendering;
use tiphys_model::text::{counted, joined};
use tiphys_model::versions::{MinorVersion, image_tag};
use tiphys_model::{AgentName, Kind, Mode, Object};
use tiphys_principal::options::Settings;
use tiphys_principal::routing::repositories::{RepositorySecret, patch_with_project, source_urls};
use tiphys_principal::routing::{Clusters, Mapping, Rule};

use super::blueprint::Blueprint;
use crate::failure::Failure;
use crate::operator::argocd::{self, REPO_SERVER};
use crate::operator::installation::{Installation, Part};
use crate::operator::probes::{self, Probe};
use crate::operator::{ApiClient, Site, shell};
use crate::output;

/// The first release whose principal reads the label `tiphys.io/rendering`.
const READS_LABEL_SINCE: MinorVersion = MinorVersion { major: 0, minor: 3 };
/// How many Secrets get a line with their own remedy.
const MAX_REMEDIES: usize = 10;
/// How many further Secrets are named.
const MAX_NAMES: usize = 200;
/// The width at which a list of names is wrapped, in bytes.
const WIDTH: usize = 110;
/// The directories in which a repo-server without additional tools has volumes.
const USUAL_MOUNTS: [&str; 6] = [
    "/app/config",
    "/tmp",
    "/helm-working-dir",
    "/home/argocd/cmp-server",
    "/home/argocd/params",
    "/var/run",
];

/// The beginnings of the variables that a repo-server has from its installer.
const USUAL_VARIABLES: [&str; 9] = [
    "ARGOCD_",
    "GOMAXPROCS",
    "GOMEMLIMIT",
    "GRPC_",
    "HELM_CACHE_HOME",
    "HELM_CONFIG_HOME",
    "HELM_DATA_HOME",
    "REDIS",
    "USER_NAME",
];

/// Prints a warning for each thing that would keep the agent's cluster from getting the manifests that the control plane's
/// Argo CD renders. A failed lookup gives only a note.
pub(super) async fn warn_of_gaps(
    site: &Site,
    agent: &AgentName,
    mode: Mode,
    rendering: Rendering,
    blueprint: &Blueprint<'_>,
) {
    let principal = blueprint.principal.as_ref();
    let warnings = match (rendering, principal) {
        (Rendering::Cluster, _) => {
            let settings = principal.and_then(|principal| principal.principal_settings(site).ok());
            gaps_of_cluster(site, agent, mode, settings.as_ref(), &blueprint.clusters).await
        }
        (Rendering::ControlPlane, Some(principal)) => Vec::from_iter(gap_of_principal(site, principal).await),
        (Rendering::ControlPlane, None) => Vec::new(),
    };
    for warning in warnings {
        output::say(&warning);
    }
}

async fn gap_of_principal(site: &Site, principal: &Installation) -> Option<String> {
    let too_old = format!(
        "warning: the principal is older than {READS_LABEL_SINCE}.0 and ignores the label {}: upgrade it, or add the agent to its \
         --repo-server-agents",
        label::RENDERING
    );
    if version_of(principal).is_some_and(|version| version < READS_LABEL_SINCE) {
        return Some(too_old);
    }
    let Ok(probes) = probe_repo_server(site).await else {
        return Some(
            "note: cannot test whether the principal reaches Argo CD's repo-server; run `tiphys validate principal` when the cluster \
             has joined"
                .to_owned(),
        );
    };
    for probe in probes {
        let Some(Probe { address, error, .. }) = probe else { return Some(too_old) };
        if let Some(error) = error {
            return Some(format!(
                "warning: the principal cannot reach Argo CD's repo-server at {address} ({error}), so it cannot render manifests.\n  \
                 If a NetworkPolicy blocks it, set networkPolicy.argocdRepoServer=true in the principal's chart. When the cluster \
                 has joined, `tiphys validate principal` names the cause."
            ));
        }
    }
    None
}

/// Returns the release in the tag of the principal's image, or else in the label of its workload.
fn version_of(principal: &Installation) -> Option<MinorVersion> {
    let image = principal.container.as_ref().and_then(|container| container.image.as_deref());
    let tag = image.and_then(image_tag);
    let labelled = argocd::label(&principal.metadata, "app.kubernetes.io/version");
    tag.into_iter().chain(labelled).find_map(MinorVersion::parse)
}

/// Has each running principal connect to the repo-server. The result is `None` for one that does not know this request.
async fn probe_repo_server(site: &Site) -> Result<Vec<Option<Probe>>, Failure> {
    let ask = async |principal: ApiClient| {
        let probes: Vec<Probe> = principal.with_long_timeout().get(probes::WITH_REPO_SERVER).await?;
        Ok(probes.into_iter().find(|probe| probe.service == ArgoCdService::RepoServer))
    };
    let principals = ApiClient::of_each(site, Part::Principal).await?;
    join_all(principals.into_iter().map(ask)).await.into_iter().collect()
}

async fn gaps_of_cluster(
    site: &Site,
    agent: &AgentName,
    mode: Mode,
    settings: Option<&Settings>,
    clusters: &Clusters,
) -> Vec<String> {
    let mut patterns = settings.iter().flat_map(|settings| &settings.repo_server.agents);
    if mode == Mode::Managed && patterns.any(|pattern| pattern.matches(agent.as_str())) {
        return vec![format!(
            "warning: the principal's --repo-server-agents names {agent}, so its cluster gets no repository Secrets: remove it \
             there, or choose --rendering control-plane"
        )];
    }

    let mut warnings = Vec::new();
    let mut notes = Vec::new();
    let (labels, _) = kinds::selectors(Kind::Repository, None);
    let repositories = ListParams::default().labels(&labels.unwrap_or_default());
    let secrets = kinds::api(&site.client, Kind::Repository, Some(&site.namespace));
    match list(&secrets, repositories).await {
        Some(secrets) => {
            warnings.extend(gap_in_credentials(site, agent, mode, settings, clusters, &secrets).await);
        }
        None => {
            notes.push("note: cannot list the repository Secrets, to find those that the cluster will lack");
        }
    }
    match site.list::<Deployment>().await {
        Ok(deployments) => {
            warnings.extend(deployments.iter().filter_map(repo_server_pod).flat_map(gaps_in_tools));
        }
        Err(_) => {
            notes.push("note: cannot read Argo CD's repo-server, to find plugins that the cluster will lack");
        }
    }

    if !warnings.is_empty() && mode == Mode::Managed {
        warnings.push(format!(
            "With --rendering control-plane, the cluster needs none of these, but gets new commits only while it is connected. To \
             switch later:\n  tiphys agent upgrade {agent} --rendering control-plane"
        ));
    }
    warnings.extend(notes.into_iter().map(str::to_owned));
    warnings
}

/// Lists the objects that can be parsed, or returns `None` if the request fails.
async fn list(api: &Api<Object>, selection: ListParams) -> Option<Vec<Object>> {
    Some(list_all(api, selection).await.ok()?.into_iter().flatten().collect())
}

/// Describes the repository Secrets that Applications on the cluster could need, and that it will not get. Those with the
/// label `ignore-sync` are kept back on purpose.
async fn gap_in_credentials(
    site: &Site,
    agent: &AgentName,
    mode: Mode,
    settings: Option<&Settings>,
    clusters: &Clusters,
    secrets: &[Object],
) -> Option<String> {
    let secrets = secrets.iter().filter(|secret| secret.label(label::IGNORE_SYNC) != Some("true"));
    let secrets: Vec<RepositorySecret<'_>> = secrets.filter_map(RepositorySecret::read).collect();
    if secrets.is_empty() {
        return None;
    }
    if mode == Mode::Autonomous {
        let warning = "warning: an autonomous cluster gets no repository Secrets. Create those of these that it needs there:";
        return Some(format!("{warning}{}", wrapped(&secrets)));
    }

    let projects = kinds::api(&site.client, Kind::AppProject, Some(&site.namespace));
    let projects = list(&projects, ListParams::default()).await.unwrap_or_default();
    let mapping = Mapping {
        namespace: site.namespace.clone(),
        allowed: Vec::new(),
        by_destination: settings.is_some_and(|settings| settings.sync.destination_based_mapping),
        ignores_destinations: false,
        clusters: clusters.clone(),
        used_urls: None,
        rendered: Vec::new(),
    };
    // Argo CD uses a credential template for all projects, but only the clusters of its own project get it.
    let is_foreign_template = |secret: &RepositorySecret<'_>| {
        let project = projects.iter().find(|project| secret.project.as_deref() == Some(project.name()));
        let is_sent =
            mapping.rule_allows(Rule::ProjectOfRepository, Kind::Repository, secret.object, agent, project);
        secret.is_template && project.is_some() && !is_sent
    };
    let (unscoped, scoped): (Vec<_>, Vec<_>) =
        secrets.into_iter().partition(|secret| secret.project.is_none());
    let foreign: Vec<_> = scoped.into_iter().filter(is_foreign_template).collect();

    let mut paragraphs = Vec::from_iter(gap_in_unscoped(site, settings, unscoped, &projects).await);
    if !foreign.is_empty() {
        paragraphs.push(format!(
            "warning: the cluster gets these credential templates only if their AppProjects allow it. If it needs one, create a \
             copy with a project that does:{}",
            wrapped(&foreign)
        ));
    }
    (!paragraphs.is_empty()).then(|| paragraphs.join("\n"))
}

/// Describes the Secrets without a project, each with the command that gives it one.
async fn gap_in_unscoped(
    site: &Site,
    settings: Option<&Settings>,
    mut secrets: Vec<RepositorySecret<'_>>,
    projects: &[Object],
) -> Option<String> {
    let mut exception = "";
    if settings.is_some_and(|settings| settings.sync.unscoped_repositories) {
        secrets.retain(|secret| secret.has_charts);
        exception = " for the dependencies of a chart";
    }
    if secrets.is_empty() {
        return None;
    }

    let applications = kinds::api(&site.client, Kind::Application, None);
    let applications = list(&applications, ListParams::default()).await.unwrap_or_default();
    let kubectl = shell::kubectl(&site.access, &site.namespace);
    let mut lines = vec![format!(
        "warning: the cluster will not get {} without a project{exception}. If it needs one, add the project. Argo CD then uses a \
         repository only for that project, and a credential template still for all:",
        counted(secrets.len(), "repository Secret")
    )];
    let (first, others) = secrets.split_at(secrets.len().min(MAX_REMEDIES));
    for secret in first {
        let uses_it = |application: &&Object| source_urls(application).iter().any(|url| secret.is_for(url));
        let mut users: BTreeSet<&str> = applications.iter().filter(uses_it).map(project_of).collect();
        if users.is_empty() {
            users = projects.iter().map(Object::name).collect();
        }
        let project = users.first().filter(|_| users.len() == 1).copied().unwrap_or("PROJECT");
        lines.push(format!("  {}", patch_with_project(&kubectl, secret.object.name(), project)));
    }
    if !others.is_empty() {
        lines.push(format!("and likewise for:{}", wrapped(others)));
    }
    Some(lines.join("\n"))
}

/// Returns the names of Secrets in indented lines, each of which begins with a line break.
fn wrapped(secrets: &[RepositorySecret<'_>]) -> String {
    let mut words: Vec<String> =
        secrets.iter().take(MAX_NAMES).map(|secret| secret.object.name().to_owned()).collect();
    if secrets.len() > MAX_NAMES {
        words.push(format!("and {} more", secrets.len() - MAX_NAMES));
    }
    let mut text = String::new();
    let mut width = WIDTH;
    for word in words {
        if width + word.len() >= WIDTH {
            text.push_str("\n ");
            width = 1;
        }
        text.push(' ');
        text.push_str(&word);
        width += 1 + word.len();
    }
    text
}

fn repo_server_pod(deployment: &Deployment) -> Option<&PodSpec> {
    let has = |key, value| argocd::label(&deployment.metadata, key) == Some(value);
    let is_repo_server =
        has("app.kubernetes.io/part-of", "argocd") && has("app.kubernetes.io/component", REPO_SERVER);
    deployment.spec.as_ref().filter(|_| is_repo_server)?.template.spec.as_ref()
}

/// Describes the plugins of a repo-server, and the volumes and variables through which it may have further tools or keys.
fn gaps_in_tools(pod: &PodSpec) -> Vec<String> {
    let Some(main) = main_container(&pod.containers, REPO_SERVER) else { return Vec::new() };
    let sidecars = pod.containers.iter().filter(|container| container.name != main.name);
    let native = pod.init_containers.iter().flatten();
    let native = native.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let plugins = sidecars.chain(native).filter(|container| is_plugin(container));
    let plugins = joined(plugins.map(|plugin| &plugin.name), "");

    let mounts = main.volume_mounts.iter().flatten();
    let is_usual =
        |path: &str| USUAL_MOUNTS.iter().any(|usual| std::path::Path::new(path).starts_with(usual));
    let tools = mounts.filter(|mount| !is_usual(&mount.mount_path));
    let tools = joined(tools.map(|mount| format!("{} ({})", mount.name, mount.mount_path)), "");

    let mut warnings = Vec::new();
    if !plugins.is_empty() {
        warnings.push(format!(
            "warning: the cluster's repo-server will lack the plugin sidecars {plugins}. Without its plugin, an Application fails, or \
             renders as plain YAML, which can prune its workloads. Add them under argocd.repoServer in the agent's values."
        ));
    }
    if !plugins.is_empty() && pod.automount_service_account_token != Some(false) {
        warnings.push(
            "note: if a plugin logs in with the pod's token, as to Vault, also set argocd.repoServer.automountServiceAccountToken"
                .to_owned(),
        );
    }
    if !tools.is_empty() {
        warnings.push(format!(
            "warning: the cluster's repo-server will lack the volumes {tools}. If they have tools or keys that Applications need, add \
             them under argocd.repoServer in the agent's values."
        ));
    }
    let variables = own_variables(main);
    if !variables.is_empty() {
        warnings.push(format!(
            "warning: the cluster's repo-server will lack the variables {variables}. If it needs them, as for a proxy, add them under \
             argocd.repoServer, as env or envFrom, in the agent's values."
        ));
    }
    warnings
}

/// Names the variables of a repo-server that are no settings of Argo CD, and the sources of its `envFrom`.
fn own_variables(container: &Container) -> String {
    let is_usual = |name: &str| USUAL_VARIABLES.iter().any(|usual| name.starts_with(usual));
    let names =
        container.env.iter().flatten().map(|variable| variable.name.clone()).filter(|name| !is_usual(name));
    let sources = container.env_from.iter().flatten().filter_map(|source| {
        let of_map = source.config_map_ref.as_ref().map(|map| format!("of ConfigMap {}", map.name));
        of_map.or_else(|| source.secret_ref.as_ref().map(|secret| format!("of Secret {}", secret.name)))
    });
    joined(names.chain(sources), "")
}

/// Returns true if a container runs Argo CD's plugin server, or has the directory for that server's socket.
fn is_plugin(container: &Container) -> bool {
    let words = container.command.iter().chain(&container.args).flatten();
    let paths = container.volume_mounts.iter().flatten().map(|mount| &mount.mount_path);
    words.chain(paths).any(|text| text.contains("cmp-server"))
}

#[cfg(test)]
mod tests;
