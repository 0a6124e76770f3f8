//! The table of the operator API, with a row for each request. A request that has no row is refused.

mod commands;
mod rollouts;

use axum::extract::FromRef;
use schemars::JsonSchema;
use tiphys_admin::held_deletion::Confirmed;
use tiphys_admin::site_requests::SiteRequest;
use tiphys_core::model::Kind;
use tiphys_sync::pause::{Command, Depth};

use super::pauses::{self as fleet, command};
use super::{SiteParts, agents, catalog, deletions, explain, principals, site, topology, web};
use crate::endpoint::FLEET;
use crate::endpoint::row::{FLAG, NUMBER, Parameter, Row, SELECTOR, TEXT};

const REASON: Parameter = ("reason", TEXT, "Shown in the status and the history; at most 1,024 bytes");
const UPDATED_BY: Parameter = ("updated_by", TEXT, "The author; the authenticated user if not given");
const IF_VERSION: Parameter =
    ("if_version", NUMBER, "Refuse the command if the log has a newer one than this");
const NAME: Parameter =
    ("name", TEXT, "Name of the pause; global if not given. A command ends only pauses of its own name");
const DEPTH: Parameter = (
    "depth",
    Depth::json_schema,
    "agents: only changes from the control plane; syncs (default): also new syncs by the clusters' Argo CD",
);
const FOR: Parameter = ("for", TEXT, "End it automatically after this time, such as 2h");
const FORCE: Parameter = ("force", FLAG, "Skip the checks of the other site");

/// Returns all rows of the operator API, in the order in which they are documented.
pub(super) fn rows() -> Vec<Row> {
    let mut rows = fleet_rows();
    rows.extend(pause_rows());
    rows.extend(rollouts::rows());
    rows.extend(site_rows());
    rows.extend(commands::rows());
    rows
}

/// Returns the rows that show the fleet's agents and Applications, and the one that confirms held deletions.
fn fleet_rows() -> Vec<Row> {
    vec![
        Row::get("/api/fleet", FLEET, "All agents with their queues and problems", web::fleet),
        Row::get("/api/agents/{agent}", FLEET, "One agent with its Applications", web::agent),
        Row::get("/api/agents", FLEET, "The agents that are registered with Argo CD", agents::list)
            .takes(&[SELECTOR]),
        Row::get("/api/applications", FLEET, "Applications across clusters", web::search::serve).takes(&[
            (
                "search",
                TEXT,
                "Words that all occur in name, namespace, project or agent, name a status or begin a revision",
            ),
            ("problems", FLAG, "Only those that are Degraded, Missing or OutOfSync, or have an error"),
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
        Row::get(
            "/api/principals",
            FLEET,
            "The principal replicas that have a peer address",
            principals::list,
        ),
        Row::get("/api/topology", FLEET, "The graph of service lookups between clusters", topology::show)
            .takes(&[("all", FLAG, "Also the pruned edges that were used within a week")]),
        Row::get("/api/catalog/services", FLEET, "The services that clusters export", catalog::services),
        Row::get("/api/deletions", FLEET, "Deletions that wait for a confirmation", deletions::list),
        // Deleting a copy can delete its workloads, so a port-forward without a login does not suffice.
        Row::post(
            "/api/deletions/confirm",
            "/tiphys/deletions",
            "Confirm deletions: the body has the UIDs, each with its listed reasons",
            deletions::confirm,
        )
        .takes(&[("dry_run", FLAG, "Only check the confirmation")])
        .reads(Confirmed::json_schema)
        .needs_user(),
    ]
}

/// Returns the rows that pause, resume and shut down the fleet, and those that show its pauses.
fn pause_rows() -> Vec<Row> {
    vec![
        Row::post("/api/cluster/pause", "/tiphys/fleet/pause", "Pause deployments", command(Command::Pause))
            .takes(&[
                REASON,
                UPDATED_BY,
                IF_VERSION,
                NAME,
                SELECTOR,
                DEPTH,
                FOR,
                ("schedule", TEXT, "Repeat the pause on this cron schedule; needs `for`"),
                ("time_zone", TEXT, "Time zone of the schedule, such as Europe/Berlin; UTC if not given"),
                ("strict", FLAG, "Also refuse manual syncs, and writes through the resource proxy"),
                ("keep_ready", FLAG, "Agents stay ready"),
            ]),
        Row::post("/api/cluster/resume", "/tiphys/fleet/resume", "End a pause", command(Command::Running))
            .takes(&[
                REASON,
                UPDATED_BY,
                IF_VERSION,
                NAME,
                SELECTOR,
                ("ramp", TEXT, "Resume in groups, such as 10%/5m: a tenth of the agents every five minutes"),
            ]),
        Row::post(
            "/api/cluster/shutdown",
            "/tiphys/fleet/shutdown",
            "Shut down the agents until the next resume; needs a reason",
            command(Command::Shutdown),
        )
        .takes(&[REASON, UPDATED_BY, IF_VERSION, NAME, SELECTOR, FOR]),
        Row::post(
            "/api/cluster/pass",
            "/tiphys/fleet/pass",
            "Exempt one Application from the current pauses, and sync it",
            command(Command::Pass),
        )
        .takes(&[
            ("application", TEXT, "NAMESPACE/NAME at the control plane"),
            ("for", TEXT, "Duration of the exemption; 10m if not given"),
            REASON,
            UPDATED_BY,
            IF_VERSION,
        ]),
        Row::post(
            "/api/cluster/undo",
            "/tiphys/fleet/undo",
            "Undo the last pause, shutdown or resume",
            fleet::undo_last,
        )
        .takes(&[REASON, UPDATED_BY, IF_VERSION]),
        Row::get(
            "/api/cluster/control-state",
            FLEET,
            "The newest command and the pauses in force",
            fleet::control_state,
        ),
        Row::get("/api/cluster/stats", FLEET, "The newest command and how agents learn of it", fleet::stats),
        Row::get("/api/cluster/agents", FLEET, "The state of each agent", fleet::agents),
        Row::get("/api/cluster/history", FLEET, "The last commands, newest first", fleet::history)
            .takes(&[("limit", NUMBER, "Number of commands; 10 if not given")]),
        Row::get(
            "/api/cluster/preview",
            FLEET,
            "What a resume with these parameters would send",
            fleet::preview,
        )
        .takes(&[NAME, SELECTOR]),
        Row::get(
            "/api/store/status",
            FLEET,
            "Whether the log of pause commands is readable",
            fleet::store_status,
        ),
        Row::get("/api/mongo/status", FLEET, "The same as /api/store/status", fleet::store_status),
    ]
}

/// Returns the rows about the role of this site, which a standby serves too. A change of the role decides which resources all
/// clusters get, so a port-forward without a login does not suffice for it.
pub(super) fn site_rows<S: Clone + Send + Sync + 'static>() -> [Row<S>; 4]
where
    SiteParts: FromRef<S>,
{
    let order = |path, url, about, order| Row::post(path, url, about, site::order(order)).needs_user();
    [
        Row::get("/api/site", FLEET, "The role of this site, and its view of the other one", site::show),
        order(
            "/api/site/promote",
            "/tiphys/site/promote",
            "Make this site the active one; waits up to a minute for the other site",
            SiteRequest::Promote,
        )
        .takes(&[FORCE]),
        order("/api/site/demote", "/tiphys/site/demote", "Become the standby", SiteRequest::Demote)
            .takes(&[FORCE]),
        order(
            "/api/site/resync",
            "/tiphys/site/resync",
            "Replicate the active site from scratch",
            SiteRequest::Resync,
        ),
    ]
}
