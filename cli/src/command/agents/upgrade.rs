//! `agent upgrade`: prints the command that brings a cluster's agent and Argo CD to the control plane's versions and settings.

use std::time::Duration;

use clap::Args;
use kube::api::ListParams;
use serde_json::{Map, Value, json};
use tiphys_core::security::pki::Certificate;
use tiphys_kube::kinds;
use tiphys_kube::lists::list_all;
use tiphys_model::argocd::{Application, ResourceStatus};
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};
use tiphys_model::argocd_settings::{Configuration, Place, is_sent, variable};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::rendering::Rendering;
use tiphys_model::text::joined;
use tiphys_model::{AgentName, Kind, Mode, Object};

use super::blueprint::{Blueprint, mode_parser};
use super::cluster_rendering::warn_of_gaps;
use super::helm_values::Release;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::{cluster_secrets, clusters_of, not_registered};
use crate::operator::shell::{self, quoted};
use crate::operator::status::{self, Row};
use crate::operator::{DryRun, Site, Targets, names, write};
use crate::output;

/// The workloads that read Argo CD's settings on a cluster, as arguments of kubectl.
const WORKLOADS: &str = "deployments,statefulsets --selector \
                         'app.kubernetes.io/part-of=argocd,app.kubernetes.io/component in (application-controller,repo-server)'";

/// The address at which the agent of the chart serves manifests.
const AGENT_AS_REPO_SERVER: &str = "argocd-agent-agent-repo-server:8081";

/// How long to wait for the agent's cluster, which need not be reachable.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Print the command to upgrade a cluster's agent and Argo CD
#[derive(Debug, Args)]
#[command(after_help = "\
The command gives the cluster the control plane's versions and Argo CD settings, and keeps the other values of its Helm release. \
An autonomous cluster, and one with its own Argo CD, get the settings only with --overwrite-settings. If the cluster is declared in Git, commit the output of `tiphys agent values` instead.

Examples:
  # print the command, to run it wherever the cluster can be reached
  tiphys agent upgrade edge-1
  # upgrade at once, if both clusters can be reached from here
  tiphys agent upgrade edge-1 --agent-context cluster-1 | sh
  # let the control plane render the cluster's manifests from now on
  tiphys agent upgrade edge-1 --rendering control-plane")]
pub(crate) struct Upgrade {
    /// Name of the agent
    #[arg(value_name = "NAME")]
    agent: AgentName,
    /// Change where manifests are rendered; this labels the cluster Secret at once
    #[arg(long, value_name = "WHERE")]
    rendering: Option<Rendering>,
    /// Also replace or remove the settings that the cluster has of its own; without an exclusion, the next sync can prune
    #[arg(long)]
    overwrite_settings: bool,
    /// The agent's mode; needed only if it has not connected since the principal started
    #[arg(long, value_name = "MODE", value_parser = mode_parser())]
    mode: Option<Mode>,
    /// Helm chart of the agent; by default that of this release, or else the one in a checkout
    #[arg(long, value_name = "CHART")]
    chart: Option<String>,
    #[command(flatten)]
    dry_run: DryRun,
}

pub(super) async fn run(site: &Site, targets: &Targets, options: Upgrade) -> Result<(), Failure> {
    let Upgrade { agent, rendering: chosen, overwrite_settings, mode, chart, dry_run: DryRun { dry_run } } =
        options;
    let cluster = targets.agent_access()?;
    let row = status::row(site, &agent).await;
    let namespace = targets.agent_namespace_or(row.as_ref().and_then(|row| row.argocd_namespace.clone()))?;
    check_cluster(site, targets, &agent, &namespace).await?;
    let reported_mode = row.as_ref().and_then(Row::reported_mode);
    let mode = reported_mode
        .or(mode)
        .or_fail(format!("no principal knows the mode of agent {agent}"))
        .remedy("check the name with `tiphys agent list`, and give --mode managed or --mode autonomous")?;

    let blueprint = Blueprint::read(site, Some(&agent), mode, chart.as_deref()).await?;
    let rendering = blueprint.rendering(chosen)?;
    let is_in_chart = row.as_ref().is_some_and(|row| row.argocd_in_chart);
    let problems = row.map(|row| row.argocd_problems).unwrap_or_default();
    let values = blueprint.values_to_upgrade(rendering, is_in_chart, overwrite_settings).await?;
    blueprint.name_pull_secrets(&namespace);
    if let Some(chosen) = chosen {
        if blueprint.secret.is_none() {
            return Err(not_registered(site, &agent));
        }
        warn_of_gaps(site, &agent, mode, chosen, &blueprint).await;
        if chosen == Rendering::ControlPlane {
            warn_of_apps_of_apps(site, &agent, &blueprint).await;
        }
        let was_at_control_plane = blueprint.rendering(None)? == Some(Rendering::ControlPlane);
        blueprint.record_rendering(chosen, dry_run).await?;
        if !dry_run && was_at_control_plane != (chosen == Rendering::ControlPlane) {
            let other = if was_at_control_plane { Rendering::ControlPlane } else { Rendering::Cluster };
            output::say(&format!(
                "warning: until the command below has run, the cluster may get no new commits; to undo this, repeat it with \
                 --rendering {}",
                other.as_str()
            ));
        }
    }

    let release =
        Release { chart: chart.as_deref(), cluster: &cluster, namespace: &namespace, may_be_new: false };
    let mut commands = vec![values.command(&release)];
    if let Some(argocd) = &blueprint.argocd {
        let patches = Patches {
            kubectl: shell::kubectl(&cluster, &namespace),
            control: &argocd.configuration,
            are_settings_sent: blueprint.are_settings_sent(),
            switches_to_agent: !is_in_chart && chosen == Some(Rendering::ControlPlane),
        };
        commands.extend(patches.commands(if overwrite_settings { &problems } else { &[] }));
    }
    match mode {
        Mode::Managed if !is_in_chart => explain_own_argocd(&problems, overwrite_settings, chosen),
        Mode::Managed if problems.iter().any(|problem| problem.reason == reason::SETTINGS_DIFFER) => {
            output::say(
                "note: for a setting that somebody has changed on the cluster, add --overwrite-settings here, and --force-conflicts \
                 to Helm 4",
            );
        }
        Mode::Autonomous if !overwrite_settings => {
            output::say(
                "note: an autonomous cluster keeps its settings, unless you add --overwrite-settings",
            );
        }
        Mode::Managed | Mode::Autonomous => {}
    }
    output::say(&format!("Run this against the cluster of {agent}:\n"));
    output::line(&commands.join(" &&\n"))
}

/// Refuses a chosen cluster on which another agent runs, because the command would give it this agent's exclusions. A cluster that
/// cannot be read from here passes: the command may be meant for another machine.
async fn check_cluster(
    site: &Site,
    targets: &Targets,
    agent: &AgentName,
    namespace: &str,
) -> Result<(), Failure> {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, name_in_certificate(targets, namespace)).await;
    let Some(other) = found.ok().flatten().filter(|found| found != agent) else { return Ok(()) };
    // With some methods of authentication, a certificate's name is not that of its agent.
    let secrets = cluster_secrets(site, &other).await?;
    if clusters_of(site, &secrets).await.secret_name(&other).is_none() {
        return Ok(());
    }
    Err(Failure::new(format!("the chosen cluster runs the agent {other}, not {agent}"))
        .remedy(format!("give --agent-context with the context of {agent}")))
}

/// Returns the common name of the agent's certificate on the chosen cluster.
async fn name_in_certificate(targets: &Targets, namespace: &str) -> Option<AgentName> {
    let cluster = Site { namespace: namespace.to_owned(), ..targets.agent_cluster().await.ok()? };
    let entries = write::read(&cluster, names::CLIENT_TLS).await.ok()??.data?;
    let certificate = Certificate::from_pem(&entries.get("tls.crt")?.0).ok()?;
    AgentName::new(&certificate.common_name?).ok()
}

/// Warns of the agent's Applications that create others on its cluster, because the control plane cannot render those.
async fn warn_of_apps_of_apps(site: &Site, agent: &AgentName, blueprint: &Blueprint<'_>) {
    let applications = kinds::api(&site.client, Kind::Application, None);
    let Ok(applications) = list_all(&applications, ListParams::default()).await else {
        output::say("note: cannot list the Applications, to find an app of apps on the cluster");
        return;
    };
    let is_parent = |application: &Object| {
        Application::of(application).status().resources().any(ResourceStatus::is_application)
    };
    let applications = applications.into_iter().flatten();
    let parents = applications.filter(|it| blueprint.leads_to(agent, it) && is_parent(it));
    let parents = joined(parents.map(|parent| parent.name().to_owned()), "");
    if !parents.is_empty() {
        output::say(&format!(
            "warning: the child Applications of {parents} will neither deploy nor heal; create them at the control plane instead"
        ));
    }
}

/// Tells the user what the command does, and cannot do, for an Argo CD that another tool has installed.
fn explain_own_argocd(problems: &[ArgoCdProblem], overwrite_settings: bool, chosen: Option<Rendering>) {
    for problem in problems.iter().filter(|it| it.is_difference() && it.reason != reason::RENDERING_DIFFERS) {
        let remedy = if problem.reason == reason::VERSION_DIFFERS {
            "upgrade it with the tool that has installed it"
        } else if overwrite_settings {
            "the command ends this; make the same change where that Argo CD is declared"
        } else {
            "add --overwrite-settings to end this"
        };
        output::say(&format!(
            "warning: the cluster has its own Argo CD, and {}: {remedy}",
            output::visible(&problem.message)
        ));
    }
    if chosen == Some(Rendering::Cluster) {
        output::say(
            "warning: if the cluster has its own Argo CD, first start its repo-server, and point repo.server back at that",
        );
    }
}

/// The changes by kubectl, for the settings on a cluster that the agent's chart does not own.
struct Patches<'a> {
    kubectl: String,
    control: &'a Configuration,
    are_settings_sent: bool,
    /// True if the controller is to get its manifests from the agent from now on.
    switches_to_agent: bool,
}

impl Patches<'_> {
    /// Returns the commands that end the differences of settings among `problems`. All values in them are the control plane's.
    fn commands(&self, problems: &[ArgoCdProblem]) -> Vec<String> {
        let keys_in = |place: Place| {
            let differing = problems
                .iter()
                .filter(move |it| it.reason == reason::SETTINGS_DIFFER && it.name == place.name());
            differing.flat_map(|problem| &problem.keys).map(String::as_str)
        };
        let mut commands = Vec::new();
        for place in [Place::Cm, Place::Params] {
            commands.extend(self.patch(place, keys_in(place)));
        }
        commands.extend(self.set_env(keys_in(Place::Env)));
        if !commands.is_empty() {
            commands.push(format!("{} rollout restart {WORKLOADS}", self.kubectl));
        }
        commands
    }

    fn patch<'k>(&self, place: Place, keys: impl Iterator<Item = &'k str>) -> Option<String> {
        let mut data = Map::new();
        for key in keys {
            let value = self.control.value(place, key);
            let arrives = place == Place::Cm && value.is_some() && self.are_settings_sent && is_sent(key);
            if !arrives {
                // Null removes the key.
                data.insert(key.to_owned(), Value::from(value));
            }
        }
        if place == Place::Params && self.switches_to_agent {
            data.insert("repo.server".to_owned(), json!(AGENT_AS_REPO_SERVER));
        }
        let patch = quoted(&json!({"data": data}).to_string());
        (!data.is_empty()).then(|| {
            format!("{} patch configmap {} --type merge --patch {patch}", self.kubectl, place.name())
        })
    }

    fn set_env<'k>(&self, keys: impl Iterator<Item = &'k str>) -> Option<String> {
        // The keys come from the cluster, which must not choose an argument of kubectl.
        let known = keys.filter_map(|key| variable(Place::Env, key));
        let change = |name: &str| match self.control.value(Place::Env, name) {
            Some(value) => quoted(&format!("{name}={value}")),
            None => format!("{name}-"),
        };
        let changes: Vec<String> = known.map(change).collect();
        (!changes.is_empty()).then(|| format!("{} set env {WORKLOADS} {}", self.kubectl, changes.join(" ")))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use tiphys_model::argocd_settings::Sources;

    use super::*;

    #[test]
    fn own_argocd_is_patched_with_what_is_not_sent() {
        let cm: ConfigMap =
            serde_json::from_value(json!({"data": {"installationID": "it's", "resource.exclusions": "[]"}}))
                .unwrap();
        let control =
            Configuration::read(Sources { cm: Some(&cm), params: None, controller: None, repo_server: None });
        let differing = |place: Place, keys: &[&str]| ArgoCdProblem {
            reason: reason::SETTINGS_DIFFER.to_owned(),
            name: place.name().to_owned(),
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
            ..ArgoCdProblem::default()
        };
        let problems = [
            differing(Place::Cm, &["installationID", "resource.exclusions", "resource.inclusions"]),
            differing(Place::Env, &["--all", "ARGOCD_EXEC_TIMEOUT"]),
        ];
        let own = Patches {
            kubectl: "kubectl".to_owned(),
            control: &control,
            are_settings_sent: true,
            switches_to_agent: false,
        };
        let commands: Vec<Vec<String>> =
            own.commands(&problems).iter().map(|text| shlex::split(text).unwrap()).collect();
        let [patch, env, restart] = commands.as_slice() else { panic!("{commands:?}") };
        let patch: Value = serde_json::from_str(patch.last().unwrap()).unwrap();
        assert_eq!(patch, json!({"data": {"installationID": "it's", "resource.inclusions": null}}));
        assert_eq!(env[6..], ["ARGOCD_EXEC_TIMEOUT-"]);
        assert_eq!(restart[1..3], ["rollout", "restart"]);
        assert_eq!(own.commands(&[]), [""; 0]);
        let switch = Patches { switches_to_agent: true, ..own }.commands(&[]);
        assert!(switch[0].contains(AGENT_AS_REPO_SERVER) && switch[1].contains("restart"), "{switch:?}");
    }
}
