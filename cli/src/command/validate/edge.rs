//! Checks an agent's cluster, and the settings that must match on both sides, without I/O.

use std::collections::BTreeSet;

use jiff::Timestamp;
use tiphys_agent::options::Settings;
use tiphys_core::security::passwords::Credentials;
use tiphys_core::security::pki::{Certificate, Usage};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode};
use tiphys_principal::routing::Rule;

use super::argocd_settings::check_differences;
use super::check::Check;
use super::control::check_installation;
use super::finding::{Finding, Findings};
use super::material::{SecretRemedies, Trust, check_ca, check_key_pair, check_not_blocked, check_trusted};
use super::options::agent_secrets;
use super::snapshot::{ControlPlane, Edge};
use super::{connections, without_git};
use crate::operator::argocd::{CONTROLLER, SERVER};
use crate::operator::installation::Part;
use crate::output::counted;

const CERTIFICATE: SecretRemedies =
    SecretRemedies { make: "pki issue agent NAME", remake: "`pki issue agent NAME --upsert`" };
const CA: SecretRemedies = SecretRemedies {
    make: "pki propagate",
    remake: "`pki propagate --force`, after the control plane's CA is valid",
};

/// Runs all checks of an agent's cluster, and returns their findings. It ends early if the agent's namespace does not exist or
/// its options cannot be loaded. The checks that need the agent's name are skipped unless its certificate is read from a Secret.
pub(super) fn check(edge: &Edge, control: &ControlPlane, now: Timestamp) -> Vec<Finding> {
    let facts = &edge.facts;
    let mut findings = Findings { side: "agent", facts, now, all: Vec::new() };
    check_installation(&mut findings, "agent");
    if facts.lacks_namespace(&facts.namespace) {
        return findings.all;
    }
    check_components(&mut findings);
    check_compression(&mut findings, control);
    connections::check(&mut findings, Part::Agent);
    super::impersonation::check(&mut findings, edge, &control.facts);

    let Some(options) = &edge.options else { return findings.all };
    if let Some(problem) = &edge.unreachable {
        findings.error(Check::PrincipalUnreachable, &problem.message, &problem.remedy);
    }
    let certificate = check_secrets(&mut findings, options, control);
    // The mapping does not matter for an autonomous agent, because its cluster owns the Applications.
    if options.mode == Mode::Managed {
        check_mapping(&mut findings, options, control);
    }
    let name = certificate.and_then(|certificate| certificate.common_name);
    let agent = name.as_deref().and_then(|name| AgentName::new(name).ok());
    check_differences(&mut findings, agent.as_ref(), options, control);

    let Some(name) = name else { return findings.all };
    match AgentName::new(&name) {
        Ok(name) => {
            check_registration(&mut findings, &name, control);
            check_owner_of_copies(&mut findings, &name, options.mode);
            check_mode(&mut findings, &name, options.mode, control);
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

/// The compression is a part of each key in Redis, so Argo CD's server finds only the entries that have its own.
fn check_compression(findings: &mut Findings<'_>, control: &ControlPlane) {
    let here = findings.facts.redis_compression(CONTROLLER);
    let there = control.facts.redis_compression(SERVER);
    if findings.facts.config_maps.is_some() && control.facts.config_maps.is_some() && here != there {
        findings.warn(
            Check::RedisCompression,
            format!("redis.compression is {here}, and {there} at the control plane, so no tree opens"),
            "remove that setting from Argo CD on both sides, and restart its components",
        );
    }
}

/// Reports an error if the agent's cluster does not run Argo CD's application controller, and a warning if it runs Argo CD's
/// server. Nothing is reported if the workloads could not be listed.
fn check_components(findings: &mut Findings<'_>) {
    let namespace = &findings.facts.namespace;
    // The components are unknown if the workloads could not be read.
    let components = findings.facts.components.as_ref();
    if components.is_some_and(|all| !all.contains_key(CONTROLLER)) {
        findings.error(
            Check::ComponentMissing,
            format!(
                "Argo CD's application controller does not run in namespace {namespace}: nothing is deployed"
            ),
            "install it there, or give its namespace with --agent-namespace",
        );
    }
    if let Some(name) = findings.facts.component(SERVER).map(|server| &server.workload) {
        let what = format!(
            "Argo CD's server ({name}) runs on the agent's cluster, where edits are reverted in managed mode"
        );
        findings.warn(Check::ComponentSuperfluous, what, "use Argo CD's server at the control plane");
    }
}

/// Checks that agent and principal agree on `--destination-based-mapping`, unless the principal's value is unknown.
fn check_mapping(findings: &mut Findings<'_>, options: &Settings, control: &ControlPlane) {
    // If the principal's mapping is unknown, the control plane's findings say why.
    if !control.options.is_mapping_known {
        return;
    }
    let word = |is_on: bool| if is_on { "on" } else { "off" };
    let here = word(options.sync.destination_based_mapping);
    let there = word(control.options.by_destination);
    if here != there {
        let what = format!(
            "--destination-based-mapping is {here} at the agent and {there} at the principal, which rejects the agent"
        );
        findings.error(Check::MappingMismatch, what, "set it on both sides or on neither");
    }
}

/// Checks the agent's Secrets, and that each side accepts the other's certificate. Returns the agent's certificate, or `None` if
/// that is not in a Secret or cannot be read.
fn check_secrets(
    findings: &mut Findings<'_>,
    options: &Settings,
    control: &ControlPlane,
) -> Option<Certificate> {
    let facts = findings.facts;
    let secrets = agent_secrets(&options.transport);
    let agent_ca = secrets.ca.and_then(|name| check_ca(findings, name, CA));
    // An agent with other credentials uses a certificate only if it has one.
    let needs_certificate = options.credentials == Credentials::Mtls;
    let key_pair = secrets
        .certificate
        .filter(|name| needs_certificate || facts.secret_entry(name, &["tls.crt"]).is_some());
    let certificate = key_pair.and_then(|name| check_key_pair(findings, name, "agent", CERTIFICATE));

    // The agent must accept the principal's certificate, unless a proxy terminates TLS. Only the test connection can show that.
    let may_see_proxy = options.websocket && !needs_certificate;
    let server = control.options.tls.as_ref().and_then(|name| control.facts.secret_entry(name, &["tls.crt"]));
    if !may_see_proxy && let (Some(ca), Some(server)) = (&agent_ca, server) {
        let trust = Trust { ca, ca_name: "the CA that the agent has", usage: Usage::Server };
        let remake = "`pki issue principal --dns HOST --upsert`";
        check_trusted(findings, server, "the principal's certificate", trust, remake);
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

    // The principal must accept the agent's certificate.
    let chain = secrets.certificate.and_then(|name| facts.secret_entry(name, &["tls.crt"]));
    let ca = control.options.ca.as_ref().and_then(|name| control.facts.authorities(name));
    if let (Some(chain), Some(ca)) = (chain, &ca) {
        let trust = Trust { ca, ca_name: "the CA of the control plane", usage: Usage::Client };
        check_trusted(findings, chain, "the agent's certificate", trust, CERTIFICATE.remake);
    }
    if let Some(certificate) = &certificate {
        check_not_blocked(findings, &control.facts, certificate, "the agent's certificate");
    }
    certificate
}

/// Warns if the control plane has no cluster Secret for the agent `name`. A missing namespace there is an error, unless the
/// principal maps by destination or creates namespaces.
fn check_registration(findings: &mut Findings<'_>, name: &AgentName, control: &ControlPlane) {
    if control.facts.secrets.is_some() && !control.agents().contains(name) {
        let what = format!("Argo CD at the control plane has no cluster Secret for agent {name}");
        findings.warn(Check::AgentUnknown, what, format!("`agent create {name}`; if Argo CD manages the cluster directly, `agent add {name} --cluster CLUSTER` instead"));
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
}

/// Reports a managed agent whose cluster has copies that were all made for other agents, as after a wrong certificate was
/// installed.
fn check_owner_of_copies(findings: &mut Findings<'_>, name: &AgentName, mode: Mode) {
    let applications = findings.facts.applications.iter().flatten();
    let copies_of: BTreeSet<&str> =
        applications.filter_map(|copy| copy.annotation(annotation::AGENT)).collect();
    if mode == Mode::Managed
        && let Some(other) = copies_of.first()
        && !copies_of.contains(name.as_str())
    {
        findings.error(
            Check::AgentMismatch,
            format!("the agent's certificate is for {name}, but its cluster has copies that belong to agent {other}: the principal rejects the agent"),
            format!("issue the certificate of {other}: `pki issue agent {other} --upsert`"),
        );
    }
}

/// Checks that the agent's `mode` fits the existing Applications: the control plane must have no originals for an
/// autonomous agent, and no copies from a managed one.
fn check_mode(findings: &mut Findings<'_>, name: &AgentName, mode: Mode, control: &ControlPlane) {
    let mapping = control.mapping();
    // The UIDs of the control plane's own Applications for this agent.
    let mut originals = BTreeSet::new();
    let mut has_copies_from_agent = false;
    for application in control.facts.applications.iter().flatten() {
        if application.source_uid().is_some() {
            has_copies_from_agent |= application.namespace() == name.as_str();
        } else if mapping.rule_allows(Rule::NamesAgent, Kind::Application, application, name, None) {
            originals.extend(application.metadata.uid.as_deref());
        }
    }
    let on_cluster = findings.facts.applications.iter().flatten();
    let source_uids = on_cluster.filter_map(|application| application.source_uid());
    let copies = source_uids.filter(|uid| originals.contains(uid.0.as_str())).count();

    match mode {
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
        Mode::Managed if has_copies_from_agent => findings.error(
            Check::ModeMismatch,
            format!("the agent is managed, but namespace {name} of the control plane holds copies of an autonomous agent's Applications: the principal rejects the agent"),
            "start the agent with --agent-mode autonomous, or delete the copies",
        ),
        Mode::Autonomous | Mode::Managed => {}
    }
}
