//! The rows about remote commands. Only the port of the web page serves them.

use axum::handler::Handler;
use axum::routing::{MethodFilter, on};
use http::Method;

use super::{FLEET, Parameter, Row};
use crate::api::operator::{APPROVE, CommandRight, READ, START};
use crate::api::{Parts, events, runners, runs};

const RUN: &str = "id string, command string, order object, by string, reason string, created time, until time?, \
                   approved_by string?, cancelled_by string?, total integer, counts object, failed integer, \
                   read_only boolean, agents object";
const RUNS: &str = "[] id string, command string, by string, reason string, created time, until time?, \
                    approved_by string?, cancelled_by string?, total integer, counts object, failed integer";
const REQUEST: &str = "id string, command string, parameters object, args string[], agents string[], selector string, \
                       all boolean, queue_for string, max_parallel integer, stop_after integer, timeout string, \
                       reason string, terminal integer[], check boolean";
const SESSION: &str = "name string, command string, provider string, \
                       state creating|created|running|stopping|stopped|destroying|gone|failed, message string, by string, \
                       created time, expires time";
const SESSIONS: &str =
    "[] name string, command string, provider string, state string, by string, expires time";
const SERVICE: &str =
    "name string, command string, port integer, state healthy|unhealthy|stopped, message string";
const SERVICES: &str = "[] name string, command string, port integer, state healthy|unhealthy|stopped";
const FROM: Parameter = ("from", "integer", "Leave out this number of bytes");

/// A request whose handler checks the right for command and agents.
fn checked<T: 'static>(
    (method, filter): (Method, MethodFilter),
    path: &'static str,
    CommandRight(verb, url): CommandRight,
    about: &'static str,
    handler: impl Handler<T, Parts>,
) -> Row {
    Row {
        method,
        verb,
        is_by_command: true,
        handler: on(filter, handler),
        ..Row::get(path, url, about, async || ())
    }
}

pub(super) fn rows() -> impl Iterator<Item = Row> {
    const GET: (Method, MethodFilter) = (Method::GET, MethodFilter::GET);
    const POST: (Method, MethodFilter) = (Method::POST, MethodFilter::POST);
    const DELETE: (Method, MethodFilter) = (Method::DELETE, MethodFilter::DELETE);
    let show = |path, about, gives| Row::get(path, FLEET, about, runners::show).gives(gives);
    let change =
        |method, path, about, gives| checked(method, path, START, about, runners::change).gives(gives);
    let rows = vec![
        checked(POST, "/api/runs", START, "Start a command", runs::create).reads(REQUEST).gives(RUN),
        Row::get("/api/runs", FLEET, "The runs, newest first", runs::list)
            .takes(&[("limit", "integer", "Number of runs; all if not given")])
            .gives(RUNS),
        checked(
            GET,
            "/api/runs/{id}",
            APPROVE,
            "A run; also for its author, and with get /tiphys/fleet",
            runs::show,
        )
        .takes(&[(
            "follow",
            "boolean",
            "Add a line with the agents that have changed, until the run has ended",
        )])
        .gives(RUN),
        checked(DELETE, "/api/runs/{id}", START, "Cancel a run", runs::cancel).gives(RUN),
        checked(POST, "/api/runs/{id}/approve", APPROVE, "Approve another user's run", runs::approve)
            .gives(RUN),
        checked(
            POST,
            "/api/runs/{id}/again",
            START,
            "Start a new run where this one never started",
            runs::again,
        )
        .reads("id string, failed boolean, queue_for string, check boolean")
        .gives(RUN),
        Row::get("/api/commands", FLEET, "The commands, and the agents that have them", runs::commands)
            .gives("[] command string?, about string, agents string[]"),
        Row::get("/api/events", FLEET, "Server-sent events: run and agent", events::serve)
            .gives("text/event-stream"),
        show(
            "/api/agents/{agent}/commands",
            "The commands of an agent",
            "[] name string, about string, parameters string[], read_only boolean, approval boolean, terminal boolean, \
             session boolean, problem string?",
        ),
        show(
            "/api/agents/{agent}/runs",
            "The last runs in the journal of its runner",
            "[] id string, order object, by string, approved_by string?, created time, outcome object",
        ),
        checked(GET, "/api/agents/{agent}/runs/{id}/output", READ, "The output of a run", runners::read_run)
            .takes(&[
                ("stream", "stdout|stderr|cast", "stdout if not given; cast is the recording of a terminal"),
                FROM,
                ("tail", "integer", "Only the last bytes"),
                ("follow", "boolean", "Go on until the command has ended"),
            ])
            .gives("application/octet-stream")
            .recorded(),
        checked(
            GET,
            "/api/agents/{agent}/runs/{id}/terminal",
            READ,
            "The terminal of a run, as a WebSocket like that of kubectl exec; its author needs post, too",
            runners::read_run,
        )
        .takes(&[FROM])
        .gives("application/octet-stream")
        .recorded(),
        show("/api/agents/{agent}/sessions", "The sessions of an agent", SESSIONS),
        checked(POST, "/api/agents/{agent}/sessions", START, "Create a session", runners::create_session)
            .reads("name string, command string")
            .gives(SESSION),
        show("/api/agents/{agent}/sessions/{name}", "One session", SESSION),
        change(DELETE, "/api/agents/{agent}/sessions/{name}", "Destroy a session", SESSION),
        change(POST, "/api/agents/{agent}/sessions/{name}/start", "Start a session", SESSION),
        change(POST, "/api/agents/{agent}/sessions/{name}/stop", "Stop a session", SESSION),
        checked(
            POST,
            "/api/agents/{agent}/sessions/{name}/exec",
            START,
            "Start a run in a session",
            runners::exec,
        )
        .reads("id string, args string[], timeout string, reason string, terminal integer[], check boolean")
        .gives(RUN),
        show("/api/agents/{agent}/services", "The services of an agent's sessions", SERVICES),
        show("/api/agents/{agent}/services/{name}", "One service", SERVICE),
        change(POST, "/api/agents/{agent}/services/{name}/start", "Start a service", SERVICE),
        change(POST, "/api/agents/{agent}/services/{name}/stop", "Stop a service", SERVICE),
        change(
            POST,
            "/api/agents/{agent}/services/{name}/update",
            "Restart a service as its file is now",
            SERVICE,
        ),
        show("/api/agents/{agent}/system/status", "State and providers of a runner", "application/json"),
        show("/api/agents/{agent}/system/info", "System and hardware of a runner", "application/json"),
        show("/api/agents/{agent}/system/health", "The checks of a runner", "status ok|degraded"),
    ];
    rows.into_iter().map(|row| Row { is_web_only: true, ..row })
}
