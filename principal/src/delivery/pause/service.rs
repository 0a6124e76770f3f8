//! The gRPC service through which agents ask for their pauses without an event stream. An agent that has shut down
//! long-polls here until the shutdown ends.

use std::sync::Arc;

use jiff::Timestamp;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::timing::PAUSE_LONG_POLL;
use tiphys_proto::control::control_server::{Control, ControlServer};
use tiphys_proto::control::{StateRequest, StateResponse};
use tiphys_rules::pause::{MAX_WITNESSED, Record, in_force};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::PauseController;
use crate::delivery::pause::agent_pauses::{FleetPauses, Pauses, document};
use crate::fleet::admission::authenticator::Authenticator;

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

/// A guard that counts an agent as dormant, that is, shut down and waiting for a resume, while its long poll is open.
struct DormantGuard<'a> {
    fleet: &'a PauseController,
    agent: AgentName,
}

impl<'a> DormantGuard<'a> {
    fn new(fleet: &'a PauseController, agent: AgentName, may_deploy: bool) -> Self {
        fleet.agents.begin_dormant(agent.clone(), may_deploy);
        Self { fleet, agent }
    }
}

impl Drop for DormantGuard<'_> {
    fn drop(&mut self) {
        self.fleet.agents.end_dormant(&self.agent);
    }
}

/// The fleet's pauses for one agent at one moment, as the service answers them.
struct AgentPauses {
    /// All pauses for the agent, including those whose schedule has not begun.
    standing: Vec<Record>,
    in_force: Vec<Record>,
    /// False while a connected agent still has to close its sync windows before it shuts down.
    may_shut_down: bool,
    /// Whether the agent has to keep its sync windows closed, because the changes that a pause held are still being sent.
    is_releasing: bool,
}

impl AgentPauses {
    /// Computes the answer for an agent that says it follows the pauses `witnessed`.
    fn new(fleet: &PauseController, agent: &AgentName, witnessed: &[Record], now: Timestamp) -> Self {
        let FleetPauses { logged, unlogged } = fleet.standing(&fleet.log.read(), agent, witnessed, now);
        let standing = [logged, unlogged].concat();
        let in_force = in_force(&standing, now);

        // An agent without a stream has shut down already, so it has nothing to wait for.
        let connected = fleet.agents.get(agent).filter(|agent| agent.connected_since().is_some());
        let is_releasing =
            connected.as_ref().is_some_and(|agent| agent.state::<Pauses>().releasing().is_some());
        let may_shut_down = !connected.is_some_and(|agent| agent.state::<Pauses>().awaits_shutdown());
        Self { standing, in_force, may_shut_down, is_releasing }
    }

    /// Returns a text that changes whenever the answer does, like an ETag. It is never empty, so that an agent's first
    /// request is always answered.
    fn tag(&self) -> String {
        let versions_of = |pauses: &[Record]| pauses.iter().map(|pause| pause.version).collect::<Vec<_>>();
        let versions = [versions_of(&self.standing), versions_of(&self.in_force)];
        format!("{versions:?} {} {}", self.may_shut_down, self.is_releasing)
    }

    fn to_json(&self) -> String {
        document(self.standing.iter(), self.in_force.iter(), self.may_shut_down, self.is_releasing)
            .to_string()
    }
}

#[tonic::async_trait]
impl Control for ControlService {
    /// Answers with the agent's pauses and their tag. If the agent knows that tag already, the answer has no body, and
    /// a request with `wait` is first kept open until the pauses change or [`PAUSE_LONG_POLL`] has passed.
    async fn state(&self, request: Request<StateRequest>) -> Result<Response<StateResponse>, Status> {
        let agent = self.authenticator.identify(&request)?.agent;
        let StateRequest { known, wait, witnessed, may_deploy } = request.into_inner();
        let mut witnessed: Vec<Record> = match witnessed.as_str() {
            "" => Vec::new(),
            text => serde_json::from_str(text).map_err(|_| Status::invalid_argument("unreadable pauses"))?,
        };
        witnessed.truncate(MAX_WITNESSED);

        let _dormant = wait.then(|| DormantGuard::new(&self.fleet, agent.clone(), may_deploy));
        let end = Instant::now() + PAUSE_LONG_POLL;
        let mut changes = self.fleet.changed.subscribe();
        loop {
            let now = clock::now();
            let answer = AgentPauses::new(&self.fleet, &agent, &witnessed, now);
            let tag = answer.tag();
            if tag != known {
                return Ok(Response::new(StateResponse { tag, state: answer.to_json() }));
            }
            if !wait || Instant::now() >= end {
                return Ok(Response::new(StateResponse { tag, state: String::new() }));
            }

            let next = Instant::now() + self.fleet.next_check(now);
            tokio::select! {
                biased;
                // This error makes the agent go on to another principal or site.
                () = self.fleet.ended.cancelled() => return Err(Status::unavailable("this principal stops")),
                // This cannot fail, because the sender belongs to the controller.
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(next.min(end)) => {}
            }
        }
    }
}
