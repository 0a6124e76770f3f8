//! Checks of an agent's cluster, and of settings that must match on both sides. Pure.

use std::collections::BTreeSet;

use jiff::Timestamp;
use tiphys_agent::options::Settings;
use tiphys_core::model::argocd::{SETTINGS, annotation};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode};
use tiphys_core::security::pki::{Certificate, Usage};
use tiphys_principal::routing::Rule;

use super::check::Check;
use super::control::surroundings;
use super::finding::{Finding, Findings};
use super::material::{Maker, authority, blocked, pair, trusted};
use super::options::agent_secrets;
use super::snapshot::{ControlPlane, Edge};
use super::without_git;
use crate::output::counted;

const CERTIFICATE: Maker = Maker { make: "pki issue agent NAME", remake: "`pki issue agent NAME --upsert`" };
const CA: Maker =
    Maker { make: "pki propagate", remake: "`pki propagate --force`, after the control plane's CA is valid" };

/// Settings by which a cluster's Argo CD compares and deploys; those that end with a dot are groups.
const OF_CLUSTER: [&str; 8] = [
    "application.instanceLabelKey",
    "application.resourceTrackingMethod",
    "application.sync.",
    "helm.",
    "installationID",
    "kustomize.",
    "resource.",
    "timeout.",
];

pub(super) fn check(edge: &Edge, control: &ControlPlane, now: Timestamp) -> Vec<Finding> {
    let facts = &edge.facts;
    let namespace = &facts.namespace;
    let mut findings = Findings { side: "agent", facts, now, all: Vec::new() };
    surroundings(&mut findings, "agent");
    if facts.lacks_namespace(namespace) {
        return findings.all;
    }
    // `None` if workloads could not be read.
    let components = facts.components.as_ref();
    if components.is_some_and(|all| !all.contains_key("application-controller")) {
        findings.error(
            Check::ComponentMissing,
            format!(
                "Argo CD's application controller does not run in namespace {namespace}: nothing is deployed"
            ),
            "install it there, or give its namespace with --agent-namespace",
        );
    }
    if let Some(name) = components.and_then(|all| all.get("server")) {
        let what = format!(
            "Argo CD's server ({name}) runs on the agent's cluster, where edits are reverted in managed mode"
        );
        findings.warn(Check::ComponentSuperfluous, what, "use Argo CD's server at the control plane");
    }
    let Some(options) = &edge.options else { return findings.all };
    if let Some(problem) = &edge.unreachable {
        findings.error(Check::PrincipalUnreachable, &problem.message, &problem.remedy);
    }
    let certificate = secrets(&mut findings, options, control);
    // The mapping of an autonomous agent has no effect: its cluster owns the Applications.
    let mappings = [options.sync.destination_based_mapping, control.options.by_destination];
    let [here, there] = mappings.map(|is_on| if is_on { "on" } else { "off" });
    if options.mode == Mode::Managed && here != there {
        let what = format!(
            "--destination-based-mapping is {here} at the agent and {there} at the principal, which rejects the agent"
        );
        findings.error(Check::MappingMismatch, what, "set it on both sides or on neither");
    }
    if options.mode == Mode::Managed {
        settings(&mut findings, control, options.repo_server.is_some());
    }
    let name = certificate.and_then(|certificate| certificate.common_name);
    let Some(name) = name else { return findings.all };
    match AgentName::new(&name) {
        Ok(name) => {
            known(&mut findings, &name, options, control);
            without_git::check(&mut findings, &name, options, control);
        }
        Err(error) => findings.error(
            Check::AgentName,
            format!("the agent's certificate is for {name:?}: {error}"),
            "issue one for a valid namespace name: `pki issue agent NAME --upsert`",
        ),
    }
    findings.all
}

/// Finds settings of the control plane that have no effect, because the cluster lacks them.
fn settings(findings: &mut Findings<'_>, control: &ControlPlane, is_rendered: bool) {
    let Some(maps) = &findings.facts.config_maps else { return };
    let own = maps.get(SETTINGS).and_then(|map| map.data.as_ref());
    let is_of_cluster =
        |name: &str| OF_CLUSTER.iter().any(|it| name == *it || it.ends_with('.') && name.starts_with(it));
    let settings = control.facts.config_map(SETTINGS).into_iter().flatten();
    let differing: Vec<&str> = settings
        .filter(|(name, _)| !(is_rendered && (name.starts_with("helm.") || name.starts_with("kustomize."))))
        .filter(|(name, value)| is_of_cluster(name) && own.and_then(|own| own.get(*name)) != Some(*value))
        .map(|(name, _)| name.as_str())
        .collect();
    if !differing.is_empty() {
        let what =
            format!("{SETTINGS} of the cluster differs from the control plane's in {}", differing.join(", "));
        findings.warn(
            Check::SettingsDiffer,
            what,
            "set them on the cluster, too: its Argo CD reads only its own",
        );
    }
}

/// Checks the agent's Secrets, and that each side accepts the other's certificate. Returns the agent's certificate.
fn secrets(findings: &mut Findings<'_>, options: &Settings, control: &ControlPlane) -> Option<Certificate> {
    let facts = findings.facts;
    let (own, own_ca) = agent_secrets(&options.transport);
    let own_ca = own_ca.and_then(|name| authority(findings, name, CA));
    let certificate = own.and_then(|name| pair(findings, name, "agent", CERTIFICATE));
    let server = control.options.tls.as_ref().and_then(|name| control.facts.secret_entry(name, &["tls.crt"]));
    if let (Some(own_ca), Some(server)) = (&own_ca, server) {
        let said = ("the principal's certificate", "the CA that the agent has");
        let remake = "`pki issue principal --dns HOST --upsert`";
        trusted(findings, server, own_ca, Usage::Server, said, remake);
        let host = &options.server.host;
        if Certificate::from_pem(server).is_ok_and(|server| !server.matches_host(host)) {
            let flag = if host.parse::<std::net::IpAddr>().is_ok() { "--ip" } else { "--dns" };
            findings.error(
                Check::SanMissing,
                format!("the principal's certificate is not valid for {host}, the agent's --server-address"),
                format!("`pki issue principal {flag} {host} --upsert`, or correct --server-address"),
            );
        }
    }
    let chain = own.and_then(|name| facts.secret_entry(name, &["tls.crt"]));
    let ca = control.options.ca.as_ref().and_then(|name| control.facts.authorities(name));
    if let (Some(chain), Some(ca)) = (chain, ca) {
        let said = ("the agent's certificate", "the CA of the control plane");
        trusted(findings, chain, &ca, Usage::Client, said, CERTIFICATE.remake);
    }
    if let Some(certificate) = &certificate {
        blocked(findings, &control.facts, certificate, "the agent's certificate");
    }
    certificate
}

/// Checks what the control plane must have for this agent, and that it expects the agent's mode.
fn known(findings: &mut Findings<'_>, name: &AgentName, options: &Settings, control: &ControlPlane) {
    let facts = findings.facts;
    let on_cluster = || facts.applications.iter().flatten();
    if control.facts.secrets.is_some() && !control.agents().contains(name) {
        let what = format!("Argo CD at the control plane has no cluster Secret for agent {name}");
        findings.warn(Check::AgentUnknown, what, format!("`agent create {name}`; if Argo CD manages the cluster directly, label its Secret instead: see the manual's page Move existing clusters"));
    }
    if control.facts.lacks_namespace(name.as_str())
        && !control.options.by_destination
        && !control.options.creates_namespaces
    {
        findings.error(
            Check::AgentNamespace,
            format!("the control plane has no namespace {name}, the name in the agent's certificate"),
            format!("kubectl create namespace {name} at the control plane, or issue a certificate for another name"),
        );
    }
    let copies_of: BTreeSet<&str> = on_cluster().filter_map(|it| it.annotation(annotation::AGENT)).collect();
    if let (Mode::Managed, Some(other)) = (options.mode, copies_of.first())
        && !copies_of.contains(name.as_str())
    {
        findings.error(
            Check::AgentMismatch,
            format!("the agent's certificate is for {name}, but its cluster has copies that belong to agent {other}: the principal rejects the agent"),
            format!("issue the certificate of {other}: `pki issue agent {other} --upsert`"),
        );
    }
    let mapping = control.mapping();
    let applications = || control.facts.applications.iter().flatten();
    let originals: BTreeSet<_> = applications()
        .filter(|it| {
            it.source_uid().is_none() && mapping.holds(Rule::NamesAgent, Kind::Application, it, name, None)
        })
        .filter_map(|it| it.metadata.uid.as_deref())
        .collect();
    let shown = applications().any(|it| it.source_uid().is_some() && it.namespace() == name.as_str());
    let copies = on_cluster()
        .filter_map(|it| it.source_uid())
        .filter(|uid| originals.contains(uid.0.as_str()))
        .count();
    match options.mode {
        Mode::Autonomous if copies > 0 => findings.error(
            Check::ModeMismatch,
            format!("the agent is autonomous, but the control plane owns {} of its cluster: the principal rejects the agent", counted(copies, "Application")),
            "start the agent with --agent-mode managed",
        ),
        Mode::Autonomous if !originals.is_empty() => findings.error(
            Check::ModeMismatch,
            format!("the agent is autonomous, but its cluster does not get {} for {name} from the control plane", counted(originals.len(), "Application")),
            "create them on the cluster, or start the agent with --agent-mode managed",
        ),
        Mode::Managed if shown => findings.error(
            Check::ModeMismatch,
            format!("the agent is managed, but namespace {name} of the control plane holds copies of an autonomous agent's Applications: the principal rejects the agent"),
            "start the agent with --agent-mode autonomous, or delete the copies",
        ),
        _ => {}
    }
}
