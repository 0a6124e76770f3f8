//! Checks that the components of the control plane's Argo CD run, and fit the principal.

use tiphys_core::process::options::ArgoCdService::Redis;

use super::check::Check;
use super::finding::Findings;
use super::remedy::{self, Change};
use super::snapshot::{ControlPlane, REDIS_ADDRESS};
use crate::operator::argocd::{CONTROLLER, REPO_SERVER, SERVER, flag_values};
use crate::operator::installation::Part;

const REDIS_PROXY: &str = "argocd-agent-redis-proxy:6379";

pub(super) fn check(findings: &mut Findings<'_>, control: &ControlPlane) {
    let facts = &control.facts;
    for needed in [SERVER, REPO_SERVER] {
        if facts.components.as_ref().is_some_and(|all| !all.is_empty() && !all.contains_key(needed)) {
            findings.warn(
                Check::ComponentMissing,
                format!("Argo CD's {needed} does not run in namespace {}", facts.namespace),
                "install it there, or give its namespace with --principal-namespace",
            );
        }
    }
    if control.options.redis_proxy && facts.config_maps.is_some() {
        check_redis_of_server(findings);
    }
    check_compression(findings);
    check_metric_labels(findings);
}

fn check_redis_of_server(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let address =
        facts.values_of(facts.container(SERVER), REDIS_ADDRESS).pop().unwrap_or(Redis.default_address());
    let proxy = facts.services.iter().find(|service| Redis.is_served_by_tiphys(service));
    let remedy =
        remedy::server_argument(facts, &format!("--redis={}", proxy.map_or(REDIS_PROXY, String::as_str)));

    if facts.container(SERVER).is_some_and(|server| !flag_values(server, "--sentinel").is_empty()) {
        let what = "Argo CD's server has --sentinel, and so does not use the Redis proxy";
        findings.warn(
            Check::RedisServer,
            what,
            "remove that flag, and let Argo CD reach Redis through HAProxy",
        );
    }
    let is_bare_name = !address.contains('.') && facts.component(SERVER).is_some();
    if is_bare_name && proxy.is_some() && facts.local_service(address).is_none() {
        let what = format!("Argo CD's server asks {address}, which is no Service, so no resource tree opens");
        findings.error(Check::RedisServer, what, remedy);
    } else if !Redis.is_served_by_tiphys(address) {
        let what =
            format!("Argo CD's server reads only {address}, so the trees of agents' Applications stay empty");
        findings.warn(Check::RedisServer, what, remedy);
    }
}

fn check_compression(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let expected = facts.redis_compression(SERVER);
    if facts.config_maps.is_some()
        && facts.option("redis-compression-type").is_some_and(|own| own != expected)
    {
        let what = format!("only Argo CD has redis.compression {expected}, so it shows no cluster's state");
        let change = Change::Parameter { key: "redis.compression.type", value: expected.to_owned() };
        findings.warn(Check::RedisCompression, what, remedy::of_tiphys(facts, Part::Principal, &[change]));
    }
}

/// Warns if alerts that join the labels of Applications or clusters would miss those of agents.
fn check_metric_labels(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let Some(controller) = facts.container(CONTROLLER) else { return };
    if facts.option("argocd-metrics") != Some("true") {
        return;
    }
    for key in ["metrics-application-labels", "metrics-cluster-labels"] {
        let value = flag_values(controller, &format!("--{key}")).join(",");
        if !value.is_empty() && facts.option(key).is_none_or(str::is_empty) {
            let what =
                format!("only Argo CD's controller has --{key}, so rules with these labels miss the agents");
            let remedy = remedy::of_tiphys(facts, Part::Principal, &[Change::Parameter { key, value }]);
            findings.warn(Check::MetricLabels, what, remedy);
        }
    }
}
