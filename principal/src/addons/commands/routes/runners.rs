//! Passes requests to the runner of one agent: output, terminals, sessions (workspaces), services, and the state of its host.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request};
use axum::response::Response;
use axum::{Extension, Json};
use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, request};
use serde::Deserialize;
use serde_json::json;
use tiphys_core::body::{self, Body};
use tiphys_core::process::tasks;
use tiphys_model::AgentName;
use tiphys_net::http::audit::User;
use tiphys_net::transport::tunnel::upgrade;
use tiphys_runs::runner::{Caller, Entry, NewSession};
use tiphys_runs::{self, Name, View};

use super::operator::{READ, START};
use super::runs::{bad_request, read, start};
use crate::addons::commands::Runs;
use crate::addons::commands::runner::{Failure, Runner};
use crate::earlier_releases::{is_operator_account, user_at_runner};
use crate::endpoint::access::Operator;
use crate::endpoint::{Refused, Running};

/// The values of the placeholders in a request's path, by the placeholder's name.
type Names = Result<Path<BTreeMap<String, String>>, PathRejection>;

/// The agent whose runner a request is for, and the thing that it names there.
struct Target {
    runs: Arc<Runs>,
    agent: AgentName,
    /// The name of the run, session or service, or an empty text if the path has none.
    name: String,
}

/// The one field of a runner's session or service that the principal reads: the command whose permission governs it.
#[derive(Deserialize)]
struct OfCommand {
    command: Name,
}

impl Target {
    /// Validates the names in the path of a request. They become part of the path that is sent to the runner.
    fn new(runs: &Arc<Runs>, names: Names) -> Result<Self, Refused> {
        let Path(mut names) = names?;
        let agent = AgentName::new(names.remove("agent").unwrap_or_default());
        let agent = agent.map_err(|error| bad_request(error.to_string()))?;
        let name = names.into_values().next().unwrap_or_default();
        if !name.is_empty() {
            for part in name.split('.') {
                part.parse::<Name>().map_err(bad_request)?;
            }
        }
        Ok(Self { agent, name, runs: Arc::clone(runs) })
    }

    /// Returns the client for the agent's runner. Fails if the agent is unknown or disconnected.
    fn runner(&self) -> Result<Runner, Refused> {
        self.runs
            .require_known([&self.agent])
            .map_err(|error| Refused(StatusCode::NOT_FOUND, error.to_string()))?;
        self.runs.runner(&self.agent).map_err(|failure| refusal(&self.agent, &failure))
    }

    /// Reads the named run, session or service from the runner. `kind` is `runs`, `sessions` or `services`.
    ///
    /// This comes before the check of a permission, so only users who may see the fleet are told why it fails.
    async fn get<T: serde::de::DeserializeOwned>(
        &self,
        kind: &str,
        operator: &Operator,
    ) -> Result<T, Refused> {
        let asked = async {
            let answer = self.runner()?.get(&format!("/{kind}/{}", self.name), operator.caller()).await;
            answer.map_err(|failure| refusal(&self.agent, &failure))
        };
        operator.screen(asked.await).await
    }

    /// Returns the command and the author of the named run. The runner is asked if the principal has no record of it, as for
    /// a run that was started locally on the runner's host.
    async fn command_and_author(&self, operator: &Operator) -> Result<(Name, String), Refused> {
        let id = self.name.parse().map_err(bad_request)?;
        if let Some(run) = self.runs.store.summary(&id) {
            return Ok((run.command, run.by));
        }
        let run: Entry = self.get("runs", operator).await?;
        Ok((run.order.command, run.by))
    }

    /// Forwards a request to the runner, and returns its response. Only a few harmless headers pass in either direction.
    /// `command` is the command for which the user's permission was checked, so that the runner can refuse any other. It is
    /// `None` for a request that needs no such check by the runner.
    ///
    /// If the runner opens a terminal, the response has the status 101, and the caller has to join the two connections.
    async fn forward(
        &self,
        head: request::Parts,
        body: Body,
        caller: Caller,
        command: Option<&Name>,
    ) -> Result<Response, Refused> {
        // The runner gets the path after `/api/agents/AGENT/`.
        let path = head.uri.path().splitn(5, '/').nth(4).unwrap_or_default();
        let query = query_with_command(head.uri.query().unwrap_or_default(), command);
        let is_upgrade = path.ends_with("/terminal") && upgrade::requested_protocol(&head.headers).is_some();

        let refuse = |failure| refusal(&self.agent, &failure);
        let runner = self.runner()?;
        let request =
            runner.request(head.method, &format!("/{path}?{query}"), caller, body).map_err(refuse)?;
        let (mut forwarded, body) = request.into_parts();
        if is_upgrade {
            for name in [SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION] {
                for value in head.headers.get_all(&name) {
                    forwarded.headers.append(&name, value.clone());
                }
            }
            upgrade::pack(&mut forwarded, "websocket");
        }

        let response = runner.send(Request::from_parts(forwarded, body)).await.map_err(refuse)?;
        let (mut answer, body) = response.into_parts();
        answer.headers = harmless_headers(&answer.headers);
        if is_upgrade {
            upgrade::unpack_answer(&mut answer);
        }
        Ok(Response::from_parts(answer, axum::body::Body::new(body)))
    }
}

/// Returns a query in which the parameter `command` has only the given value, whatever the client has sent for it.
fn query_with_command(query: &str, command: Option<&Name>) -> String {
    let mut serializer = form_urlencoded::Serializer::new(String::new());
    serializer.extend_pairs(form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name != "command"));
    if let Some(command) = command {
        serializer.append_pair("command", command.as_str());
    }
    serializer.finish()
}

/// Returns those headers of a runner's response that the client may get. The content type becomes JSON or plain bytes. An
/// agent must not be able to serve pages or set cookies under the host name of this port.
fn harmless_headers(headers: &HeaderMap) -> HeaderMap {
    let is_json = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    let content_type = if is_json { "application/json" } else { "application/octet-stream" };
    let mut harmless = HeaderMap::new();
    harmless.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    for (name, value) in headers {
        if [CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL].contains(name)
            || name.as_str().starts_with(tiphys_model::headers::TIPHYS_PREFIX)
        {
            harmless.append(name, value.clone());
        }
    }
    harmless
}

fn refusal(agent: &AgentName, failure: &Failure) -> Refused {
    Refused(failure.status(), format!("{agent}: {failure}"))
}

/// Forwards a GET request to the runner. The row's middleware has already checked the permission to see the agent.
pub(super) async fn show(
    Running(runs): Running<Runs>,
    Extension(User(user)): Extension<User>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let target = Target::new(&runs, names)?;
    let (head, _) = request.into_parts();
    let caller = Caller { user, ..Caller::default() };
    target.forward(head, body::empty(), caller, None).await
}

/// Serves the output of a run to a user who may read it. Output that is requested with `follow` breaks off if the user loses
/// that permission.
pub(super) async fn read_output(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let target = Target::new(&runs, names)?;
    let (head, _) = request.into_parts();
    let (command, _author) = target.command_and_author(&operator).await?;
    operator.require(READ, &command, vec![&target.agent]).await?;

    let follows = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes())
        .any(|(name, _)| name == "follow");
    let answer = target.forward(head, body::empty(), operator.caller(), Some(&command)).await?;
    if !follows {
        return Ok(answer);
    }
    let revoked =
        async move { operator.until_revoked(&[READ], &runs.reviews, &command, &target.agent).await };
    Ok(answer.map(|output| axum::body::Body::new(body::break_at(body::boxed(output), revoked))))
}

/// Connects a user who may read a run's output to its terminal. The connection is closed if the user loses a permission that
/// opening it has needed. The command then keeps running.
pub(super) async fn open_terminal(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    names: Names,
    mut request: Request,
) -> Result<Response, Refused> {
    let target = Target::new(&runs, names)?;
    let client_end = hyper::upgrade::on(&mut request);
    let (head, _) = request.into_parts();
    let (command, author) = target.command_and_author(&operator).await?;
    // The runner lets only the author type into a terminal, so the author needs the permission to start the command, too.
    // All who borrow the shared account are one user there.
    let is_shared = is_operator_account(user_at_runner(operator.name(), &operator.identity.groups));
    let permissions = if author == operator.name() || is_shared { vec![READ, START] } else { vec![READ] };
    for permission in &permissions {
        operator.require(*permission, &command, vec![&target.agent]).await?;
    }

    let mut answer = target.forward(head, body::empty(), operator.caller(), Some(&command)).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer);
    }
    let runner = target.runner()?;
    let runner_end = hyper::upgrade::on(&mut answer);
    tasks::spawn(async move {
        tokio::select! {
            biased;
            () = operator.until_revoked(&permissions, &runs.reviews, &command, &target.agent) => {}
            () = runner.join(client_end, runner_end) => {}
        }
    });
    Ok(answer)
}

/// Forwards a piece of a run's standard input to the runner, if the user may start the run's command.
pub(super) async fn send_input(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let target = Target::new(&runs, names)?;
    let (head, input) = request.into_parts();
    let (command, _author) = target.command_and_author(&operator).await?;
    operator.require(START, &command, vec![&target.agent]).await?;
    target.forward(head, body::boxed(input), operator.caller(), Some(&command)).await
}

/// Asks the runner to create a session, if the user may start the session's command. The runner gets the request as it was
/// parsed here, so that it cannot read another command from it.
pub(super) async fn create_session(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let target = Target::new(&runs, names)?;
    let (head, body) = request.into_parts();
    let session: NewSession = read(body).await?;
    operator.require(START, &session.command, vec![&target.agent]).await?;
    target.forward(head, body::full(json!(session).to_string()), operator.caller(), None).await
}

/// Forwards a request that changes a session or a service, such as stop or destroy, if the user may start its command.
pub(super) async fn change(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let target = Target::new(&runs, names)?;
    let (head, _) = request.into_parts();
    // The segment after `/api/agents/AGENT/` is `sessions` or `services`.
    let kind = head.uri.path().split('/').nth(4).unwrap_or_default();
    let command = match target.get(kind, &operator).await {
        Ok(OfCommand { command }) => {
            operator.require(START, &command, vec![&target.agent]).await?;
            command
        }
        // The deletion of a missing session is still forwarded, so that the runner answers that it is gone. With a random
        // command, it cannot hit a session that is created meanwhile.
        Err(Refused(StatusCode::NOT_FOUND, _)) if head.method == Method::DELETE => Name::random(),
        Err(refused) => return Err(refused),
    };
    target.forward(head, body::empty(), operator.caller(), Some(&command)).await
}

/// Starts a run inside a session. The session decides the run's command and agent, and the body gives the rest.
pub(super) async fn exec(
    Running(runs): Running<Runs>,
    Extension(operator): Extension<Operator>,
    names: Names,
    body: axum::body::Body,
) -> Result<Json<View>, Refused> {
    let target = Target::new(&runs, names)?;
    let request: tiphys_runs::Request = read(body).await?;
    let OfCommand { command } = target.get("sessions", &operator).await?;
    let session = Some(target.name.parse().map_err(bad_request)?);
    let request =
        tiphys_runs::Request { command: Some(command), session, agents: vec![target.agent], ..request };
    start(&runs, &operator, request).await
}
