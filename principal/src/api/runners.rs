//! Passes requests to the runner of one agent: output, terminals, sessions, services, and the state of its machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION,
};
use http::{HeaderValue, Method, StatusCode, request};
use serde::Deserialize;
use serde_json::json;
use tiphys_core::model::AgentName;
use tiphys_net::body::{self, Body};
use tiphys_net::http::audit::User;
use tiphys_net::transport::tunnel::upgrade;
use tiphys_runs::runner::{Caller, Entry, NewSession};
use tiphys_runs::{self, Name, View};

use super::operator::{Operator, READ, START};
use super::runs::{bad_request, read, start};
use super::{Parts, Refused};
use crate::commands::Runs;
use crate::commands::runner::{Failure, Runner};

type Names = Result<Path<BTreeMap<String, String>>, PathRejection>;

/// The runner that a request names.
struct Target {
    runs: Arc<Runs>,
    agent: AgentName,
    /// The run, session or service; empty if the path has none.
    name: String,
}

/// A session or a service.
#[derive(Deserialize)]
struct OfCommand {
    command: Name,
}

impl Target {
    fn new(parts: &Parts, names: Names) -> Result<Self, Refused> {
        let Path(mut names) = names?;
        let agent = AgentName::new(names.remove("agent").unwrap_or_default());
        let agent = agent.map_err(|error| bad_request(error.to_string()))?;
        let name = names.into_values().next().unwrap_or_default();
        for part in name.split('.').filter(|_| !name.is_empty()) {
            part.parse::<Name>().map_err(bad_request)?;
        }
        Ok(Self { agent, name, runs: Arc::clone(&parts.runs) })
    }

    fn runner(&self) -> Result<Runner, Refused> {
        self.runs.require_known([&self.agent]).map_err(|why| Refused(StatusCode::NOT_FOUND, why))?;
        Runner::find(&self.runs.agents, &self.agent).map_err(|failure| refusal(&self.agent, &failure))
    }

    /// Asks before a permission is checked.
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

    /// The command and the author of a run. Runs that were started on the machine itself have no record here.
    async fn run(&self, operator: &Operator) -> Result<(Name, String), Refused> {
        match self.runs.store.summary(&self.name.parse().map_err(bad_request)?) {
            Some(run) => Ok((run.command, run.by)),
            None => self.get("runs", operator).await.map(|run: Entry| (run.order.command, run.by)),
        }
    }

    /// Sends the request without the client's headers. `command`: the one for which the permission was checked.
    async fn pass(
        &self,
        head: request::Parts,
        body: Body,
        caller: Caller,
        command: Option<&Name>,
    ) -> Result<Response, Refused> {
        let path = head.uri.path().splitn(5, '/').nth(4).unwrap_or_default();
        let query = {
            let given = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
            let mut query = form_urlencoded::Serializer::new(String::new());
            query.extend_pairs(given.filter(|(name, _)| name != "command"));
            query.extend_pairs(command.map(|command| ("command", command.as_str()))).finish()
        };
        let refuse = |failure| refusal(&self.agent, &failure);
        let is_upgrade = path.ends_with("/terminal") && upgrade::requested_protocol(&head.headers).is_some();
        let runner = self.runner()?;
        let request = runner.request(head.method, &format!("/{path}?{query}"), caller, body);
        let (mut sent, body) = request.map_err(refuse)?.into_parts();
        if is_upgrade {
            for name in [SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION] {
                for value in head.headers.get_all(&name) {
                    sent.headers.append(&name, value.clone());
                }
            }
            sent.extensions = head.extensions;
            upgrade::pack(&mut sent, "websocket");
        }
        let (mut answer, body) =
            runner.send(Request::from_parts(sent, body)).await.map_err(refuse)?.into_parts();
        // An agent must not serve pages or set cookies under the name of this port.
        let headers = std::mem::take(&mut answer.headers);
        let is_json = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
        let kind = if is_json { "application/json" } else { "application/octet-stream" };
        answer.headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        for (name, value) in &headers {
            if [CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL].contains(name)
                || name.as_str().starts_with(tiphys_net::headers::OURS)
            {
                answer.headers.append(name, value.clone());
            }
        }
        if is_upgrade {
            upgrade::unpack_answer(&mut answer);
        }
        Ok(Response::from_parts(answer, axum::body::Body::new(body)))
    }
}

fn refusal(agent: &AgentName, failure: &Failure) -> Refused {
    Refused(failure.status(), format!("{agent}: {failure}"))
}

/// For the rows that have checked the permission to see the agent.
pub(super) async fn show(
    State(parts): State<Parts>,
    Extension(User(user)): Extension<User>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let caller = Caller { user, ..Caller::default() };
    Target::new(&parts, names)?.pass(request.into_parts().0, body::empty(), caller, None).await
}

/// Output and terminals.
pub(super) async fn read_run(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let (target, head) = (Target::new(&parts, names)?, request.into_parts().0);
    let (command, author) = target.run(&operator).await?;
    operator.require(READ, &command, vec![&target.agent]).await?;
    // The runner takes keys only from the author.
    if head.uri.path().ends_with("/terminal") && author == operator.name() {
        operator.require(START, &command, vec![&target.agent]).await?;
    }
    let follows = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes())
        .any(|(name, _)| name == "follow");
    let answer = target.pass(head, body::empty(), operator.caller(), Some(&command)).await?;
    if !follows {
        return Ok(answer);
    }
    let revoked =
        async move { operator.until_output_is_denied(&target.runs.reviews, &command, &target.agent).await };
    Ok(answer.map(|output| axum::body::Body::new(body::break_at(body::boxed(output), revoked))))
}

pub(super) async fn send_input(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let (target, (head, piece)) = (Target::new(&parts, names)?, request.into_parts());
    let (command, _) = target.run(&operator).await?;
    operator.require(START, &command, vec![&target.agent]).await?;
    target.pass(head, body::boxed(piece), operator.caller(), Some(&command)).await
}

pub(super) async fn create_session(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let (target, (head, body)) = (Target::new(&parts, names)?, request.into_parts());
    let session: NewSession = read(body).await?;
    operator.require(START, &session.command, vec![&target.agent]).await?;
    target.pass(head, body::full(json!(session).to_string()), operator.caller(), None).await
}

/// Changes a session or a service.
pub(super) async fn change(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    names: Names,
    request: Request,
) -> Result<Response, Refused> {
    let (target, head) = (Target::new(&parts, names)?, request.into_parts().0);
    let kind = head.uri.path().split('/').nth(4).unwrap_or_default();
    let command = match target.get(kind, &operator).await {
        Ok(OfCommand { command }) => {
            operator.require(START, &command, vec![&target.agent]).await?;
            command
        }
        // The runner answers that it is gone. A session that is created meanwhile has another command.
        Err(Refused(StatusCode::NOT_FOUND, _)) if head.method == Method::DELETE => Name::random(),
        Err(refused) => return Err(refused),
    };
    target.pass(head, body::empty(), operator.caller(), Some(&command)).await
}

pub(super) async fn exec(
    State(parts): State<Parts>,
    Extension(operator): Extension<Operator>,
    names: Names,
    body: axum::body::Body,
) -> Result<Json<View>, Refused> {
    let (target, request): (_, tiphys_runs::Request) = (Target::new(&parts, names)?, read(body).await?);
    let OfCommand { command } = target.get("sessions", &operator).await?;
    let session = Some(target.name.parse().map_err(bad_request)?);
    let request =
        tiphys_runs::Request { command: Some(command), session, agents: vec![target.agent], ..request };
    start(&parts, &operator, request).await
}
