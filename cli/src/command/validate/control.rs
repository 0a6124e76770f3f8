//! Checks the control plane, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use tiphys_admin::held_deletion::{CONFIG_MAP, HeldDeletion, LISTING, Listing, Reason};
use tiphys_core::security::blocklist::Revoked;
use tiphys_core::security::pki::{Certificate, Usage};
use tiphys_kube::pod_status::Outlook;
use tiphys_model::argocd::{
    Application, HydratedBranch, ProjectSpec, Source, annotation, label, normalize_git_url,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::NamePattern;
use tiphys_model::text::{counted, without_credentials};
use tiphys_model::{AgentName, Kind, Object};
use tiphys_principal::routing::repositories::{RepositorySecret, patch_with_project};
use tiphys_principal::routing::{Destination, Mapping, Rule};
use tiphys_rules::rollouts::policy::Rollout;

use super::check::Check;
use super::finding::{Affected, Finding, Findings};
use super::material::{
    SecretRemedies, Trust, check_ca, check_ca_key, check_key_pair, check_not_blocked, check_signing_key,
    check_trusted,
};
use super::snapshot::{ControlPlane, NAMESPACES, is_repository};
use super::{admission, argocd_components, clusters, connections, controller, remedy, versions, without_git};
use crate::operator::argocd::{CONTROLLER, SERVER};
use crate::operator::installation::Part;
use crate::operator::{names, shell};

const CA: SecretRemedies = SecretRemedies {
    make: "pki init --only-first-ca",
    remake: "`pki renew`, if only its dates are wrong; otherwise `pki init --force`, and then issue all certificates again, \
             because the old ones become invalid",
};
const PRINCIPAL: SecretRemedies = SecretRemedies {
    make: "pki issue principal --dns HOST",
    remake: "`pki issue principal --dns HOST --upsert`",
};
const PROXY: SecretRemedies = SecretRemedies {
    make: "pki issue resource-proxy --dns argocd-agent-resource-proxy",
    remake: "`pki issue resource-proxy --dns argocd-agent-resource-proxy --upsert`",
};

/// Runs all checks of the control plane, and returns their findings. It ends early if the principal's namespace does not exist.
pub(super) fn check(control: &ControlPlane, now: Timestamp) -> Vec<Finding> {
    let facts = &control.facts;
    let mut findings = Findings { side: "control plane", facts, now, all: Vec::new() };
    check_installation(&mut findings, "principal");
    if facts.lacks_namespace(&facts.namespace) {
        return findings.all;
    }

    let ca = check_secrets(&mut findings, control);
    clusters::check(&mut findings, control, ca.as_deref());
    check_blocklist(&mut findings);
    admission::check(&mut findings, control);
    argocd_components::check(&mut findings, control);
    connections::check(&mut findings, Part::Principal);
    check_agents(&mut findings, control);
    check_denials(&mut findings);
    check_own_namespace(&mut findings, control);
    check_served_namespaces(&mut findings, control);
    check_hydrated_branches(&mut findings, control);
    check_destinations(&mut findings, control);
    controller::check(&mut findings, control);
    without_git::check_apps_of_apps(&mut findings, control);
    versions::check_fleet(&mut findings, control);
    without_git::check_labels(&mut findings, control);
    check_repositories(&mut findings, control);
    check_autonomous_repositories(&mut findings);
    check_rollouts(&mut findings);
    check_rollout_projects(&mut findings);
    check_held_deletions(&mut findings);
    findings.all
}

/// Runs the checks that both sides share: options, namespace, workload, CRDs, pods, permissions, clock and versions. It also
/// warns of each thing that could not be read, and ends early if the namespace does not exist. `part` is `principal` or `agent`.
pub(super) fn check_installation(findings: &mut Findings<'_>, part: &str) {
    let facts = findings.facts;
    let namespace = &facts.namespace;
    for problem in &facts.option_problems {
        findings.error(Check::OptionsInvalid, format!("{part}: {}", problem.message), &problem.remedy);
    }
    for problem in &facts.unseen {
        findings.warn(Check::NotChecked, &problem.message, &problem.remedy);
    }
    if facts.lacks_namespace(namespace) {
        let remedy = format!("give Argo CD's namespace with --{part}-namespace, or create it");
        return findings.error(Check::NamespaceMissing, format!("there is no namespace {namespace}"), remedy);
    }

    if facts.is_deployed == Some(false) {
        let article = if part == "agent" { "an" } else { "a" };
        findings.warn(
            Check::WorkloadMissing,
            format!(
                "no workload in namespace {namespace} runs {article} {part}; using the options on this command line"
            ),
            format!("install it, give its namespace with --{part}-namespace, or give its options after --"),
        );
    }
    if let Some(name) = &facts.installation.metadata.name
        && facts.stopped.contains(name)
    {
        findings.warn(
            Check::WorkloadMissing,
            format!("the {part} is scaled to 0"),
            remedy::scale_up(facts, name),
        );
    }
    for (kind, found) in [("applications", &facts.applications), ("appprojects", &facts.projects)] {
        if found.is_none() {
            let remedy = "install Argo CD, or only its CRDs, with `kubectl apply --server-side`";
            findings.error(
                Check::CrdMissing,
                format!("the API server does not know {kind}.argoproj.io"),
                remedy,
            );
        }
    }
    check_pods(findings);
    check_service_account(findings, part);
    check_clock(findings);
    versions::check_cluster(findings);
}

/// Reports the pods of Tiphys and Argo CD that do not run, or that the API server refuses to create. A pod that is still
/// starting is a warning, and all others are errors.
fn check_pods(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    for pod in &facts.stuck_pods {
        match pod.outlook {
            Outlook::Starting => findings.warn(Check::PodStarting, pod.to_string(), pod.remedy()),
            Outlook::Retrying | Outlook::Invalid | Outlook::Ended => {
                findings.error(Check::PodNotRunning, pod.to_string(), pod.remedy());
            }
        }
    }
    for problem in &facts.refused_pods {
        findings.error(Check::PodNotRunning, &problem.message, &problem.remedy);
    }
}

/// Reports a ServiceAccount of the principal or agent that does not exist, and the permissions that it lacks.
fn check_service_account(findings: &mut Findings<'_>, part: &str) {
    let facts = findings.facts;
    let namespace = &facts.namespace;
    if let Some(account) = &facts.missing_account {
        findings.error(
            Check::ServiceAccountMissing,
            format!("the {part} uses service account {namespace}/{account}, which does not exist: its pods cannot start"),
            format!("kubectl -n {namespace} create serviceaccount {account}, or apply the manifests"),
        );
    }
    if !facts.denied.is_empty() {
        let remedy = "apply the Role, ClusterRole and bindings of the installation, for this service account";
        findings.error(
            Check::Rbac,
            format!("{} may not {}", facts.identity, facts.denied.join(", ")),
            remedy,
        );
    }
}

/// Reports a difference between the API server's clock and this machine's: above 30 seconds as a warning, and above five
/// minutes as an error.
fn check_clock(findings: &mut Findings<'_>) {
    let Some((server_time, local_time)) = findings.facts.clock else { return };
    let apart = (server_time.as_second() - local_time.as_second()).abs();
    let what = format!("the clocks of the API server and of this machine differ by {apart} s");
    let remedy = "synchronise the clocks with NTP: certificates and tokens depend on them";
    match apart {
        0..=30 => {}
        31..=300 => findings.warn(Check::ClockSkew, what, remedy),
        _ => findings.error(Check::ClockSkew, what, remedy),
    }
}

/// Checks the principal's Secrets. Returns the CA certificates that agents' certificates must be signed by, in PEM, or `None` if
/// they are not in a Secret or cannot be read or used.
fn check_secrets(findings: &mut Findings<'_>, control: &ControlPlane) -> Option<Vec<u8>> {
    let options = &control.options;
    let mut ca = None;
    if let Some(name) = &options.ca {
        ca = check_ca(findings, name, CA);
        check_ca_key(findings, name, CA);
    }
    if let Some(name) = &options.tls
        && let Some(certificate) = check_server_secret(findings, name, "principal", ca.as_deref(), PRINCIPAL)
    {
        check_not_blocked(findings, &control.facts, &certificate, "the principal's certificate");
    }
    if let Some(name) = &options.proxy_tls {
        check_server_secret(findings, name, "resource proxy", ca.as_deref(), PROXY);
    }
    if let Some(name) = &options.jwt {
        check_signing_key(findings, name);
    }
    ca
}

/// Checks the Secret `name` with the certificate and key of the server `owner`: the certificate must have host names, and be
/// signed by `ca` unless that is `None`. Returns the certificate if it can be read, even if it has problems.
fn check_server_secret(
    findings: &mut Findings<'_>,
    name: &str,
    owner: &str,
    ca: Option<&[u8]>,
    remedies: SecretRemedies,
) -> Option<Certificate> {
    let facts = findings.facts;
    let certificate = check_key_pair(findings, name, owner, remedies)?;
    if certificate.dns_names.is_empty() && certificate.addresses.is_empty() {
        let at = format!("Secret {}/{name}", facts.namespace);
        let what = format!("the certificate in {at} has no host names: clients cannot verify it");
        findings.error(Check::SanMissing, what, format!("issue it with names: {}", remedies.remake));
    }
    if let (Some(chain), Some(ca)) = (facts.secret_entry(name, &["tls.crt"]), ca) {
        let trust = Trust { ca, ca_name: "the CA of the control plane", usage: Usage::Server };
        check_trusted(findings, chain, &format!("the {owner}'s certificate"), trust, remedies.remake);
    }
    Some(certificate)
}

/// Reports entries of the blocklist that cannot be parsed, and so block nothing.
fn check_blocklist(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let entries = facts.config_map(names::BLOCKLIST).into_iter().flat_map(BTreeMap::keys);
    for entry in entries.filter(|key| Revoked::parse(key).is_none()) {
        let at = format!("ConfigMap {}/{}", facts.namespace, names::BLOCKLIST);
        findings.error(
            Check::BlocklistEntry,
            format!("{at}: {entry:?} is not a fingerprint and has no effect"),
            "write the SHA-256 of the certificate as 64 hexadecimal digits: `blocklist tls add FINGERPRINT`; for an agent, write NAME.removed",
        );
    }
}

/// Checks for each registered agent that it gets an AppProject and, unless agents are mapped by destination, that its namespace
/// exists, is served by the principal, and is shown by Argo CD.
fn check_agents(findings: &mut Findings<'_>, control: &ControlPlane) {
    let mapping = control.mapping();
    let projects = control.facts.projects.as_deref().unwrap_or_default();
    let shown = control.facts.values_of(control.facts.container(SERVER), NAMESPACES).join(",");
    let shown: Vec<NamePattern> =
        shown.split(',').filter_map(|text| NamePattern::new(text.trim()).ok()).collect();
    for agent in control.agents() {
        if !control.options.by_destination {
            check_agent_namespace(findings, control, agent.as_str(), &shown);
        }
        check_agent_projects(findings, &mapping, projects, &agent);
    }
}

/// Checks that the namespace of the agent `name` exists, unless the principal creates namespaces, and that the principal serves
/// it. It also warns unless one of the patterns `shown`, from the options of Argo CD's server, matches it.
fn check_agent_namespace(
    findings: &mut Findings<'_>,
    control: &ControlPlane,
    name: &str,
    shown: &[NamePattern],
) {
    let ControlPlane { facts, options } = control;
    if facts.lacks_namespace(name) && !options.creates_namespaces {
        findings.error(
            Check::AgentNamespace,
            format!("there is no namespace {name} for the Applications of agent {name}"),
            format!("kubectl create namespace {name}, or give the principal --namespace-create-enable"),
        );
    }
    if !options.allowed.iter().any(|pattern| pattern.matches(name)) {
        findings.error(
            Check::AgentNotServed,
            format!("--allowed-namespaces of the principal does not match {name}: agent {name} gets no Applications, and those that its cluster has are kept but not updated"),
            format!("add {name} to --allowed-namespaces (ARGOCD_PRINCIPAL_ALLOWED_NAMESPACES)"),
        );
    }
    if facts.config_maps.is_some() && !shown.iter().any(|pattern| pattern.matches(name)) {
        // The flag replaces the server's variable, so it has to repeat the namespaces that are shown now.
        let mut namespaces = facts.values_of(facts.container(SERVER), NAMESPACES);
        namespaces.push(name);
        findings.warn(
            Check::ArgocdNamespaces,
            format!("Argo CD's server does not show Applications in namespace {name}"),
            remedy::server_argument(facts, &format!("{}={}", NAMESPACES.flag, namespaces.join(","))),
        );
    }
}

/// Reports an agent that gets none of the AppProjects: as a warning if none has it among its `destinations`, and as an error if
/// only their `sourceNamespaces` leave it out. Nothing is reported if `projects` is empty.
fn check_agent_projects(
    findings: &mut Findings<'_>,
    mapping: &Mapping,
    projects: &[Object],
    agent: &AgentName,
) {
    let holds = |project, rule| mapping.rule_allows(rule, Kind::AppProject, project, agent, None);
    let rules = mapping.rules(Kind::AppProject);
    let gets_one = projects.iter().any(|project| rules.iter().all(|rule| holds(project, *rule)));
    if gets_one || projects.is_empty() {
        return;
    }

    let name = agent.as_str();
    let with_destination: Vec<&str> = projects
        .iter()
        .filter(|project| holds(project, Rule::Destination) && holds(project, Rule::NotDenied))
        .map(|project| project.name())
        .collect();
    if with_destination.is_empty() {
        findings.warn(
            Check::ProjectDestinations,
            format!("no AppProject has agent {name} as a destination: the agent gets no AppProject, and its Applications cannot use one"),
            format!("add a destination with name {name} (or a pattern) to the AppProject that the agent needs"),
        );
    } else {
        findings.error(
            Check::SourceNamespaces,
            format!("agent {name} is a destination of {}, but sourceNamespaces there does not match {name}: it gets no AppProject", with_destination.join(", ")),
            format!("add {name} (or a pattern) to spec.sourceNamespaces"),
        );
    }
}

/// Warns of each destination of an AppProject that has a denial in `name` or `server`, and `*` in the other field. Argo CD allows
/// a cluster if either field matches, before it looks at denials.
fn check_denials(findings: &mut Findings<'_>) {
    let projects = findings.facts.projects.iter().flatten();
    for project in projects.filter(|project| project.source_uid().is_none()) {
        for destination in ProjectSpec::of(project).destinations() {
            let (denial, wildcard_field) = match (destination.name(), destination.server()) {
                // Without a namespace, the server allows none, and the name denies them all.
                (name, "*") if name.starts_with('!') && !destination.namespace().is_empty() => {
                    (name, "server")
                }
                ("*", server) if server.starts_with('!') => (server, "name"),
                _ => continue,
            };
            findings.warn(
                Check::ProjectDenial,
                format!(
                    "AppProject {} has the denial {denial:?} in a destination whose {wildcard_field} is \"*\": Argo CD allows a \
                     cluster if either field matches, so the denied cluster is allowed",
                    project.name()
                ),
                format!("remove the field {wildcard_field} from that destination"),
            );
        }
    }
}

/// Reports Applications in the principal's own namespace, which no agent gets if agents are mapped by namespace and none is
/// named like it. An application controller at the control plane deploys those for clusters without an agent.
fn check_own_namespace(findings: &mut Findings<'_>, control: &ControlPlane) {
    let ControlPlane { facts, options } = control;
    let mapping = control.mapping();
    let is_deployed_here = |application: &Object| {
        let destination = Application::of(application).spec().destination();
        facts.component(CONTROLLER).is_some()
            && mapping.clusters.resolve(destination.json()) == Destination::Other
    };
    let applications = facts.applications.iter().flatten();
    let in_own_namespace = applications.filter(|application| application.namespace() == facts.namespace);
    let lost = in_own_namespace.filter(|application| !is_deployed_here(application)).count();
    // An agent with the name of this namespace gets these Applications.
    let belongs_to_agent = control.agents().iter().any(|agent| agent.as_str() == facts.namespace);
    if lost > 0 && !options.by_destination && !belongs_to_agent && facts.secrets.is_some() {
        findings.warn(
            Check::ApplicationsOfNobody,
            format!("{lost} Applications are in the principal's own namespace {}, which belongs to no registered agent", facts.namespace),
            "move them into the namespaces named after agents, or set --destination-based-mapping on both sides",
        );
    }
}

/// With mapping by destination, reports Applications whose destination is an agent, but whose namespace is not in the principal's
/// `--allowed-namespaces`.
fn check_served_namespaces(findings: &mut Findings<'_>, control: &ControlPlane) {
    if !control.options.by_destination {
        return;
    }
    let mapping = control.mapping();
    let agents = control.agents();
    let mut left_out: BTreeMap<&str, usize> = BTreeMap::new();
    for application in control.facts.applications.iter().flatten() {
        // Copies from autonomous agents are never sent to an agent.
        if let Destination::Agent(agent) = mapping.destination(application)
            && agents.contains(&agent)
            && application.source_uid().is_none()
            && !mapping.rule_allows(Rule::Served, Kind::Application, application, &agent, None)
        {
            *left_out.entry(application.namespace()).or_default() += 1;
        }
    }
    for (namespace, count) in left_out {
        findings.error(
            Check::NamespaceNotServed,
            format!(
                "{count} Applications in namespace {namespace} have an agent as destination, but --allowed-namespaces of the \
                 principal does not match {namespace}: they are not sent, and existing copies are kept but not updated"
            ),
            format!("add {namespace} to --allowed-namespaces (ARGOCD_PRINCIPAL_ALLOWED_NAMESPACES)"),
        );
    }
}

/// The control plane's Applications whose destination is a problem: no agent gets them, or they name another cluster than the
/// one that deploys them.
#[derive(Default)]
struct DestinationProblems {
    /// The Applications that are sent to no agent, by the reason for that.
    unrouted: BTreeMap<String, Affected>,
    /// The Applications whose destination is not the cluster of the agent that gets them, by that agent.
    shown_elsewhere: BTreeMap<AgentName, Affected>,
}

/// Routes each original Application as the principal would, and collects those with a problem.
fn destination_problems(control: &ControlPlane, mapping: &Mapping) -> DestinationProblems {
    let agents = control.agents();
    let is_deployed_directly = |application: &Object| {
        let is_in_namespace_of_agent = agents.iter().any(|agent| agent.as_str() == application.namespace());
        mapping.is_for_direct_cluster(application) && !is_in_namespace_of_agent
    };
    let mut problems = DestinationProblems::default();
    let applications = control.facts.applications.iter().flatten();
    for application in applications.filter(|application| application.source_uid().is_none()) {
        let agent = match mapping.destination(application) {
            Destination::Agent(agent) if agents.contains(&agent) => agent,
            Destination::Agent(agent) if control.options.by_destination => {
                let why = format!("there are no clusters with this name: {agent}");
                problems.unrouted.entry(why).or_default().add(application);
                continue;
            }
            Destination::Nowhere(_) if is_deployed_directly(application) => continue,
            Destination::Nowhere(why) => {
                problems.unrouted.entry(why).or_default().add(application);
                continue;
            }
            Destination::Agent(_) | Destination::Other | Destination::Unread => continue,
        };
        if !mapping.rule_allows(Rule::Served, Kind::Application, application, &agent, None) {
            continue;
        }
        if mapping.is_shown_elsewhere(application, &agent) {
            problems.shown_elsewhere.entry(agent).or_default().add(application);
        }
    }
    problems
}

/// Reports Applications whose destination is no agent's cluster, or another cluster than the one that deploys them.
fn check_destinations(findings: &mut Findings<'_>, control: &ControlPlane) {
    let facts = &control.facts;
    // Without the cluster Secrets, no destination can be resolved.
    if facts.secrets.is_none() {
        return;
    }
    let mapping = control.mapping();
    let DestinationProblems { unrouted, shown_elsewhere } = destination_problems(control, &mapping);

    for (why, Affected { count, example }) in unrouted {
        findings.error(
            Check::DestinationInvalid,
            format!(
                "{count} Applications are sent to no agent, for example {example}: {}",
                without_credentials(&why)
            ),
            "write the name or the server URL of the cluster Secret of their agent into spec.destination",
        );
    }
    for (agent, Affected { count, example }) in shown_elsewhere {
        findings.warn(
            Check::DestinationIgnored,
            format!(
                "{count} Applications in namespace {agent} are deployed to the cluster of agent {agent}, but their destination is not \
                 this cluster, for example {example}: Argo CD cannot show their live resources"
            ),
            format!("set spec.destination.name to {}", mapping.clusters.names(&agent).name()),
        );
    }
}

/// Warns of repository Secrets that no agent gets, because they name no AppProject, unless they are labelled to be ignored.
/// Nothing is reported with `--sync-unscoped-repositories`, or if the control plane renders the manifests of all agents.
fn check_repositories(findings: &mut Findings<'_>, control: &ControlPlane) {
    // Such Secrets are no problem if the principal syncs them anyway, or if its own repo-server renders for all agents.
    let agents = control.agents();
    let mapping = control.mapping();
    let renders_for_all = !agents.is_empty() && agents.iter().all(|agent| mapping.renders_for(agent));
    if control.options.syncs_unscoped_repositories || renders_for_all {
        return;
    }

    let facts = findings.facts;
    for (name, secret) in facts.secrets.iter().flatten() {
        let ignore_sync = secret.metadata.labels.as_ref().and_then(|labels| labels.get(label::IGNORE_SYNC));
        let is_ignored = ignore_sync.is_some_and(|value| value == "true");
        if is_repository(secret) && !is_ignored && facts.secret_entry(name, &["project"]).is_none() {
            let namespace = &facts.namespace;
            findings.warn(
                Check::RepositoryProject,
                format!("repository Secret {namespace}/{name} names no AppProject: no cluster gets it, so they cannot read a private repository"),
                format!(
                    "{}; or have the control plane render, with `tiphys agent upgrade NAME --rendering control-plane`; or start the \
                     principal with --sync-unscoped-repositories; or, if no cluster needs it, give it the label {}=true",
                    patch_with_project(&format!("kubectl -n {namespace}"), name, "PROJECT"),
                    label::IGNORE_SYNC
                ),
            );
        }
    }
}

/// Warns of the repositories of autonomous Applications for which the control plane has no Secret. Argo CD's server resolves the
/// revision of a sync itself, with the control plane's credentials. Whether a repository is private is unknown here.
fn check_autonomous_repositories(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    // Without this Secret, no server of Argo CD can run.
    let Some(secrets) = facts.secrets.as_ref().filter(|all| all.contains_key("argocd-secret")) else {
        return;
    };
    let repositories = secrets.values().filter(|secret| is_repository(secret));
    let repositories: Vec<Object> =
        repositories.filter_map(|secret| serde_json::from_value(serde_json::json!(secret)).ok()).collect();
    let repositories: Vec<_> = repositories.iter().filter_map(RepositorySecret::read).collect();

    let mut unknown: BTreeMap<&str, Affected> = BTreeMap::new();
    let copies = facts.applications.iter().flatten().filter(|application| {
        application.source_uid().is_some() && application.annotation(annotation::PRINCIPAL_UID).is_none()
    });
    for copy in copies {
        let urls: BTreeSet<&str> =
            Application::of(copy).spec().sources().iter().map(Source::repo_url).collect();
        for url in urls {
            let normalized = normalize_git_url(url);
            if !url.is_empty() && !repositories.iter().any(|secret| secret.is_for(&normalized)) {
                unknown.entry(url).or_default().add(copy);
            }
        }
    }
    for (url, Affected { count, example }) in unknown {
        let url = without_credentials(url);
        findings.warn(
            Check::AutonomousRepository,
            format!(
                "the control plane has no Secret for {url}, the repository of {}, for example {example}: if it is private, a sync that \
                 is started at the control plane fails",
                counted(count, "autonomous Application")
            ),
            format!(
                "run `argocd repo add {}` with credentials that may read it, or with none if it is public; or sync only on the cluster",
                shell::quoted(&url)
            ),
        );
    }
}

/// Reports branches to which the source hydrators of several clusters write.
fn check_hydrated_branches(findings: &mut Findings<'_>, control: &ControlPlane) {
    let mapping = control.mapping();
    let mut writers: BTreeMap<HydratedBranch, BTreeSet<String>> = BTreeMap::new();
    for application in control.facts.applications.iter().flatten() {
        let agent = match (application.source_uid(), mapping.destination(application)) {
            // The copy of an autonomous agent's Application is in that agent's namespace.
            (Some(_), _) => application.namespace().to_owned(),
            (None, Destination::Agent(agent)) => agent.to_string(),
            (None, Destination::Other | Destination::Nowhere(_) | Destination::Unread) => continue,
        };
        if let Some(branch) = HydratedBranch::of(application) {
            writers.entry(branch).or_default().insert(agent);
        }
    }
    for (branch, agents) in writers.into_iter().filter(|(_, agents)| agents.len() > 1) {
        let agents = agents.into_iter().collect::<Vec<_>>().join(", ");
        findings.error(
            Check::SharedHydratorBranch,
            format!(
                "the clusters of {agents} hydrate to branch {}, so each commit reaches only one of them",
                branch.name
            ),
            "give each cluster a branch of its own in spec.sourceHydrator",
        );
    }
}

/// Warns of each rollout that the principal does not see. It is no error, because another principal may run in its namespace.
fn check_rollouts(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let own = facts.namespace.as_str();
    for rollout in facts.rollouts.iter().filter(|rollout| rollout.namespace() != own) {
        findings.warn(
            Check::RolloutNamespace,
            format!(
                "ProgressiveRollout {}/{} gates nothing, because the principal reads only those in namespace {own}",
                rollout.namespace(),
                rollout.name()
            ),
            format!("create it in namespace {own}, from where it selects the Applications of all agents, and delete this one"),
        );
    }
}

fn check_rollout_projects(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    for object in facts.rollouts.iter().filter(|rollout| rollout.namespace() == facts.namespace) {
        let rollout = Rollout::new(object.name(), jiff::Timestamp::default(), &object.data["spec"]);
        let selected = facts.applications.iter().flatten().filter(|application| rollout.selects(application));
        if let Some(span) = rollout.projects_warning(selected) {
            let what = format!("ProgressiveRollout {} {span}", object.name());
            findings.warn(
                Check::RolloutProjects,
                what,
                "list the AppProjects that it may pin in its spec.projects",
            );
        }
    }
}

/// Reports held deletions, once for each reason.
fn check_held_deletions(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let Some(listing) = facts.config_entry(CONFIG_MAP, LISTING) else { return };
    let listing = match Listing::parse(listing) {
        Ok(listing) => listing,
        Err(error) => {
            let what = format!("ConfigMap {}/{CONFIG_MAP}: {error}", facts.namespace);
            return findings.warn(Check::NotChecked, what, "use the tiphys of the principal's version");
        }
    };
    for reason in Reason::ALL {
        let held: Vec<_> = listing.held.iter().filter(|held| held.reason == reason).collect();
        if let Some(HeldDeletion { kind, namespace, name, agent, .. }) = held.first() {
            findings.warn(
                Check::DeletionsHeld,
                format!(
                    "{} copies on clusters are kept and not updated ({reason}), for example {kind} {namespace}/{name} of agent {agent}",
                    held.len()
                ),
                format!("{}; see `tiphys deletions`", reason.message()),
            );
        }
    }
}
