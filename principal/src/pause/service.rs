//! Tells agents their pauses without an event stream: agents that have shut down wait here for the end of the shutdown.

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::model::AgentName;
use tiphys_core::process::clock;
use tiphys_proto::control::control_server::{Control, ControlServer};
use tiphys_proto::control::{StateRequest, StateResponse};
use tiphys_sync::pause::{MAX_WITNESSED, Record, in_force};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::PauseController;
use crate::agents::authenticator::Authenticator;
use crate::agents::roster::Dormant;
use crate::pause::agent_pauses::{Pauses, document};

/// Time after which a request that waits is answered without a change, because proxies close silent connections.
const LONGEST_WAIT: Duration = Duration::from_secs(240);

pub(crate) struct ControlService {
    authenticator: Authenticator,
    fleet: Arc<PauseController>,
}

impl ControlService {
    pub(crate) fn server(authenticator: &Authenticator, fleet: &Arc<PauseController>) -> ControlServer<Self> {
        let service = Self { authenticator: authenticator.clone(), fleet: Arc::clone(fleet) };
        ControlServer::new(service).max_decoding_message_size(256 * 1024)
    }
}

/// Counts an agent as dormant while its request waits.
struct Waiting<'a>(&'a PauseController, AgentName);

impl<'a> Waiting<'a> {
    fn new(fleet: &'a PauseController, agent: AgentName, may_deploy: bool) -> Self {
        let mut dormant = fleet.agents.dormant.lock();
        let entry = dormant.entry(agent.clone()).or_default();
        *entry = Dormant { requests: entry.requests + 1, may_deploy };
        Self(fleet, agent)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut dormant = self.0.agents.dormant.lock();
        match dormant.get_mut(&self.1) {
            Some(entry) if entry.requests > 1 => entry.requests -= 1,
            _ => _ = dormant.remove(&self.1),
        }
    }
}

#[tonic::async_trait]
impl Control for ControlService {
    async fn state(&self, request: Request<StateRequest>) -> Result<Response<StateResponse>, Status> {
        let agent = self.authenticator.identify(&request)?.agent;
        let StateRequest { known, wait, witnessed, may_deploy } = request.into_inner();
        let mut witnessed: Vec<Record> = match witnessed.as_str() {
            "" => Vec::new(),
            text => serde_json::from_str(text).map_err(|_| Status::invalid_argument("unreadable pauses"))?,
        };
        witnessed.truncate(MAX_WITNESSED);
        let _waiting = wait.then(|| Waiting::new(&self.fleet, agent.clone(), may_deploy));
        let end = Instant::now() + LONGEST_WAIT;
        let mut changes = self.fleet.changed.subscribe();
        loop {
            let now = clock::now();
            let standing = self.fleet.standing(&self.fleet.log.read(), &agent, &witnessed, now).concat();
            let pauses = in_force(&standing, now);
            // An agent without a stream has shut down already.
            let connected = self.fleet.agents.get(&agent).filter(|agent| agent.connected_since().is_some());
            let is_releasing =
                connected.as_ref().is_some_and(|agent| agent.state::<Pauses>().releasing().is_some());
            let may_shut_down = !connected.is_some_and(|agent| agent.state::<Pauses>().awaits_shutdown());
            let versions =
                [&standing, &pauses].map(|list| list.iter().map(|it| it.version).collect::<Vec<_>>());
            // Never empty, so that a first request is always answered.
            let tag = format!("{versions:?} {may_shut_down} {is_releasing}");
            let is_known = tag == known;
            if !is_known || !wait || Instant::now() >= end {
                let state = match is_known {
                    true => String::new(),
                    false => {
                        document(standing.iter(), pauses.iter(), may_shut_down, is_releasing).to_string()
                    }
                };
                return Ok(Response::new(StateResponse { tag, state }));
            }
            let next = Instant::now() + self.fleet.next_check(now);
            tokio::select! {
                biased;
                // The agent goes on to another principal or site.
                () = self.fleet.ended.cancelled() => return Err(Status::unavailable("this principal stops")),
                // The sender lives as long as the fleet.
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(next.min(end)) => {}
            }
        }
    }
}
