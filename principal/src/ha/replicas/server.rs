//! Answers other principals: the list of agents that are connected here, and requests for these agents' clusters.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use tiphys_core::body::{self, Body};
use tiphys_core::process::{clock, tasks};
use tiphys_core::security::tls::ServerTls;
use tiphys_core::security::token::PrincipalToken;
use tiphys_model::{AgentName, headers};
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::{self, Limits, tunnel};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::link::{AGENTS_HOST, WITH_DORMANT};
use crate::endpoint::access::Access;
use crate::fleet::sessions::other_principals::{OPERATOR_HOST, OtherPrincipal};
use crate::fleet::sessions::remote_sessions::{DormantReport, Report, SessionReport, TunnelReport};
use crate::fleet::sessions::{Agent, Agents};
use crate::routing::pauses::PauseStatus;
use crate::servers::Principal;

/// The shortest time between two reports to another principal, in which changes gather. Each report compares all
/// agents, which would take too much CPU time if it were done for each of many that connect.
const REPORT_DELAY: Duration = Duration::from_millis(50);
/// A connection from another principal has room for the requests of this many agents that all use their limit at once.
const BUSY_AGENTS: u32 = 64;
/// How often the agents are compared without a notification, to find changes such as their progress in carrying out a pause.
const STATE_INTERVAL: Duration = Duration::from_secs(1);
/// [`REPORT_DELAY`] and [`STATE_INTERVAL`] suit a principal with about this many sessions.
const SESSIONS_PER_STEP: usize = 1000;
/// The largest factor by which those times grow with more sessions.
const MAX_STEPS: u32 = 10;

/// The times between two comparisons of the agents for another principal.
#[derive(Debug, PartialEq, Eq)]
struct Pace {
    /// The time in which changes gather.
    delay: Duration,
    /// The longest wait for a notification after `delay`.
    interval: Duration,
}

impl Pace {
    /// Returns the pace after a comparison of this many sessions. More sessions are compared less often, which bounds the CPU
    /// time. After a change the interval stays short, because others may follow, as while the agents carry out a pause.
    fn after(sessions: usize, has_changed: bool) -> Self {
        let steps = u32::try_from(sessions / SESSIONS_PER_STEP).unwrap_or(MAX_STEPS).clamp(1, MAX_STEPS);
        let interval = if has_changed { STATE_INTERVAL } else { STATE_INTERVAL * steps };
        Self { delay: REPORT_DELAY * steps, interval }
    }
}

/// Accepts connections from other principals, and serves each in a task of its own. Never returns.
pub(super) async fn serve(listener: TcpListener, tls: ServerTls, principal: &Arc<Principal>) {
    let mut incoming = transport::listen(listener, Some(tls), Limits::default());
    // Dropping this set closes the connections.
    let mut connections = JoinSet::new();
    loop {
        let connection = tokio::select! {
            connection = incoming.next() => connection,
            Some(_) = connections.join_next() => continue,
        };
        let server = PeerServer { principal: Arc::clone(principal), is_admitted: Arc::default() };
        let service = service_fn(move |request| {
            let server = server.clone();
            async move { Ok::<_, Infallible>(server.serve(request).await) }
        });
        connections.spawn(async move {
            if let Err(error) = tunnel::serve(Box::new(connection), BUSY_AGENTS, service).await {
                tracing::debug!(%error, "the connection of another principal broke");
            }
        });
    }
}

/// The handler of the requests on one connection from another principal.
#[derive(Clone)]
struct PeerServer {
    principal: Arc<Principal>,
    /// True once the other side has proven, with a token on this connection, that it is a principal of this control plane.
    is_admitted: Arc<AtomicBool>,
}

impl PeerServer {
    async fn serve(&self, request: Request<Incoming>) -> Response<Body> {
        self.answer(request).await.unwrap_or_else(Refusal::into_response)
    }

    /// Routes a request by its host name: to the stream of reports about agents, to the operator API, or to the feature
    /// that handles forwarded requests for one agent. The request for the reports carries the token that authenticates
    /// the whole connection, so it must come first.
    async fn answer(&self, mut request: Request<Incoming>) -> Result<Response<Body>, Refusal> {
        if request.uri().host() == Some(AGENTS_HOST) {
            self.admit(request.headers().get(AUTHORIZATION))?;
            let query = request.uri().query().unwrap_or_default();
            let with_dormant = query.split('&').any(|parameter| parameter == WITH_DORMANT);
            return Ok(Response::new(self.list_agents(with_dormant)));
        }
        if !self.is_admitted.load(Ordering::Relaxed) {
            return Err(refuse(StatusCode::UNAUTHORIZED, "the list of agents must be requested first"));
        }
        if request.uri().host() == Some(OPERATOR_HOST) {
            return Ok(self.ask_operator_api(request).await);
        }
        let agent = request.headers_mut().remove(headers::AGENT);
        let agent = self.find(agent.as_ref())?;
        let handler = request.uri().host().and_then(|host| self.principal.forwarded.get(host));
        let handler =
            handler.ok_or_else(|| refuse(StatusCode::NOT_FOUND, "this request is not supported here"))?;
        handler(Arc::clone(&self.principal), agent, request).await
    }

    /// Passes another principal's request to the operator API, without a further login. Only reads are allowed, which suffices:
    /// a command is given to one principal, and all of them read it from the API server.
    async fn ask_operator_api(&self, request: Request<Incoming>) -> Response<Body> {
        let mut request = request.map(axum::body::Body::new);
        request.extensions_mut().insert(OtherPrincipal);
        request.extensions_mut().insert(Access::everybody());
        self.principal.operator_api.clone().answer(request).await.map(body::boxed)
    }

    /// Verifies another principal's token, after which all requests on this connection are served.
    fn admit(&self, authorization: Option<&HeaderValue>) -> Result<(), Refusal> {
        let token = authorization.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let token = token.ok_or_else(|| refuse(StatusCode::UNAUTHORIZED, "there is no token"))?;
        let issuer = &self.principal.issuer;
        issuer
            .verify_of_principal(PrincipalToken::Access, token, clock::now())
            .map_err(|error| refuse(StatusCode::UNAUTHORIZED, error.to_string()))?;
        self.is_admitted.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn find(&self, name: Option<&HeaderValue>) -> Result<Arc<Agent>, Refusal> {
        let name = name.and_then(|name| AgentName::new(name.to_str().ok()?).ok());
        let name = name.ok_or_else(|| refuse(StatusCode::BAD_REQUEST, "the request names no agent"))?;
        let agent = self.principal.agents.get(&name);
        agent.ok_or_else(|| refuse(StatusCode::BAD_GATEWAY, format!("agent {name} is not connected here")))
    }

    /// Returns a streaming body with a line of JSON for each agent's session and tunnel here, followed by a line for
    /// each later change. If `with_dormant` is true, it includes the agents that wait here for the end of a shutdown.
    fn list_agents(&self, with_dormant: bool) -> Body {
        let (sender, lines) = mpsc::channel(1);
        let agents = Arc::clone(&self.principal.agents);
        let pauses = Arc::clone(&self.principal.pauses);
        let stop = self.principal.stop.clone();
        let mut changes = agents.routing_changes();
        let report = async move {
            let mut sent = AgentReports::default();
            loop {
                changes.borrow_and_update();
                let present = AgentReports::of(&agents, &*pauses);
                let lines = present.lines_since(&sent, with_dormant);
                let pace = Pace::after(present.sessions.len(), !lines.is_empty());
                sent = present;
                if !lines.is_empty() && sender.send(Bytes::from(lines)).await.is_err() {
                    return;
                }
                tokio::time::sleep(pace.delay).await;
                tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    changed = changes.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(pace.interval) => {}
                }
            }
        };
        tasks::spawn(async move { stop.run_until_cancelled(report).await });
        body::from_channel(lines)
    }
}

/// Everything that this principal reports to others about its agents, at one moment.
#[derive(Default)]
struct AgentReports {
    sessions: BTreeMap<AgentName, SessionReport>,
    tunnels: BTreeMap<AgentName, TunnelReport>,
    dormant: BTreeMap<AgentName, DormantReport>,
}

impl AgentReports {
    fn of(agents: &Agents, pauses: &dyn PauseStatus) -> Self {
        Self { sessions: pauses.session_reports(), tunnels: agents.tunnels(), dormant: agents.own_dormant() }
    }

    /// Returns the lines of JSON that bring a principal that knows `before` up to date.
    fn lines_since(&self, before: &Self, with_dormant: bool) -> Vec<u8> {
        let session_line = |report| Report::Session(Box::new(report));
        let ended = |report: SessionReport| SessionReport { number: None, ..report };
        let mut lines = changed_lines(&before.sessions, &self.sessions, session_line, ended);

        let closed = |report: TunnelReport| TunnelReport { is_open: false, ..report };
        lines.extend(changed_lines(&before.tunnels, &self.tunnels, Report::Tunnel, closed));

        if with_dormant {
            let woken = |report: DormantReport| DormantReport { is_dormant: false, ..report };
            lines.extend(changed_lines(&before.dormant, &self.dormant, Report::Dormant, woken));
        }
        lines
    }
}

/// Returns a line of JSON for each entry that differs between two maps, first for those that are gone. `end` turns the
/// last entry of an agent that is gone into one that says so, and `report` wraps an entry as a line.
fn changed_lines<T: Clone + PartialEq>(
    before: &BTreeMap<AgentName, T>,
    now: &BTreeMap<AgentName, T>,
    report: impl Fn(T) -> Report,
    end: impl Fn(T) -> T,
) -> Vec<u8> {
    let ended = before.iter().filter(|(agent, _)| !now.contains_key(*agent));
    let ended = ended.map(|(_, entry)| end(entry.clone()));
    let changed = now.iter().filter(|(agent, entry)| before.get(*agent) != Some(*entry));
    let changed = changed.map(|(_, entry)| entry.clone());
    let mut lines = Vec::new();
    for entry in ended.chain(changed) {
        if let Ok(line) = serde_json::to_vec(&report(entry)) {
            lines.extend(line);
            lines.push(b'\n');
        }
    }
    lines
}

fn refuse(code: StatusCode, message: impl Into<String>) -> Refusal {
    Refusal::new(code, "other_principal", message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pace_slows_with_thousands_of_sessions() {
        for (sessions, has_changed, delay_millis, interval_seconds) in [
            (0, false, 50, 1),
            (1_999, false, 50, 1),
            (5_000, false, 250, 5),
            (5_000, true, 250, 1),
            (20_000, false, 500, 10),
        ] {
            let expected = Pace {
                delay: Duration::from_millis(delay_millis),
                interval: Duration::from_secs(interval_seconds),
            };
            assert_eq!(Pace::after(sessions, has_changed), expected, "{sessions} {has_changed}");
        }
    }
}
