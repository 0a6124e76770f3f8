//! The table of the operator API. Servers refuse what is not in it.

mod commands;

use axum::extract::FromRef;
use axum::handler::Handler;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{self, MethodRouter};
use http::Method;
use tiphys_shared::http::audit;
use tiphys_shared::kube::site_orders::Order;
use tiphys_shared::protocol::fleet::Command;

use super::access::{Right, require_right};
use super::fleet_control::{self as fleet, command};
use super::{FLEET, Parts, SiteParts, agents, deletions, explain, principals, site, web};

/// A request that people or their tools may send. Its handler uses the state `S`.
pub(super) struct Row<S = Parts> {
    /// If an `{agent}` is in it, the right for this agent suffices: to the URL followed by `/agents/NAME`.
    pub(super) path: &'static str,
    pub(super) method: Method,
    /// The right that users need: this verb on this non-resource URL.
    pub(super) verb: &'static str,
    pub(super) url: &'static str,
    /// `/COMMAND/AGENT` follows the URL. The handler gets the user, and checks the right.
    pub(super) is_by_command: bool,
    pub(super) about: &'static str,
    /// Parameters in the URL.
    pub(super) takes: &'static [Parameter],
    /// Fields of the answer with their types, separated by commas; `[]` in front for a list of such objects. Types are those
    /// of JSON, `time`, and `a|b` for one of several words, followed by `?` if null is possible, or by `[]` for a list.
    /// An answer without fields has its media type here.
    pub(super) gives: &'static str,
    /// Fields of the request's body, in the same way.
    pub(super) reads: &'static str,
    /// Other ports answer 404.
    pub(super) is_web_only: bool,
    /// The audit log has it although it changes nothing.
    pub(super) is_recorded: bool,
    /// Clients on the same host need a login, too.
    pub(super) needs_user: bool,
    pub(super) handler: MethodRouter<S>,
}

/// Name, type and description.
type Parameter = (&'static str, &'static str, &'static str);

const REASON: Parameter =
    ("reason", "string", "Shown to everybody who looks at the state; at most 1,024 bytes");
const UPDATED_BY: Parameter = ("updated_by", "string", "The author; the authenticated user if not given");
const IF_VERSION: Parameter =
    ("if_version", "integer", "Refuse the command if the log has a newer one than this");
const NAME: Parameter =
    ("name", "string", "Name of the pause; global if not given. A command ends only pauses of its own name");
const SELECTOR: Parameter =
    ("selector", "string", "Select agents by the labels of their cluster Secrets, such as env=prod");
const FOR: Parameter = ("for", "string", "End it by itself after this time, such as 2h");
const FORCE: Parameter = ("force", "boolean", "Skip the checks of the other site");

const RECORD: &str = "[] version integer, command running|pause|shutdown|pass, timestamp time, reason string, \
                      updated_by string, authenticated_as string, name string, selector string, depth string, until time?";
const ISSUED: &str = "status string, message string, command running|pause|shutdown|pass, version integer, timestamp time, \
                      reason string, propagation string, until time?, acked integer, total integer, record object";
const ROLE: &str = "role active|standby, term integer, since time, by string";
const STORE: &str = "status string, connected boolean, store string";

pub(super) fn rows() -> Vec<Row> {
    let mut rows = vec![
        Row::get("/api/fleet", FLEET, "All agents with their queues and problems", web::fleet).gives(
            "now time, principal object, agents object[], certificates object[], pauses object[], problems object[], \
             runs object[], history object",
        ),
        Row::get("/api/agents/{agent}", FLEET, "One agent with its Applications", web::agent).gives(
            "now time, principal object, agent object, applications object[], waiting object[], problems object[], \
             has_runner boolean",
        ),
        Row::get("/api/agents", FLEET, "The agents that are registered with Argo CD", agents::list)
            .takes(&[SELECTOR])
            .gives("[] server string, name string, notValidBefore string, notValidAfter string, fingerprint string"),
        // It reads what the user may not.
        Row::get("/api/explain", FLEET, "Why the agent gets a resource, or does not", explain::serve)
            .takes(&[
                ("agent", "string", "Name of the agent"),
                ("kind", "Application|AppProject|Repository|FleetKeys", "Kind of the resource"),
                ("name", "string", "NAME or NAMESPACE/NAME of the resource"),
            ])
            .gives(
                "agent string, kind string, namespace string, name string, belongs boolean, rules object[], notes string[]",
            )
            .recorded(),
        Row::get("/api/principals", FLEET, "The principals that have an address for others", principals::list)
            .gives("[] name string, address string, agents string, started string, state running|silent|gone"),
        Row::get("/api/deletions", FLEET, "Deletions that wait for a confirmation", deletions::list)
            .gives("total integer, held object[]"),
        // Workloads can go with the copies, so port-forwards without a login do not suffice.
        Row::post(
            "/api/deletions/confirm",
            "/tiphys/deletions",
            "Confirm deletions: the body has the UIDs, each with its listed reasons",
            deletions::confirm,
        )
        .takes(&[("dry_run", "boolean", "Only check the confirmation")])
        .gives("confirmed integer")
        .needs_user(),
        Row::post("/api/cluster/pause", "/tiphys/fleet/pause", "Pause deployments", command(Command::Pause))
            .takes(&[
                REASON,
                UPDATED_BY,
                IF_VERSION,
                NAME,
                SELECTOR,
                ("depth", "agents|syncs", "agents: only changes from the control plane; syncs (default): also new syncs by \
                                           the clusters' Argo CD"),
                FOR,
                ("schedule", "string", "Repeat the pause at these times, written as for cron; needs `for`"),
                ("time_zone", "string", "Time zone of the schedule, such as Europe/Berlin; UTC if not given"),
                ("strict", "boolean", "Also refuse manual syncs, and writes through the resource proxy"),
                ("keep_ready", "boolean", "Agents stay ready"),
            ])
            .gives(ISSUED),
        Row::post("/api/cluster/resume", "/tiphys/fleet/resume", "End a pause", command(Command::Running))
            .takes(&[
                REASON,
                UPDATED_BY,
                IF_VERSION,
                NAME,
                SELECTOR,
                ("ramp", "string", "Resume in groups, such as 10%/5m: a tenth of the agents every five minutes"),
            ])
            .gives(ISSUED),
        Row::post(
            "/api/cluster/shutdown",
            "/tiphys/fleet/shutdown",
            "Shut down the agents until the next resume; needs a reason",
            command(Command::Shutdown),
        )
        .takes(&[REASON, UPDATED_BY, IF_VERSION, NAME, SELECTOR, FOR])
        .gives(ISSUED),
        Row::post(
            "/api/cluster/pass",
            "/tiphys/fleet/pass",
            "Send the changes and syncs of one Application during pauses",
            command(Command::Pass),
        )
        .takes(&[
            ("application", "string", "NAMESPACE/NAME at the control plane"),
            ("for", "string", "Time for which it is exempt; 10m if not given"),
            REASON,
            UPDATED_BY,
            IF_VERSION,
        ])
        .gives(ISSUED),
        Row::post(
            "/api/cluster/undo",
            "/tiphys/fleet/undo",
            "Undo the last pause, shutdown or resume",
            fleet::undo_last,
        )
        .takes(&[REASON, UPDATED_BY, IF_VERSION])
        .gives(ISSUED),
        Row::get(
            "/api/cluster/control-state",
            FLEET,
            "The newest command and the pauses in force",
            fleet::control_state,
        )
        .gives(
            "command running|pause|shutdown|pass, version integer, timestamp time, reason string, updated_by string, \
             authenticated_as string, watch_mode string?, note string, pauses object[]",
        ),
        Row::get("/api/cluster/stats", FLEET, "The newest command and how agents learn of it", fleet::stats)
            .gives(
                "watch_mode string?, polling_interval integer?, current_command running|pause|shutdown|pass, \
                 current_version integer, last_updated time, updated_by string, reason string",
            ),
        Row::get("/api/cluster/agents", FLEET, "The state of each agent", fleet::agents).gives(
            "[] name string, state running|pausing|paused|held|advisory|opted-out|away|dormant, pauses integer[], \
             ignored_pauses integer[], open_projects string[], syncs string[], unlogged_pauses object[], \
             agent_pauses object[], may_deploy boolean, cluster_problem string?, \
             disconnected_since time?, principal string?",
        ),
        Row::get("/api/cluster/history", FLEET, "The last commands, newest first", fleet::history)
            .takes(&[("limit", "integer", "Number of commands; 10 if not given")])
            .gives(RECORD),
        Row::get(
            "/api/cluster/preview",
            FLEET,
            "What a resume with these parameters would send",
            fleet::preview,
        )
        .takes(&[NAME, SELECTOR])
        .gives("agents integer, changes integer, deletions integer, operations integer, deleted string[]"),
        Row::get("/api/store/status", FLEET, "Whether the log of commands can be read", fleet::store_status)
            .gives(STORE),
        Row::get("/api/mongo/status", FLEET, "The same as /api/store/status", fleet::store_status)
            .gives(STORE),
    ];
    rows.extend(site_rows());
    rows.extend(commands::rows());
    rows
}

/// The rows that a standby serves, too. The orders decide which resources all clusters get, so port-forwards without a login do
/// not suffice.
pub(super) fn site_rows<S: Clone + Send + Sync + 'static>() -> [Row<S>; 4]
where
    SiteParts: FromRef<S>,
{
    let order =
        |path, url, about, order| Row::post(path, url, about, site::order(order)).gives(ROLE).needs_user();
    [
        Row::get("/api/site", FLEET, "The role of this site, and its view of the other one", site::show)
            .gives("role active|standby, term integer, since time, by string, status object"),
        order("/api/site/promote", "/tiphys/site/promote", "Serve the agents here", Order::Promote)
            .takes(&[FORCE]),
        order("/api/site/demote", "/tiphys/site/demote", "Become the standby", Order::Demote).takes(&[FORCE]),
        order("/api/site/resync", "/tiphys/site/resync", "Copy the other site anew", Order::Resync),
    ]
}

impl<S: Clone + Send + Sync + 'static> Row<S> {
    /// A request that changes nothing, for users who may `get` the URL.
    pub(super) fn get<T: 'static>(
        path: &'static str,
        url: &'static str,
        about: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let handler = routing::get(handler);
        Self {
            path,
            method: Method::GET,
            verb: "get",
            is_by_command: false,
            reads: "",
            is_web_only: false,
            url,
            about,
            takes: &[],
            gives: "",
            is_recorded: false,
            needs_user: false,
            handler,
        }
    }

    /// A request for users who may `post` to the URL.
    fn post<T: 'static>(
        path: &'static str,
        url: &'static str,
        about: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        Self {
            method: Method::POST,
            verb: "post",
            handler: routing::post(handler),
            ..Self::get(path, url, about, async || ())
        }
    }

    /// The handler, behind the check of its right and the audit log.
    pub(super) fn guarded(self) -> MethodRouter<S> {
        let Self {
            path,
            method,
            verb,
            url,
            is_recorded,
            needs_user,
            is_by_command,
            is_web_only,
            handler,
            ..
        } = self;
        let agent_at = path.split('/').position(|part| part == "{agent}");
        let right = Right { verb, url, agent_at, needs_user, is_by_command, is_web_only };
        let checked = handler.route_layer(from_fn_with_state(right, require_right));
        if is_recorded || method != Method::GET { checked.route_layer(from_fn(audit::log)) } else { checked }
    }

    fn takes(self, takes: &'static [Parameter]) -> Self {
        Self { takes, ..self }
    }

    fn reads(self, reads: &'static str) -> Self {
        Self { reads, ..self }
    }

    fn recorded(self) -> Self {
        Self { is_recorded: true, ..self }
    }

    /// Refuses clients without a login, whose name nobody knows, also those on the same host.
    fn needs_user(self) -> Self {
        Self { needs_user: true, ..self }
    }

    fn gives(self, gives: &'static str) -> Self {
        Self { gives, ..self }
    }
}
