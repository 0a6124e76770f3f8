//! Requests to the runner of an agent, through its tunnel.

use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tiphys_core::body::{self, Body};
use tiphys_net::http::proxy_answer::{join_upgraded, relay};
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::{Requester, StrictBody};
use tiphys_runs::runner::{Caller, Entry, HOST, Start, StartError, Verdict};
use tiphys_runs::{Outcome, Report, Run, Wait};
use tiphys_sync::session::features::Feature;

use crate::earlier_releases::user_at_runner;
use crate::fleet::sessions::{Agent, Unavailable};
use crate::routing::pauses::PauseStatus;
use crate::servers::{ForwardedHandler, Principal};

/// Time limit for a runner's JSON answer. It applies neither to the request that waits until a command has ended, nor to the
/// requests of users that are only forwarded.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Size limit of a runner's JSON answer, or of one line of a streamed answer, in bytes.
const MAX_ANSWER: usize = 1 << 20;

/// Handles a request for a runner that another principal has forwarded, because the agent is connected to this one.
pub(crate) const HANDLER: (&str, ForwardedHandler) =
    (HOST, |principal: Arc<Principal>, agent, request: Request<Incoming>| {
        Box::pin(async move {
            let request = request.map(|incoming| body::boxed(StrictBody::from(incoming)));
            let runner = Runner::of(agent, &principal.pauses);
            let sent = runner.send_through(runner.agent.own_tunnel().await, request).await;
            sent.map_err(|failure| Refusal::new(failure.status(), "runner", failure.to_string()))
        })
    });

/// The reason why a request to a runner has failed. The messages do not name the agent, so that agents with the same
/// failure can be grouped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The agent has not announced a runner. The text tells the user how to get one.
    #[error("{0}")]
    NoRunner(&'static str),
    /// The agent is disconnected or has no tunnel, or the connection broke. The runner may have got the request all the same.
    #[error("{0}")]
    Link(String),
    /// An HTTP error with its message. The runner or its agent has answered with it, or this principal has made it, as when the
    /// tunnel is full, or the answer is late or unreadable.
    #[error("{1}")]
    Answer(StatusCode, String),
}

/// The body of an HTTP error from a runner, an agent or another principal.
#[derive(Deserialize)]
struct ErrorBody {
    message: String,
}

impl Failure {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::NoRunner(_) | Self::Link(_) => StatusCode::BAD_GATEWAY,
            Self::Answer(status, _) => *status,
        }
    }

    pub(super) fn disconnected() -> Self {
        Self::Link("the agent is not connected".to_owned())
    }

    fn broken(error: impl std::fmt::Display) -> Self {
        Self::Link(format!("the connection to the runner broke: {error}"))
    }

    fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Answer(StatusCode::BAD_GATEWAY, format!("the runner's answer cannot be read: {error}"))
    }
}

/// A client for the runner of one agent.
pub(crate) struct Runner {
    agent: Arc<Agent>,
    pauses: Arc<dyn PauseStatus>,
}

impl Runner {
    pub(super) fn of(agent: Arc<Agent>, pauses: &Arc<dyn PauseStatus>) -> Self {
        Self { agent, pauses: Arc::clone(pauses) }
    }

    /// Builds a request with headers that name the caller and the pause in force, if any. The principal sends the pause
    /// along because the agent may not have heard of it yet.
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
        let user = user_at_runner(&caller.user, &caller.groups).to_owned();
        Caller { user, pause: self.pause(), ..caller }.write(request.headers_mut());
        Ok(request)
    }

    /// Returns the reason of a pause that applies to the agent, or `None` if it is not paused or has opted out of pauses.
    pub(super) fn pause(&self) -> Option<String> {
        self.pauses.reason(&self.agent)
    }

    /// Sends a request through the agent's tunnel, by way of another principal if the agent is connected to that one. Returns
    /// the response even if its status is an error.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        self.require_runner()?;
        self.send_through(self.agent.tunnel().await, request).await
    }

    /// Copies data between the upgraded connections to a client and to this runner, until they or the agent's session end.
    /// Dropping the future closes both.
    pub(super) async fn join(&self, client_end: OnUpgrade, runner_end: OnUpgrade) {
        let Some(session) = self.agent.session_token() else { return };
        if let Err(error) = join_upgraded(client_end, runner_end, session).await {
            tracing::debug!(%error, "an upgraded connection broke");
        }
    }

    /// Fails, with a remedy, if the agent has not announced a runner.
    fn require_runner(&self) -> Result<(), Failure> {
        if self.agent.has(Feature::Runner) {
            return Ok(());
        }
        let remedy = if self.agent.is_tiphys() {
            "the agent has no runner: upgrade it, and set runner.enabled in its chart or give it --runner"
        } else {
            "the agent is an argocd-agent: replace it by one of Tiphys"
        };
        Err(Failure::NoRunner(remedy))
    }

    /// Sends a request through `tunnel`, which is the result of waiting for the agent's tunnel. The request counts against the
    /// tunnel's limit of concurrent requests until its response body is dropped, and fails with 429 if that is reached.
    async fn send_through(
        &self,
        tunnel: Result<Requester, Unavailable>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        // The agent may have been replaced during the wait for its tunnel.
        self.require_runner()?;
        let tunnel = tunnel.map_err(|unavailable| match unavailable {
            Unavailable::Disconnected { .. } => Failure::disconnected(),
            Unavailable::NoTunnel => {
                Failure::Link("the agent is connected, but has opened no tunnel".to_owned())
            }
        })?;
        let session = self.agent.session_token().ok_or_else(Failure::disconnected)?;
        let busy = || Failure::Answer(StatusCode::TOO_MANY_REQUESTS, "the agent's tunnel is full".to_owned());
        let permit = tunnel.reserve().ok_or_else(busy)?;
        let answer = relay(&tunnel, request, session).await.map_err(Failure::broken)?;
        Ok(answer.map(|answer| {
            // The body owns this closure, and with it the permit.
            let hold_permit = move |error| {
                let _permit = &permit;
                error
            };
            answer.map_err(hold_permit).boxed_unsync()
        }))
    }

    /// Sends a request with an optional JSON body. Returns the body of a successful response, and turns any other response
    /// into a failure with its message.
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
        let message = match serde_json::from_slice(&answer) {
            Ok(ErrorBody { message }) => message,
            Err(_) => format!("the runner answers {}", head.status),
        };
        Err(match head.status {
            // Another principal has forwarded the request, and could not reach the agent.
            StatusCode::BAD_GATEWAY => Failure::Link(message),
            status => Failure::Answer(status, message),
        })
    }

    /// Waits at most [`TIMEOUT`] for a call and its whole body, and parses that as JSON.
    async fn read<T: DeserializeOwned>(
        call: impl Future<Output = Result<Body, Failure>>,
    ) -> Result<T, Failure> {
        let reading = async { body::read_limited(call.await?, MAX_ANSWER).await.map_err(Failure::broken) };
        let Ok(answer) = tokio::time::timeout(TIMEOUT, reading).await else {
            let why = "the runner does not answer in time".to_owned();
            return Err(Failure::Answer(StatusCode::SERVICE_UNAVAILABLE, why));
        };
        serde_json::from_slice(&answer?).map_err(Failure::unreadable)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, caller: Caller) -> Result<T, Failure> {
        Self::read(self.call(Method::GET, path, caller, None::<&()>)).await
    }

    /// Stops the command of a run, and returns its outcome. Returns `None` if the runner does not know the run, or has
    /// one with the same ID from another author.
    pub(super) async fn cancel(&self, run: &Run, caller: Caller) -> Result<Option<Outcome>, Failure> {
        let path = format!("/runs/{}?command={}", run.id, run.plan.order.command);
        match Self::read::<Entry>(self.call(Method::DELETE, &path, caller, None::<&()>)).await {
            Ok(entry) if entry.by == user_at_runner(&run.by, &run.groups) => Ok(Some(entry.outcome)),
            Ok(_) | Err(Failure::Answer(StatusCode::NOT_FOUND, _)) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Asks whether the runner would start the run at this moment. A missing or failing runner is part of the report.
    ///
    /// # Errors
    /// [`Failure::Link`] if the agent was not reached.
    pub(super) async fn check(&self, run: &Run) -> Result<Report, Failure> {
        let call = self.call(Method::POST, "/check", caller(run), Some(&run.plan.order));
        let failure = match Self::read(call).await {
            Ok(verdict) => return Ok(Report::Checked(Verdict::about(verdict, &run.plan.order))),
            Err(failure) => failure,
        };
        // Waiting can help with a runner that answers with an error, but not with an agent that has none.
        let waits_for = match failure {
            Failure::Link(_) => return Err(failure),
            Failure::NoRunner(_) => None,
            Failure::Answer(..) => Some(Wait::Runner),
        };
        Ok(Report::Hindered(StartError { waits_for, message: failure.to_string() }))
    }

    /// Sends the start request of a run, and waits for the final outcome. The runner streams outcomes as lines of JSON.
    /// `on_answer` is called as soon as the runner has accepted the request.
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
            let frame = frame.map_err(Failure::broken)?;
            unread.extend(frame.into_data().unwrap_or_default());
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = unread.drain(..=end).collect();
                if line.trim_ascii().is_empty() {
                    continue;
                }
                let outcome: Outcome = serde_json::from_slice(&line).map_err(Failure::unreadable)?;
                if outcome.state.is_final() {
                    return Ok(outcome);
                }
            }
            if unread.len() > MAX_ANSWER {
                return Err(Failure::unreadable("a line is too long"));
            }
        }
        Err(Failure::broken("its answer has ended early"))
    }
}

/// Returns the author and the approver of a run, on whose behalf its requests are sent.
fn caller(run: &Run) -> Caller {
    Caller {
        user: run.by.clone(),
        groups: run.groups.clone(),
        approver: run.approved_by.clone(),
        pause: None,
    }
}
