//! The rows of the operator API about remote commands. Only the port of the web page serves them.
//!
//! A session here is not an agent's connection, but a named workspace of a runner, in which commands and services run.

mod events;
mod operator;
mod runners;
mod runs;

use axum::handler::Handler;
use schemars::{JsonSchema as _, Schema, SchemaGenerator, json_schema};
use serde_json::Value;
use tiphys_runs::runner::{Command, Entry, NewSession, Service, Session, Taken};
use tiphys_runs::{Again, Request, View};

use self::operator::{APPROVE, CommandPermission, READ, START};
use crate::endpoint::content::{SchemaFn, Typed};
use crate::endpoint::row::{DELETE, FLAG, GET, HttpMethod, NUMBER, POST, Parameter, Row};
use crate::endpoint::{FLEET, Parts};

const SESSION: SchemaFn = Session::json_schema;
const SERVICE: SchemaFn = Service::json_schema;
const TEXT: SchemaFn = String::json_schema;
const STREAM: SchemaFn = |_| json_schema!({ "type": "string", "enum": ["stdout", "stderr", "cast"] });
const HEALTH: SchemaFn = |_| json_schema!({ "type": "object", "properties": { "status": { "type": "string", "enum": ["ok", "degraded"] } } });
const FROM: Parameter = ("from", NUMBER, "Skip this number of bytes");

/// Returns the row of a request whose permission depends on the command and the agents, so that its handler checks it.
fn checked<T: 'static, E>(
    method: HttpMethod,
    path: &'static str,
    CommandPermission { verb, url }: CommandPermission,
    about: &'static str,
    handler: impl Handler<T, Parts> + Typed<E>,
) -> Row {
    Row { is_by_command: true, ..Row::new(method, path, (verb, url), about, handler) }
}

/// Returns the schema of the body that starts a run in a session: a [`Request`] without the fields that the path implies.
fn exec_request(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = Request::json_schema(generator);
    if let Some(Value::Object(fields)) = schema.get_mut("properties") {
        fields
            .retain(|name, _| !["command", "session", "agents", "selector", "all"].contains(&name.as_str()));
    }
    schema
}

/// Returns the row of a GET request that is forwarded to an agent's runner, for users who may see the fleet or that one agent.
fn pass(path: &'static str, about: &'static str) -> Row {
    Row::get(path, FLEET, about, runners::show)
}

/// Returns the row of a GET request that an agent's runner answers with JSON of the schema `gives`.
fn show(path: &'static str, about: &'static str, gives: SchemaFn) -> Row {
    pass(path, about).gives(gives)
}

/// Returns the row of a request that changes a session or a service, for users who may start its command.
fn change(method: HttpMethod, path: &'static str, about: &'static str, gives: SchemaFn) -> Row {
    checked(method, path, START, about, runners::change).gives(gives)
}

/// Returns all rows about remote commands, marked so that only the port of the web page serves them.
pub(crate) fn rows() -> impl Iterator<Item = Row> {
    let rows = fleet_rows().into_iter().chain(runner_rows());
    rows.map(|row| Row { is_web_only: true, ..row })
}

/// Returns the rows about runs, commands and sessions across all agents.
fn fleet_rows() -> Vec<Row> {
    vec![
        checked(POST, "/api/runs", START, "Start a command; give one of `agents`, `selector` and `all`. Other fields are the flags of `tiphys run`", runs::create).reads(Request::json_schema),
        Row::get("/api/runs", FLEET, "The runs, newest first", runs::list).takes(&[(
            "limit",
            NUMBER,
            "Number of runs; all if not given",
        )]),
        checked(
            GET,
            "/api/runs/{id}",
            APPROVE,
            "A run; also for its author, and with get /tiphys/fleet",
            runs::show,
        )
        .takes(&[("follow", FLAG, "Add a line with the agents that have changed, until the run has ended")])
        .gives(View::json_schema),
        checked(DELETE, "/api/runs/{id}", START, "Cancel a run", runs::cancel),
        checked(POST, "/api/runs/{id}/approve", APPROVE, "Approve another user's run", runs::approve),
        checked(
            POST,
            "/api/runs/{id}/again",
            START,
            "Start a new run where this one never started",
            runs::again,
        )
        .reads(Again::json_schema),
        Row::get("/api/commands", FLEET, "The commands, and the agents that have them; `command` is null for agents that cannot be asked", runs::commands),
        Row::get("/api/sessions", FLEET, "The sessions of all agents", runs::sessions),
        Row::get("/api/events", FLEET, "Server-sent events: `run` with the counts of a run that has changed, `agent` with a name and its state", events::serve)
            .takes(&[("sessions", FLAG, "Also `session` events, for which all runners are polled every 1 to 30 s")])
            .gives_media("text/event-stream"),
    ]
}

/// Returns the rows that are answered by the runner of one agent.
fn runner_rows() -> Vec<Row> {
    vec![
        show("/api/agents/{agent}/commands", "The commands of an agent", Vec::<Command>::json_schema),
        show(
            "/api/agents/{agent}/runs",
            "The last runs in the journal of its runner",
            Vec::<Entry>::json_schema,
        ),
        checked(GET, "/api/agents/{agent}/runs/{id}/output", READ, "The output of a run; a broken download ends with an error, and `from` continues it", runners::read_output)
            .takes(&[
                ("stream", STREAM, "stdout if not given; cast is the recording of a terminal"),
                FROM,
                ("tail", NUMBER, "Only the last bytes"),
                ("follow", FLAG, "Follow the output until the command has ended"),
            ])
            .gives_media("application/octet-stream")
            .recorded(),
        checked(
            GET,
            "/api/agents/{agent}/runs/{id}/terminal",
            READ,
            "The terminal of a run, as a WebSocket like that of kubectl exec; its author needs post, too",
            runners::open_terminal,
        )
        .takes(&[FROM])
        .gives_media("application/octet-stream")
        .recorded(),
        checked(
            POST,
            "/api/agents/{agent}/runs/{id}/input",
            START,
            "Up to 1 MiB of a run's input, as the body; only for its author. Continue at the `bytes` of the answer",
            runners::send_input,
        )
        .takes(&[
            ("sender", TEXT, "Any text; all requests must have that of the first"),
            ("from", NUMBER, "Position of the body in the input"),
            ("end", FLAG, "The input ends with this body"),
        ])
        .gives(Taken::json_schema),
        show("/api/agents/{agent}/sessions", "The sessions of an agent", Vec::<Session>::json_schema),
        checked(POST, "/api/agents/{agent}/sessions", START, "Create a session", runners::create_session)
            .reads(NewSession::json_schema)
            .gives(SESSION),
        show("/api/agents/{agent}/sessions/{name}", "One session", SESSION),
        change(DELETE, "/api/agents/{agent}/sessions/{name}", "Destroy a session", SESSION),
        change(POST, "/api/agents/{agent}/sessions/{name}/start", "Start a session", SESSION),
        change(POST, "/api/agents/{agent}/sessions/{name}/stop", "Stop a session", SESSION),
        change(POST, "/api/agents/{agent}/sessions/{name}/extend", "Extend the lifetime of a session", SESSION)
            .takes(&[("ttl", TEXT, "Time from now; that of its file if not given")]),
        checked(
            POST,
            "/api/agents/{agent}/sessions/{name}/exec",
            START,
            "Start a run in a session",
            runners::exec,
        )
        .reads(exec_request),
        show(
            "/api/agents/{agent}/services",
            "The services of an agent's sessions",
            Vec::<Service>::json_schema,
        ),
        show("/api/agents/{agent}/services/{name}", "One service", SERVICE),
        change(POST, "/api/agents/{agent}/services/{name}/start", "Start a service", SERVICE),
        change(POST, "/api/agents/{agent}/services/{name}/stop", "Stop a service", SERVICE),
        change(
            POST,
            "/api/agents/{agent}/services/{name}/update",
            "Reload a service from its session's file, and restart it",
            SERVICE,
        ),
        pass("/api/agents/{agent}/system/status", "State and providers of a runner")
            .gives_media("application/json"),
        pass("/api/agents/{agent}/system/info", "System and hardware of a runner")
            .gives_media("application/json"),
        show("/api/agents/{agent}/system/health", "The checks of a runner", HEALTH),
    ]
}
