//! `agent values`: prints the values of the agent's chart, for clusters that are declared in Git.

use clap::{ArgAction, Args};
use tiphys_model::rendering::Rendering;
use tiphys_model::{AgentName, Mode};

use super::blueprint::{Blueprint, InstallArgoCd, mode_parser};
use crate::failure::Failure;
use crate::operator::{Site, status};
use crate::output::{Format, Table};

/// Print the chart's values for a cluster that is declared in Git
#[derive(Debug, Args)]
#[command(after_help = "\
Prints the values that `agent add` sets, without a join token, and changes nothing. Print and commit them again after you have \
upgraded or reconfigured the control plane's Argo CD.

Examples:
  # for all clusters that render their own manifests
  tiphys agent values > values.yaml
  # for a cluster that has its own Argo CD
  tiphys agent values edge-1 --install-argocd false")]
pub(crate) struct Values {
    /// Name of an agent, whose choice of rendering and whose exclusions then apply
    #[arg(value_name = "NAME")]
    agent: Option<AgentName>,
    /// Which side owns the Applications: the control plane (managed) or the cluster (autonomous)
    #[arg(long, value_name = "MODE", default_value = "managed", value_parser = mode_parser())]
    mode: Mode,
    /// Where manifests are rendered; by default as the agent's cluster Secret says, or else on the cluster
    #[arg(long, value_name = "WHERE")]
    rendering: Option<Rendering>,
    /// Let the chart install Argo CD; by default it does, unless the named agent reports one of its cluster's own
    #[arg(long, action = ArgAction::Set)]
    install_argocd: Option<bool>,
    /// Address at which the cluster reaches the principal; by default from the principal's certificate and Service
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
}

pub(super) async fn run(site: &Site, options: Values) -> Result<(), Failure> {
    let Values { agent, mode, rendering, install_argocd, server } = options;
    let blueprint = Blueprint::read(site, agent.as_ref(), mode, None).await?;
    let rendering = blueprint.rendering(rendering)?.unwrap_or_default();
    let server = blueprint.server(server.as_deref()).await?;
    let install_argocd = match (install_argocd, &agent) {
        (Some(given), _) => given,
        (None, Some(agent)) => !has_own_argocd(site, agent).await?,
        (None, None) => true,
    };
    let install = if install_argocd { InstallArgoCd::True } else { InstallArgoCd::False };
    let values = blueprint.values_to_install(&server, Some(rendering), Some(install)).await?;
    Format::Yaml.print(&values.tree(), Table::default)
}

/// Returns true if the agent's cluster has an Argo CD that its chart has not installed. Values in Git would overwrite that one,
/// because Argo CD renders a chart without looking at the cluster.
async fn has_own_argocd(site: &Site, agent: &AgentName) -> Result<bool, Failure> {
    let rows = status::rows(site).await;
    match rows.iter().find(|row| row.agent == agent.as_str()) {
        Some(row) if row.argocd_in_chart => Ok(false),
        Some(row) if row.argocd_namespace.is_some() => Ok(true),
        Some(_) => Err(Failure::usage(format!(
            "agent {agent} does not report whether its cluster has its own Argo CD"
        ))
        .remedy("give --install-argocd true or false")),
        None => Ok(false),
    }
}
