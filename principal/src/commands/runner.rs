//! Requests to the runner of an agent, through its tunnel.

use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_core::model::AgentName;
use tiphys_net::body::{self, Body};
use tiphys_net::http::proxy_answer::relay;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::{Requester, StrictBody};
use tiphys_runs::runner::{Caller, Entry, HOST, Start, StartError, Verdict};
use tiphys_runs::{Outcome, Report, Run, Wait};
use tiphys_sync::session::features::Feature;

use crate::agents::{Agent, Agents, Unavailable};
use crate::pause::agent_pauses::Pauses;
use crate::servers::ForwardedHandler;

/// Time for the answer to a question.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Largest answer to a question, in bytes.
const MAX_ANSWER: usize = 1 << 20;

/// Answers another principal, because the agent's tunnel ends here.
pub(crate) const HANDLER: (&str, ForwardedHandler) = (HOST, |_, agent, request: Request<Incoming>| {
    Box::pin(async move {
        let request = request.map(|incoming| body::boxed(StrictBody::from(incoming)));
        let runner = Runner::of(agent);
        let sent = runner.send_through(runner.agent.own_tunnel().await, request).await;
        sent.map_err(|failure| Refusal::new(failure.status(), "runner", failure.to_string()))
    })
});

/// The messages do not name the agent, so that equal ones can be grouped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    NoRunner(&'static str),
    /// The request may have arrived.
    #[error("{0}")]
    Link(String),
    /// From the runner, or from the agent about it.
    #[error("{1}")]
    Answer(StatusCode, String),
}

impl Failure {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::NoRunner(_) | Self::Link(_) => StatusCode::BAD_GATEWAY,
            Self::Answer(status, _) => *status,
        }
    }

    fn away() -> Self {
        Self::Link("the agent is not connected".to_owned())
    }

    fn broken(error: impl std::fmt::Display) -> Self {
        Self::Link(format!("the connection to the runner broke: {error}"))
    }

    fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Answer(StatusCode::BAD_GATEWAY, format!("the runner's answer cannot be read: {error}"))
    }
}

pub(crate) struct Runner {
    agent: Arc<Agent>,
}

impl Runner {
    pub(super) fn of(agent: Arc<Agent>) -> Self {
        Self { agent }
    }

    pub(crate) fn find(agents: &Agents, name: &AgentName) -> Result<Self, Failure> {
        agents.get_connected(name).map(Self::of).ok_or_else(Failure::away)
    }

    /// A request with the headers of its caller, and of a pause. The agent may not have heard of that yet.
    pub(crate) fn request(
        &self,
        method: Method,
        path: &str,
        caller: Caller,
        body: Body,
    ) -> Result<Request<Body>, Failure> {
        let request = Request::builder().method(method).uri(format!("http://{HOST}{path}"));
        let request = request.header(CONTENT_TYPE, "application/json").body(body);
        let mut request =
            request.map_err(|error| Failure::Answer(StatusCode::BAD_REQUEST, error.to_string()))?;
        Caller { pause: self.pause(), ..caller }.write(request.headers_mut());
        Ok(request)
    }

    pub(super) fn pause(&self) -> Option<String> {
        let pause = self.agent.state::<Pauses>().get().pop();
        pause.filter(|_| !self.agent.has(Feature::NoControl)).map(|pause| pause.reason)
    }

    /// Returns the answer, whatever its status.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        self.check_feature()?;
        self.send_through(self.agent.tunnel().await, request).await
    }

    fn check_feature(&self) -> Result<(), Failure> {
        match (self.agent.has(Feature::Runner), self.agent.is_tiphys()) {
            (true, _) => Ok(()),
            (false, true) => Err(Failure::NoRunner(
                "the agent has no runner: upgrade it, and set runner.enabled in its chart or give it --runner",
            )),
            (false, false) => {
                Err(Failure::NoRunner("the agent is an argocd-agent: replace it by one of Tiphys"))
            }
        }
    }

    async fn send_through(
        &self,
        tunnel: Result<Requester, Unavailable>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        // The agent may have been replaced during the wait for its tunnel.
        self.check_feature()?;
        let tunnel = tunnel.map_err(|unavailable| match unavailable {
            Unavailable::Disconnected { .. } => Failure::away(),
            Unavailable::NoTunnel => {
                Failure::Link("the agent is connected, but has opened no tunnel".to_owned())
            }
        })?;
        let session = self.agent.session_token().ok_or_else(Failure::away)?;
        let busy = || Failure::Answer(StatusCode::TOO_MANY_REQUESTS, "the agent's tunnel is full".to_owned());
        let permit = tunnel.reserve().ok_or_else(busy)?;
        let answer = relay(&tunnel, request, session).await.map_err(Failure::broken)?;
        Ok(answer.map(|answer| {
            // The permit is held until the answer has ended.
            let hold = move |error| {
                _ = &permit;
                error
            };
            answer.map_err(hold).boxed_unsync()
        }))
    }

    /// Returns the body of a success.
    async fn call(
        &self,
        method: Method,
        path: &str,
        caller: Caller,
        json: Option<&(impl Serialize + Sync)>,
    ) -> Result<Body, Failure> {
        let json = json.map(serde_json::to_vec).transpose().map_err(Failure::unreadable)?;
        let request = self.request(method, path, caller, json.map_or_else(body::empty, body::full))?;
        let (head, answer) = self.send(request).await?.into_parts();
        if head.status.is_success() {
            return Ok(answer);
        }
        let answer = body::read_limited(answer, MAX_ANSWER).await.map_err(Failure::broken)?;
        let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
        let message = answer["message"]
            .as_str()
            .map_or_else(|| format!("the runner answers {}", head.status), str::to_owned);
        Err(match head.status {
            // From another principal.
            StatusCode::BAD_GATEWAY => Failure::Link(message),
            status => Failure::Answer(status, message),
        })
    }

    async fn read<T: DeserializeOwned>(
        call: impl Future<Output = Result<Body, Failure>>,
    ) -> Result<T, Failure> {
        let answer = async { body::read_limited(call.await?, MAX_ANSWER).await.map_err(Failure::broken) };
        let late = |_| {
            Failure::Answer(StatusCode::SERVICE_UNAVAILABLE, "the runner does not answer in time".to_owned())
        };
        serde_json::from_slice(&tokio::time::timeout(TIMEOUT, answer).await.map_err(late)??)
            .map_err(Failure::unreadable)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, caller: Caller) -> Result<T, Failure> {
        Self::read(self.call(Method::GET, path, caller, None::<&()>)).await
    }

    /// Ends a command, and returns its outcome. `None` if the runner does not know the run.
    pub(super) async fn cancel(&self, run: &Run, caller: Caller) -> Result<Option<Outcome>, Failure> {
        let path = format!("/runs/{}?command={}", run.id, run.plan.order.command);
        match Self::read::<Entry>(self.call(Method::DELETE, &path, caller, None::<&()>)).await {
            Ok(entry) => Ok(Some(entry.outcome).filter(|_| entry.by == run.by)),
            Err(Failure::Answer(StatusCode::NOT_FOUND, _)) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Asks whether the runner would start the run now.
    ///
    /// # Errors
    /// The agent was not reached.
    pub(super) async fn check(&self, run: &Run) -> Result<Report, String> {
        let (waits_for, failure) =
            match Self::read(self.call(Method::POST, "/check", caller(run), Some(&run.plan.order))).await {
                Ok(verdict) => return Ok(Report::Checked(Verdict::about(verdict, &run.plan.order))),
                Err(Failure::Link(why)) => return Err(why),
                Err(failure @ Failure::NoRunner(_)) => (None, failure),
                Err(failure @ Failure::Answer(..)) => (Some(Wait::Runner), failure),
            };
        Ok(Report::Hindered(StartError { waits_for, message: failure.to_string() }))
    }

    /// Waits for the final state. `on_answer` is called when the runner has taken the request.
    pub(super) async fn start(
        &self,
        run: &Run,
        start: &Start,
        on_answer: impl FnOnce(),
    ) -> Result<Outcome, Failure> {
        let mut lines =
            self.call(Method::PUT, &format!("/runs/{}", run.id), caller(run), Some(start)).await?;
        on_answer();
        let mut unread = Vec::new();
        while let Some(frame) = lines.frame().await {
            unread.extend(frame.map_err(Failure::broken)?.into_data().unwrap_or_default());
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = unread.drain(..=end).collect();
                if !line.trim_ascii().is_empty() {
                    let outcome: Outcome = serde_json::from_slice(&line).map_err(Failure::unreadable)?;
                    if outcome.state.is_final() {
                        return Ok(outcome);
                    }
                }
            }
            if unread.len() > MAX_ANSWER {
                return Err(Failure::unreadable("a line is too long"));
            }
        }
        Err(Failure::broken("its answer has ended early"))
    }
}

fn caller(run: &Run) -> Caller {
    Caller {
        user: run.by.clone(),
        groups: run.groups.clone(),
        approver: run.approved_by.clone(),
        pause: None,
    }
}
