//! The parts of Consul's API that the catalog lacks, each with its alternative.

use http::StatusCode;

use super::call::Refusal;

pub(super) const LOCKS: &str = "this catalog has no sessions and locks: use ?cas, or a Lease of Kubernetes";
const MESH: &str = "this catalog has no Connect and no configuration entries: use the cluster's service mesh";
const EXTERNAL: &str = "this catalog does not take whole nodes: use agent/service/register with the other host's IP address as \
                        Address, and agent/service/deregister/ID";

/// By the start of the path below `/v1/`.
const TABLE: &[(&[&str], &str)] = &[
    (&["session"], LOCKS),
    (&["txn"], "this catalog has no transactions: write each key with ?cas, or keep the values in one key"),
    (
        &["acl", "agent/token"],
        "this catalog has no ACLs: it has one token for all clients, and NetworkPolicies limit who reaches it",
    ),
    (&["catalog/register", "catalog/deregister"], EXTERNAL),
    (&["catalog/node-services"], "this catalog has no catalog/node-services: use catalog/node/NODE"),
    (&["agent/health"], "this catalog has no agent/health/service: use agent/checks, or health/checks/NAME"),
    (
        &[
            "connect",
            "config",
            "discovery-chain",
            "agent/connect",
            "health/connect",
            "catalog/connect",
            "health/ingress",
        ],
        MESH,
    ),
    (
        &["query"],
        "this catalog has no prepared queries: use health/service/NAME?passing, with ?dc= for another cluster",
    ),
    (&["event"], "this catalog has no events: write a key, and let clients wait for it with ?index"),
    (
        &["snapshot"],
        "this catalog has no snapshots: back up the namespace tiphys-catalog, or use `consul kv export`",
    ),
    (&["peering"], "this catalog has no peerings: clusters find each other's exports with ?dc="),
    (
        &["coordinate"],
        "this catalog has no network coordinates: select instances by their tags, or with ?filter",
    ),
    (&["agent/monitor"], "this catalog does not serve its log: use kubectl logs"),
    (
        &["operator", "agent/join", "agent/leave", "agent/force-leave"],
        "this catalog has no Raft and no gossip: its state is in the cluster's API server, and replicas need not join",
    ),
];

pub(super) fn refusal(path: &str) -> Refusal {
    let path = path.strip_prefix("/v1/").unwrap_or_default();
    let row = TABLE.iter().find(|(starts, _)| starts.iter().any(|start| path.starts_with(start)));
    let reason =
        row.map_or("this catalog has no such path; /agent/openapi.json lists its requests", |row| row.1);
    Refusal(StatusCode::NOT_IMPLEMENTED, reason.to_owned())
}
