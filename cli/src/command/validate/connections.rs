//! Explains why a principal or an agent cannot use Argo CD's Redis or repo-server, by comparing its settings with Argo CD's own.

use k8s_openapi::api::core::v1::Container;
use tiphys_core::process::options::ArgoCdService::{self, Redis, RepoServer};

use super::check::Check;
use super::finding::Findings;
use super::remedy::{self, Change};
use super::snapshot::{Facts, REDIS_ADDRESS, REDIS_DATABASE, REPO_SERVER_ADDRESS};
use crate::operator::argocd::{self, CONTROLLER, Component, Installer, REPO_SERVER, SERVER};
use crate::operator::installation::Part;
use crate::operator::probes::Probe;
use crate::operator::shell;

pub(super) fn check(findings: &mut Findings<'_>, part: Part) {
    let facts = findings.facts;
    if let Some(database) = facts.values_of(facts.container(CONTROLLER), REDIS_DATABASE).pop()
        && !["", "0"].contains(&database)
    {
        let what = format!("Argo CD uses database {database} of Redis, and the {} only 0", part.name());
        findings.warn(Check::RedisDatabase, what, "remove redis.db from Argo CD, and restart its components");
    }
    for probe in &facts.probes {
        let Some(error) = &probe.error else { continue };
        let (check, service) = match probe.service {
            Redis => (Check::RedisUnreachable, "Redis"),
            RepoServer => (Check::RepoServerUnreachable, "repo-server"),
        };
        let (cause, remedy) = diagnose(facts, part, probe);
        let what = format!(
            "the {} cannot use Argo CD's {service} at {} ({error}): {cause}",
            part.name(),
            probe.address
        );
        findings.error(check, what, remedy);
    }
}

/// Returns the probable cause of a failed connection, and its remedy.
fn diagnose(facts: &Facts, part: Part, probe: &Probe) -> (String, String) {
    let (causes, changes): (Vec<String>, Vec<Change>) = differences(facts, part, probe).into_iter().unzip();
    if !changes.is_empty() {
        return (causes.join("; "), remedy::of_tiphys(facts, part, &changes));
    }
    let Some(deployment) = &facts.installation.metadata.name else {
        let remedy = "give it the address and the password that work on its machine";
        return ("it runs outside pods".to_owned(), remedy.to_owned());
    };
    if probe.is_login_refused {
        let kubectl = shell::kubectl(&facts.access, &facts.namespace);
        let cause = "the password may have changed since its pod has started; a user name needs --redis-creds-dir-path";
        return (cause.to_owned(), format!("{kubectl} rollout restart deployment {deployment}"));
    }
    let Some((service, _port)) = facts.local_service(&probe.address).and_then(|found| found.split_once(':'))
    else {
        let port = probe.address.rsplit(':').next().unwrap_or_default();
        let rule = format!("networkPolicy: {{extraEgress: [{{ports: [{{port: {port}}}]}}]}}");
        let cause = "it is outside this namespace, so it needs a rule in the NetworkPolicy, and perhaps TLS";
        return (cause.to_owned(), format!("add this to the values of the {}'s chart: {rule}", part.name()));
    };
    // Argo CD's manifests, its chart and its operator name a Service like its Deployment.
    if facts.stopped.contains(service) {
        return ("it is scaled to 0".to_owned(), remedy::scale_up(facts, service));
    }
    if let Some(stuck) = facts.stuck_pods.iter().find(|stuck| stuck.pod.starts_with(service)) {
        return (stuck.to_string(), stuck.remedy());
    }
    let admit = match probe.service {
        Redis => Change::AdmitToRedis,
        RepoServer => Change::AdmitToRepoServer,
    };
    let cause = "a NetworkPolicy blocks the connection, unless only one side uses TLS";
    (cause.to_owned(), remedy::of_tiphys(facts, part, &[admit]))
}

/// Returns the settings in which the process differs from Argo CD, each with the change that removes the difference.
fn differences(facts: &Facts, part: Part, probe: &Probe) -> Vec<(String, Change)> {
    let mut differences = Vec::new();
    let clients = match probe.service {
        Redis => [CONTROLLER, REPO_SERVER],
        RepoServer => [CONTROLLER, SERVER],
    };
    let Some(client) = clients.into_iter().find_map(|name| facts.component(name)) else { return differences };
    let Some(own) = &facts.installation.container else { return differences };

    if let Some(address) = address_of(facts, client, probe.service)
        && !facts.is_same_address(&address, &probe.address)
    {
        let key = match (probe.service, part) {
            (Redis, Part::Principal) => "redis.server.address",
            (Redis, Part::Agent) => "redis.address",
            (RepoServer, Part::Principal | Part::Agent) => "repo-server-address",
        };
        differences.push((format!("Argo CD uses {address}"), Change::Parameter { key, value: address }));
    }
    let own_name =
        facts.installation.environment.get("TIPHYS_ARGOCD_NAME").map_or("argocd", |(name, _)| name);
    if let Some(name) = client.prefix.as_ref().filter(|name| *name != own_name) {
        let cause = format!("Argo CD's pods are named {name}-*, and the NetworkPolicies select {own_name}-*");
        differences.push((cause, Change::ArgoCdName(name.clone())));
    }
    let password = match &client.installer {
        Installer::Operator { instance } => {
            Some((format!("{instance}-redis-initial-password"), "admin.password".to_owned()))
        }
        Installer::Helm { .. } | Installer::RenderedChart | Installer::Manifests => {
            password_of(&client.container)
        }
    };
    if probe.service == Redis
        && password != password_of(own)
        && let Some((name, key)) = password
    {
        differences
            .push((format!("Argo CD has its password in Secret {name}"), Change::RedisSecret { name, key }));
    }
    differences
}

/// Returns the address at which a component of Argo CD reaches a service. If Tiphys stands in between, it is the Service that
/// has the usual name.
fn address_of(facts: &Facts, client: &Component, service: ArgoCdService) -> Option<String> {
    let (option, suffixes) = match service {
        Redis => (REDIS_ADDRESS, &["-redis-ha-haproxy:6379", "-redis:6379"][..]),
        RepoServer => (REPO_SERVER_ADDRESS, &["-repo-server:8081"][..]),
    };
    let address =
        facts.values_of(Some(&client.container), option).pop().unwrap_or_else(|| service.default_address());
    if !service.is_served_by_tiphys(address) {
        return Some(address.to_owned());
    }
    let mut others = facts.services.iter().filter(|address| !service.is_served_by_tiphys(address));
    others.find(|address| suffixes.iter().any(|suffix| address.ends_with(suffix))).cloned()
}

/// Returns the name and the key of the Secret from which a container gets the password of Redis.
fn password_of(container: &Container) -> Option<(String, String)> {
    let source = argocd::variable(container, "REDIS_PASSWORD")?.value_from.as_ref()?;
    source.secret_key_ref.as_ref().map(|secret| (secret.name.clone(), secret.key.clone()))
}
