//! `agent add`: prepares the control plane for a cluster, and prints the Helm command that the cluster needs.

use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, ObjectMeta, PostParams};
use serde::Serialize;
use tiphys_core::process::options;
use tiphys_kube::client::is_conflict;
use tiphys_model::argocd::label;
use tiphys_model::pattern::NamePattern;
use tiphys_model::rendering::Rendering;
use tiphys_model::{AgentName, Mode};

use super::blueprint::{Blueprint, InstallArgoCd, mode_parser};
use super::cluster_rendering::warn_of_gaps;
use super::helm_values::Release;
use super::name::{own_secret, shares_namespace};
use super::token::{ClusterLabels, Terms, check_no_machine, check_ttl};
use super::{argocd_manifests, direct_cluster, handover};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::cluster_secrets;
use crate::operator::{DryRun, Site, Targets, names};
use crate::output::{self, Output, Table};

/// Add a cluster: print the Helm command that connects it
#[derive(Debug, Args)]
#[command(after_help = "\
Creates the agent's namespace and a single-use join token at the control plane. The agent's pod joins with the token, so its \
private key never leaves the cluster. Unless the cluster has its own Argo CD, the command also installs one, with the images and \
settings of the control plane's.

Examples:
  # print the command, to run it wherever the cluster can be reached
  tiphys agent add edge-1
  # with labels, and with the token as a field for a pipeline
  tiphys agent add edge-1 --label env=production --output json
  # for a cluster that Argo CD manages directly, before `agent handover`
  tiphys agent add edge-1 --cluster production
  # install at once, if both clusters can be reached from here
  tiphys agent add edge-1 --agent-context cluster-1 | sh")]
pub(crate) struct Add {
    /// Name of the new agent
    #[arg(value_name = "NAME")]
    agent: AgentName,
    /// Name or URL of the cluster in Argo CD, if that manages it directly and calls it otherwise than NAME
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Which side owns the Applications: the control plane (managed) or the cluster (autonomous)
    #[arg(long, value_name = "MODE", default_value = "managed", value_parser = mode_parser())]
    mode: Mode,
    /// Where manifests are rendered; by default on the cluster
    #[arg(long, value_name = "WHERE")]
    rendering: Option<Rendering>,
    /// Let the chart install Argo CD on the cluster
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    install_argocd: InstallArgoCd,
    /// Address at which the cluster reaches the principal; by default from the principal's certificate and Service
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// Helm chart of the agent; by default that of this release, or else the one in a checkout
    #[arg(long, value_name = "CHART")]
    chart: Option<String>,
    /// Manifests to apply to a cluster without Argo CD, or none, in the place of the chart's Argo CD
    #[arg(long, value_name = "URL|FILE", hide = true, conflicts_with = "install_argocd")]
    argocd_manifests: Option<String>,
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = options::duration)]
    ttl: Duration,
    /// The cluster was rebuilt, and replaces the one that has this name
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    labels: ClusterLabels,
    /// Secret with the CA that signs agents' certificates
    #[arg(long, value_name = "NAME", default_value = names::CA)]
    ca_secret_name: String,
    #[command(flatten)]
    answer: Output,
    #[command(flatten)]
    dry_run: DryRun,
}

/// The result of `agent add`, as it is printed in JSON or YAML. All fields are strings, which Terraform's data source `external`
/// requires.
#[derive(Debug, Serialize)]
struct Added<'a> {
    agent: &'a str,
    token: &'a str,
    id: &'a str,
    expires: String,
    /// The principal's address, as HOST:PORT.
    server: String,
    /// The command that installs the agent.
    command: String,
    /// The commands that apply the manifests of `--argocd-manifests` before that. They are empty without that flag.
    prerequisites: String,
}

/// Creates a join token and the agent's namespace at the control plane, and prints the Helm command for the cluster.
///
/// A managed agent gets no namespace if the principal maps by destination. A dry run stores nothing, and prints a placeholder
/// for the token.
pub(super) async fn run(site: &Site, targets: &Targets, options: Add) -> Result<(), Failure> {
    let Add {
        agent,
        cluster: wanted_cluster,
        mode,
        rendering: chosen,
        install_argocd,
        server,
        chart,
        argocd_manifests,
        ttl,
        replace,
        labels,
        ca_secret_name,
        answer,
        dry_run: DryRun { dry_run },
    } = options;
    check_ttl(ttl)?;
    let mut labels = labels.parse_all()?;
    let cluster = targets.agent_access()?;
    let namespace = targets.agent_namespace()?;
    let mut secrets = cluster_secrets(site, &agent).await?;
    let direct = check_name(site, &secrets, &agent, wanted_cluster.as_deref(), mode).await?;
    if let Some(direct) = &direct {
        direct_cluster::check_labels(direct, &labels)?;
        // The token has the label, too, so that the join makes no Secret. The values are those for the labelled Secret.
        labels.insert(label::CANDIDATE_AGENT.to_owned(), agent.to_string());
        for secret in secrets.iter_mut().filter(|secret| secret.name_any() == direct.name_any()) {
            secret.labels_mut().extend(labels.clone());
        }
    }

    let blueprint = Blueprint::with_secrets(site, Some(&agent), &secrets, mode, chart.as_deref()).await?;
    let rendering = blueprint.rendering(chosen)?;
    let server = blueprint.server(server.as_deref()).await?;
    let install = argocd_manifests.is_none().then_some(install_argocd);
    let mut values = blueprint.values_to_install(&server, rendering, install).await?;
    let settings = blueprint.principal.clone().unwrap_or_default().principal_settings(site);
    if let Ok(settings) = settings
        && !settings.sync.destination_based_mapping
    {
        warn_unless_allowed(&agent, &settings.sync.allowed_namespaces);
    }
    warn_of_gaps(site, &agent, mode, rendering.unwrap_or_default(), &blueprint).await;
    blueprint.name_pull_secrets(&namespace);
    if blueprint.are_settings_sent() && install != Some(InstallArgoCd::True) {
        output::say(
            "note: if the cluster has its own Argo CD, the control plane's exclusions and health checks will override its own, unless \
             its argocd-cm has the annotation argocd.argoproj.io/adoption-policy=never",
        );
    }

    // A new cluster Secret gets the label from the token.
    if chosen == Some(Rendering::ControlPlane) {
        labels.insert(label::RENDERING.to_owned(), Rendering::ControlPlane.as_str().to_owned());
    }
    let terms =
        Terms { agent: &agent, labels: &labels, ca_secret_name: &ca_secret_name, ttl, replace, dry_run };
    let (token, expires) = terms.issue(site).await?;
    if let Some(direct) = &direct {
        direct_cluster::label(site, direct, &labels, dry_run).await?;
    }
    // With mapping by destination, the Applications of a managed agent are in other namespaces.
    if !blueprint.by_destination() {
        create_namespace(site, &agent, dry_run).await?;
    }
    if let Some(chosen) = chosen {
        blueprint.record_rendering(chosen, dry_run).await?;
    }

    let token_text = if dry_run { "TOKEN".to_owned() } else { token.to_string() };
    values.set("join.token", token_text.as_str());
    let release =
        Release { chart: chart.as_deref(), cluster: &cluster, namespace: &namespace, may_be_new: true };
    let command = values.command(&release);
    let manifests = argocd_manifests.filter(|manifests| manifests != "none");
    let prerequisites = manifests.map(|manifests| argocd_manifests::script(&manifests, &cluster, &namespace));
    if !answer.output.is_table() {
        let added = Added {
            agent: agent.as_str(),
            token: &token_text,
            id: &token.id,
            expires: format!("{expires:.0}"),
            server: server.to_string(),
            command,
            prerequisites: prerequisites.unwrap_or_default(),
        };
        return answer.output.print(&added, Table::default);
    }
    let created = if dry_run { "would create" } else { "created" };
    output::say(&format!("{created} a join token for {agent}, valid until {expires:.0}"));
    output::say("Run this against the cluster:\n");
    if let Some(script) = prerequisites {
        output::line(&format!("{script} &&"))?;
    }
    output::line(&command)
}

/// Warns if the principal's `--allowed-namespaces` does not include the agent's namespace.
fn warn_unless_allowed(agent: &AgentName, allowed: &[NamePattern]) {
    if !allowed.iter().any(|pattern| pattern.matches(agent.as_str())) {
        output::say(&format!(
            "warning: add {agent} to the principal's --allowed-namespaces, or it gets no Applications"
        ));
    }
}

/// Refuses a name that belongs to the control plane, to a machine without Kubernetes or to another cluster. A name such as
/// `default`, whose namespace Kubernetes uses, only gets a warning.
///
/// Returns the Secret of the directly managed cluster whose candidate the agent is to be. `wanted` is the value of `--cluster`.
async fn check_name(
    site: &Site,
    secrets: &[Secret],
    agent: &AgentName,
    wanted: Option<&str>,
    mode: Mode,
) -> Result<Option<Secret>, Failure> {
    // The agent would get the Applications that the control plane deploys itself.
    if agent.as_str() == site.namespace || agent.as_str() == "in-cluster" {
        return Err(Failure::usage(format!("{agent} is the control plane's own namespace or cluster"))
            .remedy("choose another name"));
    }
    if let Some(warning) = shares_namespace(agent, &site.namespace) {
        output::say(&format!("warning: {warning}"));
    }
    check_no_machine(site, agent).await?;
    if let Some(direct) = direct_cluster::find(secrets, agent, wanted)? {
        if mode == Mode::Autonomous {
            return Err(Failure::usage(
                "the control plane has the Applications of this cluster, so its agent must be managed",
            )
            .remedy("leave out --mode"));
        }
        handover::check_support(site, agent).await?;
        return Ok(Some(direct.clone()));
    }
    if own_secret(site, agent).await?.is_some() {
        output::say(
            "note: this cluster is known; if it has an agent, `tiphys agent upgrade` keeps its resourceProxy.role",
        );
    } else {
        direct_cluster::mention_flag(secrets);
    }
    Ok(None)
}

/// Creates the namespace for the agent's Applications at the control plane, unless it exists. With `dry_run`, the API server
/// only checks the request.
async fn create_namespace(site: &Site, agent: &AgentName, dry_run: bool) -> Result<(), Failure> {
    let namespaces: Api<Namespace> = Api::all(site.client.clone());
    // An administrator may have created the namespace for a user who lacks the permission to create one.
    if namespaces.get_metadata(agent.as_str()).await.is_ok() {
        return Ok(());
    }
    let metadata = ObjectMeta { name: Some(agent.to_string()), ..ObjectMeta::default() };
    let params = PostParams { dry_run, ..PostParams::default() };
    match namespaces.create(&params, &Namespace { metadata, ..Namespace::default() }).await {
        Err(error) if is_conflict(&error) => Ok(()),
        created => {
            created
                .or_fail(format!("cannot create the namespace for the Applications of {agent}"))
                .remedy(format!("have an administrator run `kubectl create namespace {agent}`"))?;
            output::finish(&format!("{} namespace {agent}", if dry_run { "would create" } else { "created" }))
        }
    }
}
