//! The table of the operator API, with a row for each request. A request that has no row is refused.

use schemars::JsonSchema as _;
use tiphys_model::Kind;

use super::{agents, explain, timeline, web};
use crate::addons::{catalog, commands, topology};
use crate::delivery::{pause, rollouts};
use crate::endpoint::FLEET;
use crate::endpoint::row::{FLAG, NUMBER, Row, SELECTOR, TEXT};
use crate::ha::{replicas, standby};
use crate::sync;

/// Returns all rows of the operator API, in the order in which they are documented.
pub(super) fn rows() -> Vec<Row> {
    let mut rows = fleet_rows();
    rows.extend(sync::candidates::routes::rows());
    rows.extend(timeline::rows());
    rows.extend(replicas::routes::rows());
    rows.extend(topology::routes::rows());
    rows.extend(catalog::routes::rows());
    rows.extend(sync::deletion::controller::routes::rows());
    rows.extend(pause::routes::rows());
    rows.extend(rollouts::routes::rows());
    rows.extend(standby::routes::rows());
    rows.extend(commands::routes::rows());
    rows
}

/// Returns the rows that show the fleet's agents and Applications.
fn fleet_rows() -> Vec<Row> {
    vec![
        Row::get("/api/fleet", FLEET, "All agents with their queues and problems", web::fleet)
            .takes(&[("own", FLAG, "Do not ask other principals for their agents' queues and counters")]),
        Row::get("/api/agents/{agent}", FLEET, "One agent with its Applications", web::agent),
        Row::get("/api/agents", FLEET, "The agents that are registered with Argo CD", agents::list)
            .for_own_agents()
            .takes(&[SELECTOR]),
        Row::get("/api/applications", FLEET, "Applications across clusters", web::search::serve).for_own_agents().takes(&[
            (
                "search",
                TEXT,
                "Words that must all match: AGENT/NAME, a status, the start of a commit or chart version, or a part of a name, namespace, project, agent, ApplicationSet, chart or image",
            ),
            ("problems", FLAG, "Only those that are broken, or will not deploy by themselves"),
            SELECTOR,
            ("group", TEXT, "Only those of the ApplicationSet with this name; without one, of this name"),
            ("sync", TEXT, "Only those with this sync status, such as OutOfSync"),
            ("health", TEXT, "Only those with this health, such as Degraded"),
            ("limit", NUMBER, "Number of items; 500 if not given, 0 for all"),
            ("offset", NUMBER, "Number of items to skip"),
        ]),
        Row::get("/api/argocd", FLEET, "The address of Argo CD's user interface", web::argocd::serve),
        // This is audited, because the principal reads resources for it that the user may not read.
        Row::get("/api/explain", FLEET, "Why the agent gets a resource, or does not", explain::serve)
            .takes(&[
                ("agent", TEXT, "Name of the agent"),
                ("kind", Kind::json_schema, "Kind of the resource"),
                ("name", TEXT, "NAME or NAMESPACE/NAME of the resource"),
            ])
            .recorded(),
    ]
}
