//! `agent values`: prints the values of the agent's chart, for clusters that are declared in Git.

use clap::{ArgAction, Args};
use tiphys_model::rendering::Rendering;
use tiphys_model::{AgentName, Mode};

use super::blueprint::{Blueprint, InstallArgoCd, mode_parser};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::Site;
use crate::operator::status::{self, Row};
use crate::output::{Format, Table};

/// Print the chart's values for a cluster declared in Git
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
    /// Which side owns the Applications: the control plane (managed) or the cluster (autonomous); by default as the agent
    /// reports, or else managed
    #[arg(long, value_name = "MODE", value_parser = mode_parser())]
    mode: Option<Mode>,
    /// Where manifests are rendered; by default as the agent's cluster Secret says, or else on the cluster
    #[arg(long, value_name = "WHERE")]
    rendering: Option<Rendering>,
    /// Let the chart install Argo CD; by default as the agent reports, and true without a name
    #[arg(long, action = ArgAction::Set)]
    install_argocd: Option<bool>,
    /// Address at which the cluster reaches the principal; by default from the principal's certificate and Service
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
}

pub(super) async fn run(site: &Site, options: Values) -> Result<(), Failure> {
    let Values { agent, mode, rendering, install_argocd, server } = options;
    let row = match &agent {
        Some(agent) => status::row(site, agent).await,
        None => None,
    };
    let reported_mode = row.as_ref().and_then(Row::reported_mode);
    let mode = mode.or(reported_mode).unwrap_or(Mode::Managed);
    let blueprint = Blueprint::read(site, agent.as_ref(), mode, None).await?;
    let rendering = blueprint.rendering(rendering)?.unwrap_or_default();
    let server = blueprint.server(server.as_deref()).await?;
    let install_argocd = match (install_argocd, &agent) {
        (Some(given), _) => given,
        (None, Some(agent)) => is_argocd_in_chart(agent, row.as_ref())?,
        (None, None) => true,
    };
    let install = if install_argocd { InstallArgoCd::True } else { InstallArgoCd::False };
    let values = blueprint.values_to_install(&server, Some(rendering), Some(install)).await?;
    Format::Yaml.print(&values.tree(), Table::default)
}

/// Returns true if the agent's chart has installed its Argo CD. This is never guessed: Argo CD renders a chart without looking at
/// the cluster, so values in Git would overwrite a cluster's own Argo CD.
fn is_argocd_in_chart(agent: &AgentName, row: Option<&Row>) -> Result<bool, Failure> {
    row.filter(|row| row.argocd_namespace.is_some())
        .map(|row| row.argocd_in_chart)
        .or_fail(format!("no agent {agent} has reported whether its cluster has its own Argo CD"))
        .remedy("check the name, and give --install-argocd true or false")
}
