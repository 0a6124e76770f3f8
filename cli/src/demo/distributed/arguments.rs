//! The command lines of the child processes. The launcher adds a kubeconfig and the ports for metrics and health checks.

use std::collections::BTreeMap;

use super::DistributedOptions;
use crate::demo::installation;
use crate::demo::members::AgentSetup;

/// Names of the agents and of their clusters, and their roles.
pub(in crate::demo) const AGENTS: [&str; 4] = ["sales", "support", "inventory", "fraud"];
/// In the same order.
const CAPABILITIES: [&str; 4] = ["orders,pricing", "tickets,refunds", "stock", "risk-scoring"];

/// `options` are those that a principal has in a single process, too.
pub(super) fn principal(mut options: BTreeMap<String, String>, given: &DistributedOptions) -> Vec<String> {
    let passed_on = [
        ("bus", &given.bus),
        ("kafka-brokers", &given.kafka_brokers),
        ("redis-server-address", &given.redis_server_address),
    ];
    options.extend(passed_on.into_iter().filter_map(|(flag, value)| Some((flag.to_owned(), value.clone()?))));
    // The proxy would take the port of a Redis on this machine, and the demo has no Argo CD that uses it.
    options.insert("disable-redis-proxy".to_owned(), "true".to_owned());
    let flags = options.iter().map(|(flag, value)| format!("--{flag}={value}"));
    std::iter::once("principal".to_owned()).chain(flags).collect()
}

pub(super) fn agent(name: &str, setup: &AgentSetup, given: &DistributedOptions) -> Vec<String> {
    let mut arguments = installation::agent_arguments(setup.addresses);
    arguments.push(format!("--catalog={}", setup.has_catalog));
    for (role, capabilities) in AGENTS.into_iter().zip(CAPABILITIES).filter(|(known, _)| *known == name) {
        arguments.extend([format!("--role={role}"), format!("--capabilities={capabilities}")]);
    }
    arguments.extend(given.bus.iter().map(|url| format!("--bus={url}")));
    arguments
}
