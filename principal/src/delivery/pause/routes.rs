//! The rows of the operator API about pauses of the fleet.

mod handlers;

use schemars::JsonSchema as _;
use tiphys_rules::pause::{Command, Depth};

use self::handlers::command;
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

/// Returns the rows that pause, resume and shut down the fleet, and those that show its pauses.
pub(crate) fn rows() -> Vec<Row> {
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
            handlers::undo_last,
        )
        .takes(&[REASON, UPDATED_BY, IF_VERSION]),
        Row::get(
            "/api/cluster/control-state",
            FLEET,
            "The newest command and the pauses in force",
            handlers::control_state,
        ),
        Row::get(
            "/api/cluster/stats",
            FLEET,
            "The newest command and how agents learn of it",
            handlers::stats,
        ),
        Row::get("/api/cluster/agents", FLEET, "The state of each agent", handlers::agents),
        Row::get("/api/cluster/history", FLEET, "The last commands, newest first", handlers::history)
            .takes(&[("limit", NUMBER, "Number of commands; 10 if not given")]),
        Row::get(
            "/api/cluster/preview",
            FLEET,
            "What a resume with these parameters would send",
            handlers::preview,
        )
        .takes(&[NAME, SELECTOR]),
        Row::get(
            "/api/store/status",
            FLEET,
            "Whether the log of pause commands is readable",
            handlers::store_status,
        ),
        Row::get("/api/mongo/status", FLEET, "The same as /api/store/status", handlers::store_status),
    ]
}
