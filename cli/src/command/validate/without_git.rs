//! Checks a cluster without Git access, for which principal, agent and Argo CD's controller must all be set up.

use clap::ValueEnum as _;
use k8s_openapi::api::core::v1::Secret;
use tiphys_agent::options::Settings;
use tiphys_core::process::options::ArgoCdService::RepoServer;
use tiphys_model::argocd::{Application, ProjectSpec, ResourceStatus, label};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::rendering::Rendering;
use tiphys_model::text::{counted, joined};
use tiphys_model::versions::MinorVersion;
use tiphys_model::{AgentName, Mode};
use tiphys_principal::routing::Destination;

use super::argocd_settings::check_cluster_settings;
use super::check::Check;
use super::controller::applications_of_agents;
use super::finding::{Affected, Findings};
use super::snapshot::{ControlPlane, Facts, PARAMS, REPO_SERVER_ADDRESS, is_repository};
use super::versions::SAME_VERSION;
use crate::operator::argocd::{self, CONTROLLER, Component, REPO_SERVER};

/// The name of the Service in front of the agent's port for manifests.
const SERVICE: &str = "argocd-agent-agent-repo-server";
/// The first version of Argo CD that checks an AppProject's `sourceIntegrity`.
const CHECKS_INTEGRITY_SINCE: MinorVersion = MinorVersion { major: 3, minor: 5 };

fn rendering_label(secret: &Secret) -> Option<&str> {
    argocd::label(&secret.metadata, label::RENDERING)
}

/// Returns true if a cluster Secret has the control plane render manifests, for which the principal needs the repo-server.
pub(super) fn has_labelled_cluster(facts: &Facts) -> bool {
    let mut values = facts.secrets.iter().flatten().filter_map(|(_, secret)| rendering_label(secret));
    values.any(|value| value == Rendering::ControlPlane.as_str())
}

/// Reports each cluster Secret whose label `tiphys.io/rendering` has an unknown value, which counts as `cluster`.
pub(super) fn check_labels(findings: &mut Findings<'_>, control: &ControlPlane) {
    for (name, secret, agent) in control.cluster_secrets() {
        if let Some(agent) = agent
            && let Some(value) = rendering_label(secret)
            && Rendering::from_str(value, false).is_err()
        {
            findings.error(
                Check::RepoServerMismatch,
                format!("cluster Secret {name} has the label {}={value}, which is neither cluster nor control-plane", label::RENDERING),
                format!("tiphys agent upgrade {agent} --rendering control-plane; or remove the label"),
            );
        }
    }
}

/// Reports the Applications that deploy other Applications to a cluster whose manifests the control plane renders. It needs only
/// the control plane, so it finds them while the cluster still has its own repo-server.
pub(super) fn check_apps_of_apps(findings: &mut Findings<'_>, control: &ControlPlane) {
    let mapping = control.mapping();
    let mut parents = Affected::default();
    let originals = applications_of_agents(control).into_iter().filter(|it| it.source_uid().is_none());
    for original in originals {
        let Destination::Agent(agent) = mapping.destination(original) else { continue };
        let status = Application::of(original).status();
        if mapping.renders_for(&agent) && status.resources().any(ResourceStatus::is_application) {
            parents.add(original);
        }
    }
    let Affected { count, example } = parents;
    if count > 0 {
        findings.error(
            Check::ChildrenNotRendered,
            format!("clusters without Git access get child Applications from {}, for example {example}; such children neither deploy nor heal", counted(count, "Application")),
            "create the children at the control plane, as with an ApplicationSet, or run `tiphys agent upgrade NAME --rendering cluster`",
        );
    }
}

/// Checks that principal and agent agree on whether the control plane renders the manifests of the agent `name`. If it
/// does, the cluster's Argo CD must get them from the agent, and needs no credentials for Git. Nothing is checked for an
/// autonomous agent, or if the principal's choice is unknown.
pub(super) fn check(
    findings: &mut Findings<'_>,
    name: &AgentName,
    options: &Settings,
    control: &ControlPlane,
) {
    let mapping = control.mapping();
    let principal_renders = mapping.renders_for(name);
    // If the principal's options or the cluster Secrets are unknown, the control plane's findings say why.
    let is_known =
        principal_renders || (control.options.rendered.is_some() && control.facts.secrets.is_some());
    if options.mode != Mode::Managed || !is_known {
        return;
    }
    let switch =
        |rendering: Rendering| format!("tiphys agent upgrade {name} --rendering {}", rendering.as_str());
    let server = repo_server_address(findings.facts);

    match &options.repo_server {
        Some(listen) if principal_renders => {
            check_controller(findings, listen.port);
            check_cluster_settings(findings, &control.facts);
            check_versions(findings, &control.facts);
            check_no_credentials(findings);
        }
        Some(_) => findings.error(
            Check::RepoServerMismatch,
            format!("the agent has --repo-server-port, but the principal renders no manifests for {name}"),
            switch(Rendering::ControlPlane),
        ),
        None if principal_renders => {
            let cause = if mapping.is_in_repo_server_agents(name) {
                format!("the principal's --repo-server-agents names {name}")
            } else {
                format!("the cluster Secret of {name} has the label {}", label::RENDERING)
            };
            findings.error(
                Check::RepoServerMismatch,
                format!("{cause}, so its cluster gets no repository Secrets, but the agent serves no manifests"),
                switch(Rendering::ControlPlane),
            );
        }
        None if RepoServer.is_served_by_tiphys(server) => findings.error(
            Check::RepoServerAddress,
            format!("Argo CD's controller asks {server} for manifests, but the agent has no --repo-server-port"),
            format!("start the cluster's repo-server, remove repo.server from {PARAMS}, and restart the controller"),
        ),
        None => {}
    }
}

/// Returns the address from which the cluster's application controller gets manifests.
fn repo_server_address(facts: &Facts) -> &str {
    let address = facts.values_of(facts.container(CONTROLLER), REPO_SERVER_ADDRESS).pop();
    address.unwrap_or(RepoServer.default_address())
}

/// Checks that the cluster's application controller asks the agent's `port` for manifests, with TLS settings that fit it,
/// and that no repo-server runs in vain.
fn check_controller(findings: &mut Findings<'_>, port: u16) {
    let facts = findings.facts;
    let server = repo_server_address(facts);
    let asks_agent = RepoServer.is_served_by_tiphys(server) && server.ends_with(&format!(":{port}"));
    let remedy = format!("set repo.server: {SERVICE}:{port} in {PARAMS}, and restart the controller");
    if facts.config_maps.is_some() && server.contains("argocd-repo-server") {
        findings.error(
            Check::RepoServerAddress,
            format!("Argo CD's controller asks {server} for manifests, not the agent"),
            remedy,
        );
    } else if facts.config_maps.is_some() && !asks_agent {
        findings.warn(
            Check::RepoServerAddress,
            format!("Argo CD's controller asks {server} for manifests, which is not the name and port of the agent's Service"),
            format!("unless that Service is your own, {remedy}"),
        );
    } else if let Some(Component { workload, .. }) = facts.component(REPO_SERVER) {
        findings.warn(
            Check::ComponentSuperfluous,
            format!("Argo CD's repo-server ({workload}) runs on a cluster whose manifests the control plane renders"),
            format!("kubectl -n {} scale {workload} --replicas 0", facts.namespace),
        );
    }

    for key in ["controller.repo.server.plaintext", "controller.repo.server.strict.tls"] {
        if facts.config_entry(PARAMS, key) == Some("true") {
            findings.error(
                Check::RepoServerAddress,
                format!("{key} is true, but the agent's port has TLS with a generated certificate"),
                format!("remove the key from {PARAMS}, and restart the controller"),
            );
        }
    }
}

/// Compares the versions of Argo CD in the cluster's application controller and in the control plane's repo-server. It is an
/// error if one of them is too old for an AppProject of the cluster. Nothing is checked unless both images name a version.
fn check_versions(findings: &mut Findings<'_>, control: &Facts) {
    let facts = findings.facts;
    let Some(controller) = facts.version(CONTROLLER) else { return };
    let Some(repo_server) = control.version(REPO_SERVER) else { return };
    let versions = format!(
        "the cluster's controller has Argo CD {controller}, and the control plane's repo-server {repo_server}"
    );
    let mut projects = facts.projects.iter().flatten();
    let verifying = projects.find(|project| ProjectSpec::of(project).source_integrity().is_some());

    if let Some(project) = verifying
        && controller.min(repo_server) < CHECKS_INTEGRITY_SINCE
    {
        findings.error(
            Check::ArgocdVersions,
            format!("{versions}: the sourceIntegrity of AppProject {} cannot be checked, so the sources that it covers do not deploy", project.name()),
            format!("run Argo CD {CHECKS_INTEGRITY_SINCE} or newer on both sides, or use signatureKeys instead"),
        );
    } else if controller != repo_server {
        findings.warn(
            Check::ArgocdVersions,
            format!("{versions}: manifests are rendered with the repo-server's Helm and Kustomize, and the older side ignores newer fields"),
            SAME_VERSION,
        );
    }
}

/// Warns of all repository Secrets on the cluster. Call it only for a cluster without Git access, which has no use for them.
fn check_no_credentials(findings: &mut Findings<'_>) {
    let secrets = findings.facts.secrets.iter().flatten();
    let left: Vec<_> = secrets.filter(|(_, secret)| is_repository(secret)).collect();
    if !left.is_empty() {
        findings.warn(
            Check::CredentialsOnCluster,
            format!("the cluster needs no repository Secrets, but has {}", joined(left.into_iter().map(|(name, _)| name), "")),
            "delete those that were created there, and rotate their credentials; the agent deletes copies once it is connected",
        );
    }
}
