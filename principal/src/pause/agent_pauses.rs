//! The pauses of the fleet that are in force for one agent.

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tiphys_core::model::{Mode, Object};
use tiphys_sync::pause::{self, Command, Depth, Details, MAX_WITNESSED, Record, Unfinished};
use tiphys_sync::protocol::outbox::Outbox;
use tiphys_sync::session::features::Feature;

use crate::agents::Agent;
use crate::agents::remote_sessions::PauseReport;
use crate::agents::roster::AgentState;

/// Pauses that an agent may set itself.
const MAX_LOCAL: usize = 16;

pub(crate) fn state_of(agent: &Agent) -> AgentState {
    let pauses = agent.state::<Pauses>();
    if agent.has(Feature::NoControl) {
        return AgentState::OptedOut;
    }
    let is_paused = !pauses.get().is_empty();
    if agent.connected_since().is_none() {
        let Some(remote) = agent.remote_session() else { return AgentState::Away };
        // The other principal has not reported a pause yet, or hangs.
        let is_outdated = match remote.pauses {
            Some(reported) => pauses.0.lock().logged().any(|pause| !reported.contains(&pause.version)),
            None => remote.state == AgentState::Running && is_paused,
        };
        return if is_outdated { AgentState::Pausing } else { remote.state };
    }
    if !is_paused {
        return AgentState::Running;
    }
    let is_sending = agent.outbox.read(Outbox::has_in_flight);
    let answers = agent.has(Feature::Control);
    let state = pauses.0.lock();
    let is_finished = state.unfinished().is_some_and(|it| it.is_empty());
    match agent.mode {
        _ if answers && !state.is_confirmed() => AgentState::Pausing,
        Mode::Autonomous if state.reported.is_none() => AgentState::Advisory,
        _ if is_sending || !is_finished => AgentState::Pausing,
        _ if answers => AgentState::Paused,
        _ => AgentState::Held,
    }
}

/// An agent's part in a pause, for other principals.
pub(crate) fn report(agent: &Agent) -> PauseReport {
    // Before the state, which must not be older than they are.
    let pauses = agent.state::<Pauses>().get().iter().map(|pause| pause.version).collect();
    (pauses, state_of(agent), details(agent))
}

/// The facts that operators need about an agent besides its state.
pub(crate) fn details(agent: &Agent) -> Details {
    let is_connected = agent.connected_since().is_some();
    if let (false, Some(session)) = (is_connected, agent.remote_session()) {
        return session.details;
    }
    let (pauses, cluster_problem) = (agent.state::<Pauses>(), agent.cluster_problem());
    let state = pauses.0.lock();
    let unlogged_pauses = state.unlogged.iter().map(Into::into).collect();
    let mut unfinished = state.unfinished().unwrap_or_default();
    // Their end is not reported.
    unfinished.syncs.retain(|_| is_connected);
    let may_deploy = state.has_selector && !state.in_force.is_empty();
    let agent_pauses =
        state.unlogged.iter().chain(&state.local).filter(|pause| state.in_force.contains(pause));
    // Reports to other principals have a limited length.
    let agent_pauses = agent_pauses.take(Unfinished::MAX).map(Record::shortened).collect();
    Details { unfinished, unlogged_pauses, agent_pauses, may_deploy, cluster_problem }
}

#[derive(Debug, Default)]
pub(crate) struct Pauses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Including those whose schedule has not begun.
    standing: Vec<Record>,
    in_force: Vec<Record>,
    /// Pauses that were set at the agent itself.
    local: Vec<Record>,
    /// Versions that the agent has confirmed on its present stream; `None` before its first answer.
    confirmed: Option<Vec<u64>>,
    /// Pauses of the fleet that the agent says it follows.
    witnessed: Vec<Record>,
    /// Those of them that count although the log lacks them.
    unlogged: Vec<Record>,
    /// `standing` takes into account an answer on the present stream.
    is_heard: bool,
    /// From an agent that stops its Argo CD itself.
    reported: Option<Unfinished>,
    /// For other agents: the AppProjects of their Applications that they do not get. `None` until that is computed for the
    /// present pauses.
    unsent: Option<Unfinished>,
    is_polling: bool,
    has_selector: bool,
    /// Since then, the changes that a pause has held are being sent.
    releasing: Option<Timestamp>,
    /// The sync windows on the cluster are closed, so the agent may end.
    may_shut_down: bool,
}

impl State {
    fn of_fleet<'a>(&'a self, pauses: &'a [Record]) -> impl Iterator<Item = &'a Record> {
        pauses.iter().filter(|pause| !self.local.contains(pause))
    }

    /// The pauses in force that come from the log, which all principals read.
    fn logged(&self) -> impl Iterator<Item = &Record> {
        self.of_fleet(&self.in_force).filter(|pause| !self.unlogged.contains(pause))
    }

    /// True if the agent has confirmed all its pauses.
    fn is_confirmed(&self) -> bool {
        let has_all =
            |confirmed: &Vec<u64>| self.of_fleet(&self.in_force).all(|it| confirmed.contains(&it.version));
        self.confirmed.as_ref().is_some_and(has_all)
    }

    /// `None` if it is not known yet.
    fn unfinished(&self) -> Option<Unfinished> {
        if self.in_force.iter().all(|pause| pause.depth == Depth::Agents) {
            return Some(Unfinished::default());
        }
        self.reported.as_ref().or(self.unsent.as_ref()).cloned()
    }

    fn is_shutdown(&self) -> bool {
        self.in_force.iter().any(|pause| pause.command == Command::Shutdown)
    }
}

/// An agent's answer to its pauses.
#[derive(Debug, Deserialize)]
pub(crate) struct Confirmation {
    /// The newest pause that it follows.
    version: u64,
    /// All that it follows; missing from agents of earlier releases.
    versions: Option<Vec<u64>>,
    /// Pauses that were set at the agent itself.
    #[serde(default)]
    local: Vec<Record>,
    /// The last pauses of the fleet that it follows.
    #[serde(default)]
    witnessed: Vec<Record>,
    /// Missing if the agent does not stop its Argo CD itself.
    unfinished: Option<Unfinished>,
    #[serde(default)]
    is_polling: bool,
    /// A label selector may hide Applications from it.
    #[serde(default)]
    has_selector: bool,
}

impl Pauses {
    /// Those in force.
    pub(crate) fn get(&self) -> Vec<Record> {
        self.0.lock().in_force.clone()
    }

    /// Sets those of the fleet. `select` gets the pauses that the agent follows, and returns those of the log and the unlogged
    /// ones. Returns true if any have changed.
    pub(crate) fn set(&self, select: impl FnOnce(&[Record]) -> [Vec<Record>; 2], now: Timestamp) -> bool {
        let mut state = self.0.lock();
        let [mut standing, unlogged] = select(&state.witnessed);
        state.unlogged = unlogged;
        state.is_heard = state.confirmed.is_some();
        standing.extend(state.unlogged.iter().chain(&state.local).cloned());
        let in_force = pause::in_force(&standing, now);
        let is_new = state.standing != standing || state.in_force != in_force;
        // The agent may have been away at the end.
        let was_paused =
            !state.in_force.is_empty() || state.witnessed.iter().any(|pause| !standing.contains(pause));
        let is_ending = was_paused && in_force.is_empty() && state.reported.is_some();
        state.releasing =
            state.releasing.or_else(|| is_ending.then_some(now)).filter(|_| in_force.is_empty());
        state.standing = standing;
        state.in_force = in_force;
        state.may_shut_down &= state.is_shutdown();
        state.unsent.take_if(|_| is_new);
        is_new
    }

    /// A stream opens. An agent that does not answer cannot tell when its own pauses end.
    pub(crate) fn on_connect(&self, answers: bool) {
        let mut state = self.0.lock();
        (state.confirmed, state.is_heard, state.reported) = (None, false, None);
        if !answers {
            state.local.clear();
            state.witnessed.clear();
        }
    }

    /// The pauses take into account what the agent has said on its present stream.
    pub(crate) fn is_heard(&self) -> bool {
        self.0.lock().is_heard
    }

    pub(crate) fn confirm(&self, answer: Confirmation) {
        let Confirmation {
            version,
            versions,
            mut local,
            mut witnessed,
            unfinished,
            is_polling,
            has_selector,
        } = answer;
        local.truncate(MAX_LOCAL);
        witnessed.truncate(MAX_WITNESSED);
        let mut state = self.0.lock();
        let known = state.of_fleet(&state.in_force).map(|pause| pause.version);
        let versions = versions.unwrap_or_else(|| known.filter(|known| *known <= version).collect());
        (state.confirmed, state.has_selector) = (Some(versions), has_selector);
        state.reported = unfinished.map(|it| Unfinished::of(it.open_projects, it.syncs));
        (state.local, state.witnessed, state.is_polling) = (local, witnessed, is_polling);
    }

    /// Sets the AppProjects that the agent's Applications use and that it does not get.
    pub(crate) fn set_unsent<'a>(&self, projects: impl IntoIterator<Item = &'a str>) {
        self.0.lock().unsent = Some(Unfinished::of(projects, []));
    }

    /// True if only the AppProjects that the principal sends stop Argo CD, and they may not suffice.
    pub(crate) fn may_have_unsent(&self) -> bool {
        let state = self.0.lock();
        state.reported.is_none() && state.unfinished().is_none_or(|it| !it.is_empty())
    }

    /// The agent asks for its pauses at an interval.
    pub(crate) fn is_polling(&self) -> bool {
        self.0.lock().is_polling
    }

    /// True if the agent has confirmed its pauses, and reports nothing that still deploys.
    pub(crate) fn is_finished(&self) -> bool {
        let state = self.0.lock();
        state.is_confirmed() && state.reported.as_ref().is_none_or(Unfinished::is_empty)
    }

    /// Since when the agent keeps its sync windows closed for the changes that a pause has held.
    pub(crate) fn releasing(&self) -> Option<Timestamp> {
        self.0.lock().releasing
    }

    pub(crate) fn end_release(&self) {
        self.0.lock().releasing = None;
    }

    /// The agent has to shut down, but has not been told so.
    pub(crate) fn awaits_shutdown(&self) -> bool {
        let state = self.0.lock();
        state.is_shutdown() && !state.may_shut_down
    }

    /// Call when the sync windows on the cluster are closed: nobody closes them after the agent has ended.
    pub(crate) fn allow_shutdown(&self) {
        self.0.lock().may_shut_down = true;
    }

    /// Changes through the resource proxy are refused.
    pub(crate) fn is_strict(&self) -> bool {
        self.0.lock().in_force.iter().any(|pause| pause.strict)
    }

    /// Closes the sync windows of an AppProject for the agent. `adds_own`: it does that itself for its own pauses, so that it
    /// can end them without a principal.
    pub(crate) fn close_windows(&self, project: &mut Object, adds_own: bool) {
        if let Some(spec) = project.data.get_mut("spec") {
            let state = self.0.lock();
            let pauses = state.standing.iter().filter(|pause| !(adds_own && state.local.contains(pause)));
            pause::add_windows(spec, &pauses.cloned().collect::<Vec<_>>());
        }
    }

    /// The message that tells the agent the fleet's pauses. Its own ones are left out, so that they end even if the
    /// principal is lost.
    pub(crate) fn document(&self) -> Value {
        let state = self.0.lock();
        let (standing, in_force) = (state.of_fleet(&state.standing), state.of_fleet(&state.in_force));
        document(standing, in_force, state.may_shut_down, state.releasing.is_some())
    }
}

/// Agents of earlier releases know neither schedules nor shutdowns, so they get plain pauses, and a separate field.
pub(crate) fn document<'a>(
    standing: impl Iterator<Item = &'a Record>,
    in_force: impl Iterator<Item = &'a Record>,
    may_shut_down: bool,
    is_releasing: bool,
) -> Value {
    let mut is_shutdown = false;
    let as_pause = |pause: &Record| {
        is_shutdown |= pause.command == Command::Shutdown;
        Record { command: Command::Pause, schedule: None, ..pause.clone() }
    };
    let pauses: Vec<Record> = in_force.map(as_pause).collect();
    json!({ "pauses": pauses, "standing": standing.collect::<Vec<_>>(), "shutdown": is_shutdown && may_shut_down, "is_releasing": is_releasing })
}
