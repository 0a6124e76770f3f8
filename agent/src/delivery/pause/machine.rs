//! Decides how this cluster follows the pauses. This module does no I/O and reads no clock.
//!
//! Argo CD is "stopped" while a pause blocks its syncs with `deny` sync windows, which are then "closed". Its pods keep running.
//!
//! The work is done in passes. A pass begins when the pauses change or a timer ends, and goes through these stages. It
//! skips those that it does not need.
//!
//! ```text
//! CheckingCopies ─▶ ReadingStored ─▶ PreparingWrite ─▶ Writing ─▶ CheckingWatches ─▶ ResettingHaltedSyncs
//!                                                                                          │
//!                                                          Sleeping ◀─ MeasuringProgress ◀─┘
//! ```
//!
//! [`PauseMachine::step`] takes the result of one [`Stage`], and returns the next stage. The loop in `apply.rs` carries the
//! stages out.

#[cfg(test)]
mod tests;

use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::text::with_cause;
use tiphys_rules::pause::acknowledgement::Acknowledgement;
use tiphys_rules::pause::{self, Depth, Record, Unfinished};
use tokio::time::Instant;

use super::stored::{CHECK_INTERVAL, WriteOutcome};
use super::{KnownPauses, PauseSettings};

/// The first delay between two checks of the cluster while Argo CD's syncs are blocked, or a write of the ConfigMap with the
/// pauses is outstanding. It doubles with each check.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(10);
/// The limit up to which [`FIRST_POLL_DELAY`] doubles.
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);
/// The delay between two checks of a cluster that has no pauses.
const IDLE_DELAY: Duration = Duration::from_secs(3600);

/// The facts about this agent that stay the same as long as it runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) settings: PauseSettings,
    /// A pause blocks the syncs of this cluster's Argo CD with sync windows. This holds for managed agents, and for autonomous
    /// ones that have opted in, unless fleet control is turned off.
    pub(super) stops_argocd: bool,
    /// The agent has a label selector, which may hide AppProjects from it.
    pub(super) has_selector: bool,
}

/// The traces of earlier pauses that the agent has found on its cluster at the start.
#[derive(Debug)]
pub(super) struct Restored {
    /// The pauses in the agent's ConfigMap. The list is empty if the ConfigMap is missing.
    pub(super) stored: Vec<Record>,
    /// When the ConfigMap was read.
    pub(super) read_at: Instant,
    /// The ConfigMap was missing, and the pauses were read from the sync windows of the AppProjects instead.
    pub(super) is_from_windows: bool,
    /// No pause is active, but one may just have ended, so that Argo CD still needs refreshes to go on with its syncs. The signs
    /// of that are its sync windows, a stored schedule or expired pause, and a recent change of the stored pauses.
    pub(super) was_stopped: bool,
}

/// The states of a pass, which is one run of applying the pauses to the cluster. Each names the I/O that the state machine waits
/// for, and the [`Observation`] that ends it. "The ConfigMap" is the one in which the agent stores the fleet's pauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Looks for copies of AppProjects. They show that a managed cluster's agent was started in the wrong mode, and must not
    /// open the sync windows. Ends with [`Observation::Copies`].
    CheckingCopies,
    /// Reads the agent's ConfigMap again, because it may have been deleted or edited. Ends with
    /// [`Observation::StoredPauses`], or with [`Observation::Replaced`].
    ReadingStored,
    /// The ConfigMap is outdated. Looks at the cluster, to decide whether a write that was refused is worth another attempt.
    /// Ends with [`Observation::ProgressBeforeWrite`].
    PreparingWrite,
    /// Writes [`PauseMachine::fleet_pauses`] into the ConfigMap. Ends with [`Observation::Written`].
    Writing,
    /// The agent may not write the ConfigMap. Checks whether its watches still work. Ends with [`Observation::Watches`].
    CheckingWatches,
    /// Argo CD has just been stopped. Overwrites its messages that a sync is halted, which may be from an earlier sync
    /// window. Ends with [`Observation::HaltedSyncsReset`].
    ResettingHaltedSyncs,
    /// Looks for syncs and AppProjects that the pauses have not stopped yet. Ends with [`Observation::Progress`].
    MeasuringProgress,
    /// The pass is over. The next one begins with [`Observation::Pauses`], after this delay or when the pauses change.
    Sleeping(Duration),
}

/// The result of a [`Stage`].
#[derive(Debug)]
pub(super) enum Observation {
    /// Begins a pass with a snapshot of the pauses, which was taken at `now`. `has_changed` is true if a change has ended the
    /// sleep, and not the timer.
    Pauses { known: KnownPauses, now: Timestamp, has_changed: bool },
    /// Tells whether any AppProject on the cluster is a copy of one at the control plane.
    Copies { exist: bool },
    /// Has the pauses in the ConfigMap, or `None` if the read has failed or timed out.
    StoredPauses(Option<Vec<Record>>),
    /// The ConfigMap was not read, because another replica of this agent is connected and maintains it.
    Replaced,
    /// Tells whether, before the write, the AppProjects had the pauses' sync windows and no sync could still change the cluster.
    ProgressBeforeWrite { is_drained: bool },
    /// Tells how the write of the ConfigMap has ended.
    Written(WriteOutcome),
    /// Tells whether the watches of both Applications and AppProjects are open.
    Watches { are_current: bool },
    /// Tells whether all messages about halted syncs were overwritten.
    HaltedSyncsReset { is_complete: bool },
    /// Lists the syncs and AppProjects that the pauses have not stopped yet.
    Progress(Unfinished),
}

/// An action that neither waits nor fails, so the pause state machine needs no result of it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Gives the reconciler the unexpired pauses and schedules. While one is active, it reverts local changes only in
    /// AppProjects.
    SetPauses(Vec<Record>),
    /// Gives all AppProjects the sync windows of these pauses, and removes those of other pauses.
    SetWindows(Vec<Record>),
    /// Tells the rest of the agent that a pause now blocks the syncs of this cluster's Argo CD (true), or no longer does (false).
    AnnounceStop { is_stopped: bool },
    /// Logs that these pauses are no longer active.
    LogEnd(Vec<Record>),
    /// Lets the readiness check pass.
    SetReady,
    /// Fails the readiness check with this reason.
    SetNotReady(String),
    /// Lets the agent's start go on, because the pauses from before the start are in force again.
    MarkApplied,
    /// Stores whether the pauses have stopped all syncs of Argo CD, and whether an AppProject may lack their sync windows. The
    /// agent's state page and its polling requests read both from [`KnownPauses`].
    RecordProgress { is_drained: bool, may_deploy: bool },
    /// Sends this message to the principal.
    Acknowledge(Acknowledgement),
}

/// The decision of one step: carry out `effects` in their order, and then enter the stage `next`.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) effects: Vec<Effect>,
    pub(super) next: Stage,
}

/// The circumstances of one write of the ConfigMap. A refused write is repeated when they change.
#[derive(Debug, PartialEq, Eq)]
struct WriteAttempt {
    pauses: Vec<Record>,
    /// The AppProjects had the pauses' sync windows, and no sync was left. If that becomes true after a refusal, the API server
    /// has accepted the sync windows, so it admits the agent again.
    is_drained: bool,
}

/// The values that belong to the current pass, which is one run of applying the pauses to the cluster.
#[derive(Debug, Default)]
struct Pass {
    known: KnownPauses,
    /// When the pass began.
    now: Timestamp,
    /// The fleet's and the local pauses that have not expired, including schedules that are not active at the moment.
    standing: Vec<Record>,
    /// The pauses among `standing` that are active at the moment.
    in_force: Vec<Record>,
    /// The write of the ConfigMap that is under way.
    write: Option<WriteAttempt>,
    /// The ConfigMap is outdated, and the API server may be down, so the objects in memory cannot be trusted.
    is_write_outstanding: bool,
}

/// The memory of the loop that makes this cluster follow the pauses.
#[derive(Debug)]
pub(super) struct PauseMachine {
    setup: Setup,
    /// The pauses at the start were read from sync windows, so they can be applied before a principal has confirmed them.
    is_from_windows: bool,
    /// The pauses whose sync windows, if they have any, block syncs now. An ended pause stays here until the changes have arrived
    /// that the principal has held back during it.
    closed: Vec<Record>,
    /// A pause blocks the syncs of this cluster's Argo CD, according to the last [`Effect::AnnounceStop`].
    is_stopped: bool,
    /// Argo CD's messages that a sync is halted may be from before the pause, and have not been overwritten yet.
    has_stale_messages: bool,
    /// The pauses in the ConfigMap, as they were last read or written.
    stored: Vec<Record>,
    /// When reading the ConfigMap was last due.
    checked_at: Instant,
    /// The last write of the ConfigMap, if the API server has refused it.
    refused_write: Option<WriteAttempt>,
    /// The last message to the principal, which is not repeated until the pauses or the connection change.
    acknowledged: Option<Acknowledgement>,
    /// The next delay between two passes while Argo CD is stopped or a write is outstanding.
    poll_delay: Duration,
    pass: Pass,
    /// The effects that the current step has decided on so far.
    effects: Vec<Effect>,
}

impl PauseMachine {
    pub(super) fn new(setup: Setup, restored: Restored) -> Self {
        Self {
            setup,
            is_from_windows: restored.is_from_windows,
            closed: Vec::new(),
            is_stopped: restored.was_stopped,
            has_stale_messages: false,
            stored: restored.stored,
            checked_at: restored.read_at,
            refused_write: None,
            acknowledged: None,
            poll_delay: FIRST_POLL_DELAY,
            pass: Pass::default(),
            effects: Vec::new(),
        }
    }

    /// Returns the fleet's pauses in the current pass, which belong in the ConfigMap.
    pub(super) fn fleet_pauses(&self) -> &[Record] {
        &self.pass.known.fleet
    }

    /// Returns the fleet's and the local pauses that are active in the current pass.
    pub(super) fn pauses_in_force(&self) -> &[Record] {
        &self.pass.in_force
    }

    /// Takes the result of the last stage, which was observed at the time `at`, and decides how to go on.
    pub(super) fn step(&mut self, observation: Observation, at: Instant) -> Step {
        let next = match observation {
            Observation::Pauses { known, now, has_changed } => {
                if has_changed {
                    // A new connection counts as a change, and needs an acknowledgement of its own.
                    self.acknowledged = None;
                    self.poll_delay = FIRST_POLL_DELAY;
                }
                self.begin_pass(known, now, at)
            }
            // The cluster is a managed one, so its sync windows stay as they are.
            Observation::Copies { exist: true } => self.announce(at),
            Observation::Copies { exist: false } => {
                self.set_windows();
                self.announce(at)
            }
            Observation::StoredPauses(found) => {
                if let Some(found) = found {
                    self.stored = found;
                }
                self.refused_write = None;
                self.write_if_outdated()
            }
            Observation::Replaced => self.write_if_outdated(),
            Observation::ProgressBeforeWrite { is_drained } => {
                self.write_unless_refused(WriteAttempt { pauses: self.fleet_pauses().to_vec(), is_drained })
            }
            Observation::Written(outcome) => self.on_written(outcome),
            Observation::Watches { are_current } => {
                // An agent that lacks only the permission for the ConfigMap takes part in pauses like any other.
                self.pass.is_write_outstanding = !are_current;
                self.reset_stale_messages()
            }
            Observation::HaltedSyncsReset { is_complete } => {
                self.has_stale_messages = !is_complete;
                self.measure_progress()
            }
            Observation::Progress(unfinished) => self.end_pass(Some(unfinished)),
        };
        Step { effects: std::mem::take(&mut self.effects), next }
    }

    /// Works out which pauses are active at `now` and which sync windows are closed, and applies both. An agent that may have
    /// been started in the wrong mode looks for copies before it touches the windows. `at` is the same moment on the monotonic
    /// clock.
    fn begin_pass(&mut self, known: KnownPauses, now: Timestamp, at: Instant) -> Stage {
        let mut standing = [known.fleet.as_slice(), &known.local].concat();
        standing.retain(|pause| pause.is_standing(now));
        let in_force = pause::in_force(&standing, now);
        self.effects.push(Effect::SetPauses(standing.clone()));

        // Only versions are compared, because a pause that was read from its sync windows lacks most other fields.
        let mut ended = std::mem::take(&mut self.pass.in_force);
        ended.retain(|pause| in_force.iter().all(|active| active.version != pause.version));
        if !ended.is_empty() {
            self.effects.push(Effect::LogEnd(ended));
        }

        // After a resume, Argo CD must not sync before the changes have arrived that the pause has held.
        let is_releasing = known.releasing_until.is_some_and(|until| until > at);
        self.closed.retain(|pause| is_releasing && pause.is_paused(now) && !in_force.contains(pause));
        if self.setup.stops_argocd {
            self.closed.extend(in_force.iter().cloned());
        }
        self.pass = Pass { known, now, standing, in_force, ..Pass::default() };

        // A managed agent that has lost its --agent-mode looks autonomous, and no principal accepts it.
        let may_be_in_wrong_mode =
            self.setup.settings.is_enabled && !self.setup.stops_argocd && !self.pass.known.is_supported;
        if may_be_in_wrong_mode {
            return Stage::CheckingCopies;
        }
        self.set_windows();
        self.announce(at)
    }

    /// Sets the sync windows of the closed pauses and of all schedules. While the pauses are unknown, it changes nothing.
    fn set_windows(&mut self) {
        if !self.pass.known.is_known && !self.is_from_windows {
            return;
        }
        let mut windows = self.closed.clone();
        if self.setup.stops_argocd {
            // The window of a schedule is always there, so that it also works while this agent does not run.
            let schedules = self.pass.standing.iter().filter(|pause| pause.schedule.is_some());
            windows.extend(schedules.filter(|pause| !self.closed.contains(pause)).cloned());
        }
        self.effects.push(Effect::SetWindows(windows));
    }

    /// Tells the rest of the agent whether Argo CD's syncs are blocked, if that has changed, sets the readiness, and lets the
    /// agent's start go on. The next stage reads the ConfigMap with the stored pauses if that is due, or else writes it if it is
    /// outdated.
    fn announce(&mut self, at: Instant) -> Stage {
        let is_stopped = self.closed.iter().any(|pause| pause.depth == Depth::Syncs);
        if is_stopped != self.is_stopped {
            self.is_stopped = is_stopped;
            self.has_stale_messages = is_stopped;
            self.effects.push(Effect::AnnounceStop { is_stopped });
        }
        self.effects.push(self.readiness());
        self.effects.push(Effect::MarkApplied);

        if self.needs_config_map() && at.duration_since(self.checked_at) >= CHECK_INTERVAL {
            self.checked_at = at;
            return Stage::ReadingStored;
        }
        self.write_if_outdated()
    }

    /// Returns the effect that sets the readiness. The first active pause that does not keep agents ready fails it.
    fn readiness(&self) -> Effect {
        if !self.setup.settings.fails_readiness {
            return Effect::SetReady;
        }
        match self.pass.in_force.iter().find(|pause| !pause.keep_ready) {
            Some(pause) => {
                Effect::SetNotReady(with_cause(&format!("paused by {}", pause.updated_by), &pause.reason))
            }
            None => Effect::SetReady,
        }
    }

    /// Returns true if the ConfigMap has pauses, or should have them. Only then is it read periodically.
    fn needs_config_map(&self) -> bool {
        !self.stored.is_empty() || self.refused_write.is_some()
    }

    /// Begins a write if the ConfigMap differs from the fleet's pauses. A cluster that was never paused gets no ConfigMap.
    fn write_if_outdated(&mut self) -> Stage {
        if self.setup.stops_argocd && self.pass.known.is_known && self.stored != self.pass.known.fleet {
            return Stage::PreparingWrite;
        }
        self.reset_stale_messages()
    }

    /// Begins the write of the ConfigMap, unless the API server has refused it in the same circumstances.
    fn write_unless_refused(&mut self, attempt: WriteAttempt) -> Stage {
        if self.refused_write.as_ref() == Some(&attempt) {
            return Stage::CheckingWatches;
        }
        self.pass.write = Some(attempt);
        Stage::Writing
    }

    /// Records how the write of the ConfigMap has ended. The next pass repeats a failed write. A refused one is repeated only
    /// when its circumstances change, or after the next periodic read of the ConfigMap.
    fn on_written(&mut self, outcome: WriteOutcome) -> Stage {
        match outcome {
            WriteOutcome::Done => {
                self.stored = self.pass.known.fleet.clone();
                self.refused_write = None;
                self.reset_stale_messages()
            }
            WriteOutcome::Refused => {
                self.refused_write = self.pass.write.take();
                Stage::CheckingWatches
            }
            WriteOutcome::Failed => {
                self.refused_write = None;
                self.pass.is_write_outstanding = true;
                self.reset_stale_messages()
            }
        }
    }

    /// Goes on to overwrite Argo CD's messages about halted syncs, if they may be from before the pause.
    fn reset_stale_messages(&mut self) -> Stage {
        if self.has_stale_messages { Stage::ResettingHaltedSyncs } else { self.measure_progress() }
    }

    /// Goes on to look for unfinished syncs. An agent that does not stop Argo CD ends the pass without that.
    fn measure_progress(&mut self) -> Stage {
        if self.setup.stops_argocd { Stage::MeasuringProgress } else { self.end_pass(None) }
    }

    /// Records how far Argo CD's syncs have stopped, tells the principal if that is news, and chooses when the pauses are next
    /// applied. `unfinished` is `None` if this agent does not block Argo CD's syncs.
    fn end_pass(&mut self, unfinished: Option<Unfinished>) -> Stage {
        let is_drained = unfinished.as_ref().is_none_or(Unfinished::is_empty);
        let has_open_projects = unfinished.as_ref().is_none_or(|found| !found.open_projects.is_empty());
        let may_deploy = self.setup.has_selector || has_open_projects;
        self.effects.push(Effect::RecordProgress { is_drained, may_deploy });

        let acknowledgement = self.acknowledgement(unfinished);
        if self.pass.known.is_supported && self.acknowledged.as_ref() != Some(&acknowledgement) {
            self.acknowledged = Some(acknowledgement.clone());
            self.effects.push(Effect::Acknowledge(acknowledgement));
        }

        let delay = self.delay();
        self.poll_delay = (self.poll_delay * 2).min(MAX_POLL_DELAY);
        Stage::Sleeping(delay)
    }

    /// Builds the message to the principal. It confirms the fleet's pauses only if the agent's view of the cluster can be
    /// trusted.
    fn acknowledgement(&self, unfinished: Option<Unfinished>) -> Acknowledgement {
        let known = &self.pass.known;
        let is_sure = known.is_known && !self.pass.is_write_outstanding && !self.has_stale_messages;
        let mut versions = Vec::new();
        if is_sure {
            // A clock that is ahead ends pauses early, and the principal has to know that.
            let followed = known.fleet.iter().filter(|pause| pause.is_standing(self.pass.now));
            versions.extend(followed.map(|pause| pause.version));
        }
        Acknowledgement {
            version: versions.iter().max().copied().unwrap_or_default(),
            versions: Some(versions),
            local: known.local.clone(),
            witnessed: known.witnessed().to_vec(),
            unfinished,
            has_selector: self.setup.has_selector,
            is_polling: self.setup.settings.polling.is_some(),
        }
    }

    /// Returns the time until the next pass, which is no later than the next moment at which a pause may begin or expire.
    fn delay(&self) -> Duration {
        let delay = if self.is_stopped || self.pass.is_write_outstanding {
            self.poll_delay
        } else if self.needs_config_map() {
            CHECK_INTERVAL
        } else {
            IDLE_DELAY
        };
        match pause::next_change(&self.pass.standing, self.pass.now) {
            Some(until_change) => delay.min(until_change),
            None => delay,
        }
    }
}
