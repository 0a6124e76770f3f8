//! Checks of a cluster without Git access: principal, agent and controller each have their part. Pure.

use kube::ResourceExt as _;
use tiphys_agent::options::Settings;
use tiphys_core::model::argocd::{SETTINGS, label};
use tiphys_core::model::{AgentName, Mode};
use tiphys_core::text::joined;

use super::check::Check;
use super::finding::Findings;
use super::snapshot::{ControlPlane, PARAMS};

const SERVICE: &str = "argocd-agent-agent-repo-server";

pub(super) fn check(
    findings: &mut Findings<'_>,
    name: &AgentName,
    options: &Settings,
    control: &ControlPlane,
) {
    // The control plane's findings say why its options are unknown.
    let Some(rendered) = control.options.rendered.as_ref().filter(|_| options.mode == Mode::Managed) else {
        return;
    };
    let (facts, is_named) = (findings.facts, rendered.iter().any(|pattern| pattern.matches(name.as_str())));
    let server = facts.config_entry(PARAMS, "repo.server").unwrap_or("argocd-repo-server:8081");
    let is_agents = server.split(['.', ':']).next().is_some_and(|name| name.ends_with("agent-repo-server"));
    let port = match (&options.repo_server, is_named) {
        (None, false) if is_agents => {
            return findings.error(
                Check::RepoServerAddress,
                format!("Argo CD's controller asks {server} for manifests, but the agent has no --repo-server-port"),
                format!("start the cluster's repo-server, remove repo.server from {PARAMS}, and restart the controller"),
            );
        }
        (None, false) => return,
        (None, true) => {
            return findings.error(
                Check::RepoServerMismatch,
                format!("the principal's --repo-server-agents names {name}, so its cluster gets no repository Secrets, but the agent serves no manifests"),
                "start the agent with --repo-server-port 8081, or remove it from the principal's option",
            );
        }
        (Some(_), false) => {
            return findings.error(
                Check::RepoServerMismatch,
                format!(
                    "the agent has --repo-server-port, but the principal renders no manifests for {name}"
                ),
                format!("add {name} to the principal's --repo-server-agents"),
            );
        }
        (Some(listen), true) => listen.port,
    };
    let remedy = format!("set repo.server: {SERVICE}:{port} in {PARAMS}, and restart the controller");
    if facts.config_maps.is_some() && server.contains("argocd-repo-server") {
        findings.error(
            Check::RepoServerAddress,
            format!("Argo CD's controller asks {server} for manifests, not the agent"),
            remedy,
        );
    } else if facts.config_maps.is_some() && !(is_agents && server.ends_with(&format!(":{port}"))) {
        findings.warn(
            Check::RepoServerAddress,
            format!("Argo CD's controller asks {server} for manifests, which is not the name and port of the agent's Service"),
            format!("unless that Service is your own, {remedy}"),
        );
    } else if let Some(workload) = facts.components.as_ref().and_then(|all| all.get("repo-server")) {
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
    check_settings(findings, control);
    let is_repository = |kind: &String| ["repository", "repo-creds"].contains(&kind.as_str());
    let secrets = facts.secrets.iter().flatten();
    let left: Vec<_> =
        secrets.filter(|(_, it)| it.labels().get(label::SECRET_TYPE).is_some_and(is_repository)).collect();
    if !left.is_empty() {
        findings.warn(
            Check::CredentialsOnCluster,
            format!("the cluster needs no repository Secrets, but has {}", joined(left.into_iter().map(|(name, _)| name), "")),
            "delete those that were created there, and rotate their credentials; the agent deletes copies once it is connected",
        );
    }
}

/// Other options give other manifests, and automated sync deploys those.
fn check_settings(findings: &mut Findings<'_>, control: &ControlPlane) {
    let is_ignored = |(key, value): &(&String, &String)| {
        ["helm.", "kustomize.", "jsonnet."].iter().any(|tool| key.starts_with(tool))
            && control.facts.config_entry(SETTINGS, key) != Some(value)
    };
    let ignored: Vec<_> = findings
        .facts
        .config_map(SETTINGS)
        .into_iter()
        .flatten()
        .filter(is_ignored)
        .map(|(key, _)| key)
        .collect();
    if !ignored.is_empty() && control.facts.config_maps.is_some() {
        findings.warn(
            Check::RenderSettingsDiffer,
            format!("the control plane renders the manifests, and its {SETTINGS} differs from the cluster's in {}", joined(ignored, "")),
            "set the keys at the control plane, or remove them on the cluster",
        );
    }
}
