//! Fleet control: stops writing while the fleet is paused, and ends when it is shut down.
//!
//! The principal sends the pauses on the event stream, or the agent asks for them. Pauses that are set at this agent are
//! told to the principal, which treats them like those of the fleet.

mod apply;
mod client;
mod config_map;
pub(crate) mod follower;
pub(crate) mod pages;
mod stored;
mod topic;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_core::process::readiness::{Condition, Readiness};
use tiphys_sync::pause::{Command, Invalid, MAX_WITNESSED, RELEASE_TIME, Record, Request};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use self::apply::Cluster;

/// Time for the principal to say that it has held changes, after the end of a pause of this agent.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// How this agent takes part in fleet control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PauseSettings {
    /// False: pauses do not concern this agent.
    pub is_enabled: bool,
    /// Ask for pauses at this interval, instead of getting them on the event stream.
    pub polling: Option<Duration>,
    /// The agent is not ready during a pause.
    pub fails_readiness: bool,
    /// An autonomous agent stops its cluster's Argo CD during a pause, as managed ones do.
    pub freezes: bool,
}

impl Default for PauseSettings {
    fn default() -> Self {
        Self { is_enabled: true, polling: None, fails_readiness: true, freezes: false }
    }
}

/// The end of an agent by a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shutdown {
    /// The process should end.
    Now,
    /// The shutdown had begun before this agent, which waits for its end.
    Before,
}

#[derive(Clone, Debug, Default)]
struct State {
    /// Pauses of the fleet, including those whose schedule has not begun.
    fleet: Vec<Record>,
    /// `fleet` comes from a principal, or from the cluster's ConfigMap. Otherwise it has what the sync windows tell.
    is_known: bool,
    /// The windows of pauses that have ended stay closed until then, unless the principal has sent their held changes earlier.
    releasing_until: Option<Instant>,
    /// Nothing deploys on the cluster that the present pauses should stop.
    is_drained: bool,
    /// At the last look, Argo CD had AppProjects without the windows, or may have had.
    may_deploy: bool,
    /// Those set at this agent, which are lost when it ends.
    local: Vec<Record>,
    /// Versions in the first state that the principal has sent.
    first: Option<Vec<u64>>,
    /// The ConfigMap for this agent has been read, or cannot be.
    is_map_read: bool,
    /// The principal understands messages about pauses.
    is_supported: bool,
    shutdown: Option<Shutdown>,
}

impl State {
    /// The pauses that only sync windows tell of, and that a principal's answer lacks.
    fn ended_windows<'a>(&'a self, answer: &'a [Record]) -> impl Iterator<Item = &'a Record> {
        self.fleet
            .iter()
            .filter(|pause| !self.is_known && answer.iter().all(|it| it.version != pause.version))
    }

    /// The last pauses of the fleet, for a principal whose log may have lost them.
    fn witnessed(&self) -> &[Record] {
        if self.is_known { &self.fleet[self.fleet.len().saturating_sub(MAX_WITNESSED)..] } else { &[] }
    }
}

/// The pauses of this agent. Clones share them.
#[derive(Clone, Debug)]
pub struct PauseState {
    settings: PauseSettings,
    state: Arc<Mutex<State>>,
    /// A watch channel of tokio would wake its receivers in random order.
    changed: Arc<Notify>,
    readiness: Readiness,
    condition: Arc<Condition>,
    /// Ends the wait of an agent that has shut down.
    awake: CancellationToken,
    /// Cancelled when the pauses from before the start are in force again.
    applied: CancellationToken,
}

/// The state of the fleet, as the principal sends it.
#[derive(Debug, Deserialize)]
pub(crate) struct FleetState {
    /// Those in force.
    pauses: Vec<Record>,
    /// With schedules; missing from principals of earlier releases.
    standing: Option<Vec<Record>>,
    #[serde(default)]
    shutdown: bool,
    /// A pause has ended, and its held changes are on their way.
    #[serde(default)]
    is_releasing: bool,
}

fn versions(pauses: &[Record]) -> Vec<u64> {
    pauses.iter().map(|pause| pause.version).collect()
}

impl PauseState {
    pub(crate) fn new(settings: PauseSettings) -> Self {
        let readiness = Readiness::new();
        let condition = readiness.condition("fleet", "starting");
        condition.ready();
        Self {
            settings,
            state: Arc::default(),
            changed: Arc::default(),
            readiness,
            condition: Arc::new(condition),
            awake: CancellationToken::new(),
            applied: CancellationToken::new(),
        }
    }

    /// Not ready while the fleet is paused.
    pub(crate) fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        state.is_drained = false;
        let own = state.local.len();
        let result = change(&mut state);
        if state.local.len() < own && state.is_supported {
            state.releasing_until = state.releasing_until.max(Some(Instant::now() + ANSWER_TIME));
        }
        drop(state);
        self.changed.notify_waiters();
        result
    }

    pub(crate) fn set(&self, fleet: FleetState) {
        for pause in &fleet.pauses {
            tracing::info!(version = pause.version, reason = pause.reason, "the fleet is paused");
        }
        self.change(|state| {
            // The principal can send the pause first, and then that it is a shutdown.
            let first = state.first.get_or_insert_with(|| versions(&fleet.pauses));
            if fleet.shutdown && state.shutdown.is_none() {
                let is_old = fleet.pauses.iter().all(|pause| first.contains(&pause.version));
                state.shutdown = Some(if is_old { Shutdown::Before } else { Shutdown::Now });
            }
            state.releasing_until = fleet.is_releasing.then(|| Instant::now() + RELEASE_TIME);
            let standing = fleet.standing.unwrap_or(fleet.pauses);
            for Record { version, reason, .. } in state.ended_windows(&standing) {
                tracing::warn!(
                    version,
                    reason,
                    "a pause ends that only the sync windows tell of; if nobody has resumed it, the fleet's log has lost it: pause again"
                );
            }
            (state.fleet, state.is_known) = (standing, true);
        });
    }

    /// A principal without fleet control never ends a pause.
    fn set_supported(&self, is_supported: bool) {
        self.change(|state| {
            state.is_supported = is_supported;
            if !is_supported && self.settings.polling.is_none() {
                (state.fleet, state.is_known) = (Vec::new(), true);
            }
        });
    }

    /// A command for this agent alone. It can add a pause to those of the fleet, and end only its own.
    fn command(&self, command: Command, request: Request) -> Result<(), Invalid> {
        let now = clock::now();
        self.change(|state| {
            let record = request.check(command, &state.local, now)?;
            match command {
                Command::Running if state.local.iter().all(|pause| pause.name != record.name) => {
                    return Err(Invalid::NoSuchPause(record.name));
                }
                Command::Running => state.local.retain(|pause| pause.name != record.name),
                Command::Shutdown => state.shutdown = Some(Shutdown::Now),
                Command::Pause | Command::Pass => state.local.push(record),
            }
            Ok(())
        })
    }

    /// Wakes an agent that has shut down. Otherwise ends the fleet's pauses here, until a principal tells them again.
    fn override_pauses(&self) {
        if self.is_dormant() {
            return self.awake.cancel();
        }
        let now = clock::now();
        self.change(|state| {
            state.fleet.retain(|pause| !pause.is_paused(now));
            state.releasing_until = None;
        });
    }

    /// Pauses this agent, or ends that pause. For signals.
    pub fn pause_locally(&self, is_paused: bool, reason: &str) {
        let command = if is_paused { Command::Pause } else { Command::Running };
        let request = Request { reason: reason.to_owned(), ..Request::default() };
        match self.command(command, request) {
            Ok(()) => tracing::info!(command = command.as_str(), reason, "command to this agent"),
            Err(error) => tracing::warn!(%error, reason, "the command to this agent has no effect"),
        }
    }

    fn pauses(&self, now: Timestamp) -> Vec<Record> {
        let state = self.state.lock();
        state.fleet.iter().chain(&state.local).filter(|pause| pause.is_paused(now)).cloned().collect()
    }

    /// The reason of a pause that is in force.
    pub fn pause_reason(&self) -> Option<String> {
        self.pauses(clock::now()).pop().map(|pause| pause.reason)
    }

    /// The agent has no session, and waits for the end of a shutdown.
    pub fn is_dormant(&self) -> bool {
        self.state.lock().shutdown == Some(Shutdown::Before)
    }

    /// Waits for a shutdown.
    pub(crate) async fn shut_down(&self) -> Shutdown {
        self.wait_for(|state| state.shutdown).await
    }

    async fn wait_for<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = find(&self.state.lock()) {
                return found;
            }
            changed.await;
        }
    }

    fn describe(&self) -> Value {
        let now = clock::now();
        let pauses = self.pauses(now);
        let state = self.state.lock();
        let newest = pauses.last();
        let is_dormant = state.shutdown == Some(Shutdown::Before);
        let command = match (newest, is_dormant) {
            (_, true) => Command::Shutdown,
            (Some(_), _) => Command::Pause,
            (None, _) => Command::Running,
        };
        json!({
            "command": command,
            "version": state.fleet.iter().map(|pause| pause.version).max().unwrap_or_default(),
            "source": if pauses.iter().any(|pause| state.local.contains(pause)) { "local" } else { "fleet" },
            "state": if is_dormant { "dormant" } else if pauses.is_empty() { "running" } else { "paused" },
            "watch_mode": match self.settings.polling {
                Some(_) => Some("polling"),
                None => state.first.is_some().then_some("change_streams"),
            },
            "drained": is_dormant || (state.is_drained && !pauses.is_empty()),
            "since": newest.map(|pause| pause.timestamp),
            "reason": newest.map(|pause| &pause.reason),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unstored_pauses_end_with_warning() {
        let pause = |version| Record { version, ..Record::new(Command::Pause, Timestamp::UNIX_EPOCH) };
        let ended = |is_known| {
            let state = State { fleet: vec![pause(1), pause(2)], is_known, ..State::default() };
            state.ended_windows(&[pause(2)]).map(|it| it.version).collect::<Vec<_>>()
        };
        assert_eq!([ended(false), ended(true)], [vec![1], vec![]]);
    }
}
