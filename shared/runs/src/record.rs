//! The record of a run. Principals change it by compare-and-swap, so it alone decides which agents may start.
//!
//! ```text
//! waiting ─ verdict, room ─▶ running ─ runner's answer ─▶ any final state
//!    └─ verdict, deadline, cancellation, too many failures ─▶ refused, missed, cancelled
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_model::AgentName;

use super::request::{MAX_QUEUE, queue_seconds};
use super::runner::{Intent, Start, StartError, Verdict};
use super::{Again, Claim, Name, Outcome, Plan, Selection, State, View, Wait};

/// The least time that an agent has to start the command once it is its turn, and that a restarting runner has to come back. In a
/// run that queues for disconnected agents, the time lasts at least as long as that queue.
pub const GRACE: Duration = Duration::from_secs(30);
/// How long after its creation a run can be approved. Agents that still wait for the approval then become `missed`.
const APPROVAL_TIME: Duration = Duration::from_hours(24);
/// The number of bytes to which a runner's message is cut in the record.
const MAX_MESSAGE: usize = 240;
const AWAY: &str = "the agent is not connected";

/// One remote command, with its outcome at each selected agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub id: Name,
    pub plan: Plan,
    /// The user who has requested the run.
    pub by: String,
    /// That user's groups.
    pub groups: Vec<String>,
    pub created: Timestamp,
    /// When the run last moved on: by its creation, approval or cancellation, or by the start or end of a command. Agents whose
    /// turn came then have [`GRACE`] to start.
    pub progress: Timestamp,
    pub approved_by: Option<String>,
    pub cancelled_by: Option<String>,
    pub agents: BTreeMap<AgentName, Outcome>,
    /// True if the stored record's signature is wrong. Such a run is only displayed, with `unknown` for the agents that had not ended.
    #[serde(skip)]
    pub invalid_signature: bool,
}

/// News about one agent of a run, which a principal applies to the record: the agent has reconnected, its runner would or would
/// not start the command, the start is withheld, or the command has ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// The agent is connected again. It no longer waits for its connection, but for its turn to start.
    Back,
    /// The agent's runner has said whether it would start the command.
    Checked(Verdict),
    /// The command must not start at this agent. If the agent is still waiting, it gets this final outcome.
    Withheld(Outcome),
    /// The agent's runner could not be asked, or an earlier queued run has to end there first. The agent keeps waiting, or is
    /// `refused` if the error names nothing to wait for.
    Hindered(StartError),
    /// The final outcome of a command that was running, or whose outcome was unknown.
    Ended(Outcome),
}

/// The times at which [`Run::settle`] gives up on agents.
struct Deadlines {
    /// Disconnected and paused agents can start until this time.
    queued: Timestamp,
    /// Agents that wait for their turn or for their runner can start until this time.
    turn: Timestamp,
    /// The run can be approved until this time.
    approval: Timestamp,
    /// All running commands have reached their timeouts by this time, even those of disconnected agents.
    all_ended: Timestamp,
}

fn after(time: Timestamp, length: Duration) -> Timestamp {
    time.saturating_add(length).unwrap_or(Timestamp::MAX)
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_MESSAGE)].replace(char::is_control, " ")
}

impl Run {
    /// Creates the record of a new run. `agents` are the selected agents, each with whether it is connected. A disconnected
    /// agent is `missed` at once, unless the plan allows time to wait for it.
    pub fn new(
        id: Name,
        plan: Plan,
        (by, groups): (String, Vec<String>),
        agents: impl IntoIterator<Item = (AgentName, bool)>,
        now: Timestamp,
    ) -> Self {
        let mut run = Self {
            id,
            plan,
            by,
            groups,
            created: now,
            progress: now,
            approved_by: None,
            cancelled_by: None,
            agents: BTreeMap::new(),
            invalid_signature: false,
        };
        for (agent, is_connected) in agents {
            let outcome = if is_connected { Outcome::default() } else { Outcome::waiting(Wait::Away, AWAY) };
            run.agents.insert(agent, outcome);
        }
        run.settle(now);
        run
    }

    fn queued_until(&self) -> Timestamp {
        after(self.created, Duration::from_secs(self.plan.queue_seconds))
    }

    fn count(&self, is_counted: impl Fn(&Outcome) -> bool) -> usize {
        self.agents.values().filter(|outcome| is_counted(outcome)).count()
    }

    /// Returns how many more agents may run the command at once: `max_parallel` minus those that are `running`.
    pub fn room(&self) -> usize {
        let running = self.count(|outcome| outcome.state == State::Running);
        (self.plan.max_parallel as usize).saturating_sub(running)
    }

    pub fn is_final(&self) -> bool {
        self.agents.values().all(|outcome| outcome.state.is_final())
    }

    fn deadlines(&self) -> Deadlines {
        let queued = self.queued_until();
        let timeouts =
            self.agents.values().filter_map(|outcome| Some(outcome.claim.as_ref()?.timeout_seconds));
        let longest_timeout = Duration::from_secs(timeouts.max().unwrap_or_default());
        let all_ended = after(after(self.progress, 2 * GRACE), longest_timeout);

        // Without room, an agent's turn comes only when a running command ends.
        let next_turn_over = if self.room() == 0 { all_ended } else { after(self.progress, GRACE) };
        // A turn can take long to come, but not for ever: runners remember an ID for 30 days.
        let latest = after(self.created, MAX_QUEUE + APPROVAL_TIME);
        let turn = next_turn_over.max(queued).min(latest);

        let approval = after(self.created, APPROVAL_TIME);
        Deadlines { queued, turn, approval, all_ended }
    }

    /// Returns the next time after `settled` at which [`Self::settle`] may change the run without any news, or `None` if all
    /// deadlines have passed by then.
    pub fn next_deadline(&self, settled: Timestamp) -> Option<Timestamp> {
        let Deadlines { queued, turn, approval, all_ended } = self.deadlines();
        [queued, turn, approval, all_ended].into_iter().filter(|deadline| *deadline > settled).min()
    }

    /// Gives a final state to the waiting agents that must no longer start: all of them after a cancellation or too many failures,
    /// and otherwise those whose deadline has passed. In a cancelled run, commands that outlast their timeout become `unknown`.
    pub fn settle(&mut self, now: Timestamp) {
        let failures = self.count(Outcome::is_failure);
        let stop_reason = match (&self.cancelled_by, self.plan.stop_after) {
            (Some(_), _) => Some("the run was cancelled before it started here".to_owned()),
            (None, Some(most)) if failures >= most as usize => {
                Some(format!("the run has failed on {most} or more"))
            }
            (None, _) => None,
        };
        let Deadlines { queued, turn, approval, all_ended } = self.deadlines();
        for outcome in self.agents.values_mut().filter(|outcome| outcome.state == State::Waiting) {
            let (deadline, state, message) = match (&stop_reason, outcome.waits_for) {
                (Some(why), _) => (now, State::Cancelled, why.as_str()),
                (None, None) => (turn, State::Missed, "the agent was not reached when it was its turn"),
                (None, Some(Wait::Away)) => (queued, State::Missed, AWAY),
                (None, Some(Wait::Pause)) => (queued, State::Refused, outcome.message.as_str()),
                (None, Some(Wait::Approval)) => {
                    (approval, State::Missed, "it was not approved within 24 hours")
                }
                (None, Some(Wait::Runner)) => (turn, State::Refused, outcome.message.as_str()),
            };
            if now >= deadline {
                *outcome = Outcome::new(state, message);
            }
        }
        if self.cancelled_by.is_some() && now >= all_ended {
            self.give_up(
                &[State::Running],
                "the agent was not reached between the cancellation and the command's timeout",
            );
        }
    }

    /// Applies news about agents to the record, and then enforces the deadlines and `stop_after`. This is where a waiting agent
    /// becomes `running`. Reports that do not fit an agent's present state are ignored.
    pub fn apply<'a>(&mut self, reports: impl IntoIterator<Item = &'a (AgentName, Report)>, now: Timestamp) {
        let (ends, others): (Vec<_>, Vec<_>) =
            reports.into_iter().partition(|(_, report)| matches!(report, Report::Ended(_)));
        // Ends are applied and settled first, so that failures and deadlines can prevent new starts.
        for reports in [ends, others] {
            for (agent, report) in reports {
                if let Some(next) = self.outcome_after(agent, report, now) {
                    if matches!(report, Report::Ended(_)) || next.state == State::Running {
                        self.progress = self.progress.max(now);
                    }
                    self.agents.insert(agent.clone(), next);
                }
            }
            self.settle(now);
        }
    }

    /// Returns an agent's outcome after a report, or `None` if the report does not apply to its present state. An agent whose
    /// runner is willing becomes `running` only if `max_parallel` leaves room.
    fn outcome_after(&self, agent: &AgentName, report: &Report, now: Timestamp) -> Option<Outcome> {
        let present = self.agents.get(agent)?;
        let hindered = |StartError { waits_for, message }: &StartError| match waits_for {
            // The check was sent before the approval.
            Some(Wait::Approval) if self.approved_by.is_some() => Outcome::default(),
            Some(wait) => Outcome::waiting(*wait, shortened(message)),
            None => Outcome::new(State::Refused, shortened(message)),
        };
        match (present.state, report) {
            (State::Running | State::Unknown, Report::Ended(end)) => Some(Outcome {
                state: if end.state.is_final() { end.state } else { State::Unknown },
                waits_for: None,
                message: shortened(&end.message),
                file: end.file.clone().filter(|digest| digest.len() <= 80),
                claim: None,
                away_since: None,
                ..end.clone()
            }),
            (State::Waiting, Report::Withheld(outcome)) => Some(outcome.clone()),
            (State::Waiting, Report::Back) => (present.waits_for == Some(Wait::Away)).then(Outcome::default),
            (
                State::Waiting,
                Report::Hindered(obstacle) | Report::Checked(Verdict { obstacle: Some(obstacle), .. }),
            ) => Some(hindered(obstacle)),
            (State::Waiting, Report::Checked(_)) if self.room() == 0 => Some(Outcome::default()),
            (State::Waiting, Report::Checked(Verdict { folder, timeout_seconds, .. })) => {
                let until = self.queued_until().max(after(now, GRACE));
                let claim = Claim { folder: folder.clone(), until, timeout_seconds: *timeout_seconds };
                Some(Outcome { state: State::Running, claim: Some(claim), ..Outcome::default() })
            }
            _ => None,
        }
    }

    /// Replaces a report that would start a command by one with the outcome `unknown`, if the command may have started before.
    ///
    /// The principal has watched the record since `watched`. If the run is older, the record may have been restored from a backup
    /// that lacks a start. Then only a runner whose directory is older than the run can rule out that start. Read-only commands
    /// may run twice.
    pub fn doubt(&self, report: Report, watched: Timestamp, now: Timestamp) -> Report {
        let Report::Checked(Verdict { obstacle: None, read_only: false, folder_age_seconds, .. }) = report
        else {
            return report;
        };
        let is_watched_from_start = watched <= self.created;
        let is_directory_older = after(self.created, Duration::from_secs(folder_age_seconds)) >= now;
        if is_watched_from_start || is_directory_older {
            return report;
        }
        let why = "principal and runner's directory are both newer than the run, so a start before a restore cannot be ruled out";
        Report::Withheld(Outcome::new(State::Unknown, why))
    }

    /// Returns true if the run `later` has to wait for this one at `agent`.
    ///
    /// That is so only if both runs queue for disconnected agents, this one is older, and it has not ended at `agent`. Terminals
    /// and runs that await approval hold nothing back, because people can take hours.
    pub fn precedes(&self, later: &Self, agent: &AgentName) -> bool {
        let is_queued = |run: &Self| run.plan.queue_seconds > 0 && run.plan.order.terminal.is_none();
        let is_due =
            |outcome: &Outcome| !outcome.state.is_final() && outcome.waits_for != Some(Wait::Approval);
        is_queued(self)
            && is_queued(later)
            && (self.created, &self.id) < (later.created, &later.id)
            && self.agents.get(agent).is_some_and(is_due)
    }

    /// Returns the request to send to an agent's runner, or `None` unless the agent's state is `running`. The request cancels
    /// the command if the run is cancelled, and only asks for its outcome once the time to start is over.
    pub fn start(&self, agent: &AgentName, now: Timestamp) -> Option<Start> {
        let Claim { folder, until, .. } = self.agents.get(agent)?.claim.as_ref()?;
        let intent = match self.cancelled_by {
            Some(_) => Intent::Cancel,
            None if now < *until => Intent::Start,
            None => Intent::Ask,
        };
        Some(Start { order: self.plan.order.clone(), folder: folder.clone(), intent })
    }

    /// Records that `user` approves the run, so that the agents that wait for this can start. A second approval changes nothing.
    ///
    /// # Errors
    /// If `user` has requested the run, no agent waits any more, or the run is older than 24 hours.
    pub fn approve(&mut self, user: &str, now: Timestamp) -> Result<(), String> {
        self.settle(now);
        if user == self.by {
            return Err(format!("{user} has asked for the run, so somebody else has to approve it"));
        }
        if self.approved_by.is_some() {
            return Ok(());
        }
        if self.count(|outcome| outcome.state == State::Waiting) == 0 {
            return Err("no agent of the run waits any more; `tiphys runs again` starts a new one".to_owned());
        }
        if now >= after(self.created, APPROVAL_TIME) {
            return Err("the run is older than 24 hours; cancel it, and start a new one".to_owned());
        }
        self.approved_by = Some(user.to_owned());
        self.progress = now;
        for outcome in self.agents.values_mut().filter(|outcome| outcome.waits_for == Some(Wait::Approval)) {
            *outcome = Outcome::default();
        }
        Ok(())
    }

    /// Cancels the run, unless it has ended or is cancelled already. Waiting agents are cancelled at once. Running ones stay
    /// `running` until their runner answers, or become `unknown` in `settle` if it does not.
    pub fn cancel(&mut self, user: &str, now: Timestamp) {
        if !self.is_final() && self.cancelled_by.is_none() {
            self.cancelled_by = Some(user.to_owned());
            self.progress = self.progress.max(now);
            self.settle(now);
        }
    }

    /// Gives the outcome `unknown`, with the message `why`, to all agents that are in one of these states.
    pub fn give_up(&mut self, states: &[State], why: &str) {
        for outcome in self.agents.values_mut().filter(|outcome| states.contains(&outcome.state)) {
            *outcome = Outcome::new(State::Unknown, why);
        }
    }

    /// Returns the plan for a new run on the agents where this one never started. `again` can add those where it failed, or leave
    /// out those where it was refused or cancelled.
    ///
    /// # Errors
    /// If the run had standard input, which is not kept, if no agent is left, or if `again` has a mistake.
    pub fn again(&self, again: &Again) -> Result<Plan, String> {
        if self.plan.order.stdin {
            return Err(format!("the input of run {} is not kept; start it with `tiphys run -i`", self.id));
        }
        let is_chosen = |outcome: &Outcome| match outcome.state {
            _ if outcome.is_failure() => again.failed,
            State::Missed => true,
            State::Refused | State::Cancelled => !again.missed,
            State::Waiting | State::Running | State::Finished | State::Unknown => false,
        };
        let chosen = self.agents.iter().filter(|(_, outcome)| is_chosen(outcome));
        let agents: BTreeSet<AgentName> = chosen.map(|(agent, _)| agent.clone()).collect();
        if agents.is_empty() {
            let hint = if self.count(Outcome::is_failure) > 0 {
                "; --failed repeats it where it failed"
            } else {
                ""
            };
            return Err(format!("run {} has left out no agent{hint}", self.id));
        }
        let queue_seconds = again.queue_for.as_deref().map_or(Ok(self.plan.queue_seconds), queue_seconds)?;
        Ok(Plan { selection: Selection::Agents(agents), queue_seconds, ..self.plan.clone() })
    }

    /// Returns the run as lists show it: with the number of agents in each state, but without their outcomes.
    pub fn summary(&self) -> View {
        let mut counts = BTreeMap::new();
        for outcome in self.agents.values() {
            *counts.entry(outcome.state).or_default() += 1;
        }
        View {
            id: self.id.clone(),
            command: self.plan.order.command.clone(),
            order: None,
            by: self.by.clone(),
            reason: self.plan.order.reason.clone(),
            created: self.created,
            until: (self.plan.queue_seconds > 0).then(|| self.queued_until()),
            approved_by: self.approved_by.clone(),
            cancelled_by: self.cancelled_by.clone(),
            invalid_signature: self.invalid_signature,
            total: self.agents.len(),
            counts,
            failed: self.count(|outcome| outcome.state == State::Finished && !outcome.is_ok()),
            read_only: None,
            agents: BTreeMap::new(),
        }
    }

    /// Returns the run as operators see it, with the outcome of each agent, but without the runners' permissions to start
    /// (`claim`).
    pub fn view(&self) -> View {
        let mut agents = self.agents.clone();
        for outcome in agents.values_mut() {
            outcome.claim = None;
        }
        View { order: Some(self.plan.order.clone()), agents, ..self.summary() }
    }
}
