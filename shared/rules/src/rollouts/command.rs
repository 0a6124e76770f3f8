//! The commands that users give to a rollout, as changes of its record. [`plan`](crate::rollouts::plan::plan) carries them out.
//!
//! Each command that moves a change can name it, and is refused if the rollout has gone on to another one.

use jiff::Timestamp;
use tiphys_model::AgentName;
use tiphys_model::text::{joined, with_cause};

use crate::readiness::line;
use crate::rollouts::policy::Policy;
use crate::rollouts::record::{Change, Decision, Hotfix, Mode, Phase, State, Subject};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Vote(Vote),
    /// Lets in the newest commit after a rejection, even if it is the rejected one, and lets latecomers try the accepted change
    /// again after they were stopped. For a rollout that was released, it makes the rollout control its Applications again. It
    /// is refused in all other states, because new commits and specs become changes by themselves.
    Propose,
    /// Proposes again, but only if the change with this number is the current one and was rejected. So a repeated command
    /// cannot affect a later change.
    Retry {
        change: u64,
    },
    /// Ends the change in progress that has this number, so that the newest commit begins at the first wave.
    Replace {
        change: u64,
    },
    /// Rejects the change in progress, and returns its clusters to the accepted specs, whatever `onReject` says. Also rolls
    /// back a change that was rejected before, but never an accepted one.
    Rollback {
        /// If set, the command is refused unless the newest change has this number.
        change: Option<u64>,
        reason: String,
    },
    /// Undoes all changes after the accepted one with this number, on all clusters at once.
    GoBack {
        to: u64,
        reason: String,
    },
    /// Accepts a change without votes, and gives it to all clusters at once.
    Hotfix {
        of: Subject,
        reason: String,
    },
    /// Lets Applications follow their originals again: all of them, or only those that the rollout no longer selects.
    Release {
        only_unselected: bool,
    },
}

/// A user's vote on the open wave. Any no rejects the change. A yes for an approver counts as that approval, and a yes without
/// an approver ends the wave as passed at once, whatever its clusters and approvers say.
///
/// A yes without an approver that names both change and wave can also override a wave that has passed, and has lost its quorum
/// since.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub is_yes: bool,
    /// The name, among the wave's `approvers`, for which the user votes. With `None`, a yes overrides the whole wave.
    pub approver: Option<String>,
    /// If set, the vote is refused unless the change in progress has this number.
    pub change: Option<u64>,
    /// If set, the vote is refused unless the open wave has this name.
    pub wave: Option<String>,
    /// If set, the vote is refused unless the open wave's proposal has this ID.
    pub proposal: Option<String>,
    /// The user's reason for a no, which may be empty.
    pub reason: String,
}

/// The reason for which a command is not possible in the rollout's present state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("no wave is open: look at the status again")]
    NoOpenWave,
    #[error("the command is for change {named}, but the newest change is {newest}: look at the status again")]
    OtherChange { named: u64, newest: u64 },
    #[error("the vote is for another proposal than that of the open wave {0}: look at the status again")]
    OtherProposal(String),
    #[error("the open wave is {0}")]
    OtherWave(String),
    #[error("{approver} is no approver of the open wave {wave}")]
    NoApprover { approver: String, wave: String },
    #[error("{user} has voted for {approver} already")]
    Repeated { approver: String, user: String },
    #[error("the rollout is missing or has a mistake: correct that first")]
    NotReady,
    #[error("change {0} is in progress")]
    InProgress(u64),
    #[error("no change is in progress; new commits and specs are proposed by themselves")]
    NothingInProgress,
    #[error("no change was rejected; new commits and specs are proposed by themselves")]
    NothingRejected,
    #[error("no cluster has an unaccepted change; to undo an accepted one, revert it at its source")]
    NothingToRollBack,
    #[error("change {change} is accepted")]
    Accepted { change: u64, earlier: u64 },
    #[error("the rollout cannot go back to change {named}; the earlier accepted changes that it has are: {}", listed(.earlier))]
    NotEarlier { named: u64, earlier: Vec<u64> },
    #[error("change {0} is rejected")]
    Rejected(u64),
    #[error("a hotfix needs a reason, which the history keeps")]
    NoReason,
    #[error("the first wave is paused, so no cluster can find the commit")]
    PausedScout(AgentName),
}

impl Refusal {
    /// Returns the message for users of this rollout, with the command to use instead if one exists.
    pub fn explain(&self, rollout: &str) -> String {
        let remedy = match self {
            Self::InProgress(change) => format!(
                "wait for it, or let the newest commit replace it with `tiphys rollout propose {rollout} --replace {change}`"
            ),
            Self::Accepted { earlier, .. } => {
                format!("undo it on all clusters with `tiphys rollout rollback {rollout} --to {earlier}`")
            }
            Self::Rejected(change) => format!(
                "name the hotfix by its revision, or run `tiphys rollout propose {rollout} --change {change}` first"
            ),
            Self::PausedScout(scout) => {
                format!("run `tiphys fleet resume --agent {scout}`, and then this command again")
            }
            Self::NoOpenWave
            | Self::OtherChange { .. }
            | Self::OtherProposal(_)
            | Self::OtherWave(_)
            | Self::NoApprover { .. }
            | Self::Repeated { .. }
            | Self::NotReady
            | Self::NothingInProgress
            | Self::NothingRejected
            | Self::NothingToRollBack
            | Self::NotEarlier { .. }
            | Self::NoReason => return self.to_string(),
        };
        format!("{self}: {remedy}")
    }
}

fn listed(numbers: &[u64]) -> String {
    joined(numbers.iter().map(u64::to_string), "none")
}

impl Command {
    /// Returns true if this is a hotfix whose commit a scout has yet to find.
    pub fn needs_scout(&self, state: &State) -> bool {
        let Self::Hotfix { of: of @ Subject::Revision(_), .. } = self else { return false };
        match &state.change {
            Some(change) => !change.revisions.is_empty() && (change.is_rejected() || !change.is(of)),
            None => !state.revisions.is_empty(),
        }
    }

    /// Returns the rollout's state after `user` has given this command.
    ///
    /// `policy` is `None` if the rollout is deleted or has a mistake. The commands that need the planner to take steps, and
    /// votes for an approver, are refused then. A no, a rollback, going back and a release still work.
    ///
    /// # Errors
    /// If the state does not allow the command.
    pub fn apply(
        &self,
        mut state: State,
        policy: Option<&Policy>,
        user: &str,
        now: Timestamp,
    ) -> Result<State, Refusal> {
        let decision = |reason: &str| Decision { user: user.to_owned(), time: now, reason: line(reason) };
        match self {
            Self::Propose | Self::Retry { .. } | Self::Replace { .. } | Self::Hotfix { .. }
                if policy.is_none() =>
            {
                return Err(Refusal::NotReady);
            }
            Self::Vote(vote) => vote.cast(&mut state, policy, decision(&vote.reason))?,
            Self::Propose => propose(&mut state)?,
            Self::Retry { change } => retry(&mut state, *change)?,
            Self::Replace { change } => replace(&mut state, *change, user, now)?,
            Self::Rollback { change, reason } => roll_back(&mut state, *change, decision(reason))?,
            Self::GoBack { to, reason } => go_back(&mut state, *to, &decision(reason))?,
            Self::Hotfix { of, reason } => request_hotfix(&mut state, of, decision(reason))?,
            Self::Release { only_unselected: true } => state.releases_unselected = true,
            Self::Release { only_unselected: false } => {
                state = State { mode: Mode::Released, ..State::default() };
            }
        }
        Ok(state)
    }
}

/// Returns the rollout's newest change, if it has one. Fails if the command has `named` another.
fn newest(state: &mut State, named: Option<u64>) -> Result<Option<&mut Change>, Refusal> {
    let change = if state.mode == Mode::Holding { state.change.as_mut() } else { None };
    if let (Some(named), Some(change)) = (named, &change)
        && named != change.number
    {
        return Err(Refusal::OtherChange { named, newest: change.number });
    }
    Ok(change)
}

fn propose(state: &mut State) -> Result<(), Refusal> {
    if state.mode == Mode::Released {
        state.mode = Mode::Unstarted;
        return Ok(());
    }
    let was_halted = state.halt.take().is_some();
    match newest(state, None)? {
        Some(change) if change.is_rejected() => state.is_proposed = true,
        _ if was_halted => {}
        Some(change) if change.is_in_progress() => return Err(Refusal::InProgress(change.number)),
        Some(_) | None => return Err(Refusal::NothingRejected),
    }
    Ok(())
}

fn retry(state: &mut State, number: u64) -> Result<(), Refusal> {
    if !newest(state, Some(number))?.is_some_and(|change| change.is_rejected()) {
        return Err(Refusal::NothingRejected);
    }
    state.is_proposed = true;
    Ok(())
}

fn replace(state: &mut State, number: u64, user: &str, now: Timestamp) -> Result<(), Refusal> {
    let change = newest(state, Some(number))?.filter(|change| change.is_in_progress());
    let change = change.ok_or(Refusal::NothingInProgress)?;
    change.supersede(format!("{user} has replaced it with the newest commit"), now);
    state.is_proposed = true;
    Ok(())
}

fn roll_back(state: &mut State, number: Option<u64>, decision: Decision) -> Result<(), Refusal> {
    let earlier = state.earlier_accepted().first().copied();
    let change = newest(state, number)?.ok_or(Refusal::NothingToRollBack)?;
    if change.phase == Phase::Accepted {
        let change = change.number;
        return Err(
            earlier.map_or(Refusal::NothingToRollBack, |earlier| Refusal::Accepted { change, earlier })
        );
    }
    veto_and_roll_back(change, "rolled it back", decision);
    state.is_proposed = false;
    state.hotfix = None;
    Ok(())
}

fn go_back(state: &mut State, to: u64, decision: &Decision) -> Result<(), Refusal> {
    let earlier = state.earlier_accepted();
    let Some(position) = earlier.iter().position(|number| *number == to) else {
        if state.accepted_number() == to
            && state.change.as_ref().is_some_and(|it| it.phase != Phase::Accepted)
        {
            return roll_back(state, None, decision.clone());
        }
        return Err(Refusal::NotEarlier { named: to, earlier });
    };

    let deed = format!("went back to change {to}");
    let mut revisions = state.revisions.clone();
    for undone in state.changes_mut().rev().filter(|it| it.phase == Phase::Accepted).take(position + 1) {
        veto_and_roll_back(undone, &deed, decision.clone());
        if let Some(baseline) = &undone.replaces {
            revisions.clone_from(&baseline.revisions);
        }
    }
    // The newest change contains the undone ones, even if it is not accepted itself.
    if let Some(change) = &mut state.change {
        veto_and_roll_back(change, &deed, decision.clone());
    }
    state.revisions = revisions;
    state.is_proposed = false;
    state.hotfix = None;
    state.halt = None;
    Ok(())
}

/// Rolls a change back by a user's decision. A change that was rejected before keeps the reason for that.
fn veto_and_roll_back(change: &mut Change, deed: &str, decision: Decision) {
    let reason = if change.is_rejected() && !change.is_superseded {
        change.reason.clone()
    } else {
        with_cause(&format!("{} {deed}", decision.user), &decision.reason)
    };
    change.reject(reason, true, decision.time);
    change.is_superseded = false;
    change.veto = Some(decision);
}

fn request_hotfix(state: &mut State, of: &Subject, decision: Decision) -> Result<(), Refusal> {
    if decision.reason.trim().is_empty() {
        return Err(Refusal::NoReason);
    }
    if state.mode != Mode::Holding {
        return Err(Refusal::NotReady);
    }
    let of = match of {
        Subject::Revision(name) => Subject::Revision(line(name)),
        Subject::Change(number) => {
            // A change that is still being captured can get other content under the same number.
            let change = newest(state, Some(*number))?.filter(|change| change.phase != Phase::Capturing);
            if change.ok_or(Refusal::NoOpenWave)?.is_rejected() {
                return Err(Refusal::Rejected(*number));
            }
            Subject::Change(*number)
        }
    };
    state.hotfix = Some(Hotfix { of, decision });
    Ok(())
}

impl Vote {
    /// Checks that the vote is meant for the open wave, and records it there.
    fn cast(&self, state: &mut State, policy: Option<&Policy>, decision: Decision) -> Result<(), Refusal> {
        let change = newest(state, self.change)?.filter(|change| change.phase == Phase::Open);
        let change = change.ok_or(Refusal::NoOpenWave)?;
        let user = decision.user.as_str();
        let now = decision.time;

        let is_named_override =
            self.is_yes && self.approver.is_none() && self.change.is_some() && self.proposal.is_none();
        let named = change.proposals.iter_mut().find(|it| self.wave.as_ref() == Some(&it.wave));
        if is_named_override && let Some(proposal) = named.filter(|it| it.overridden_by.is_none()) {
            proposal.override_by(user, now);
            return Ok(());
        }

        let open = change.proposal_mut().ok_or(Refusal::NoOpenWave)?;
        let wave = open.wave.clone();
        if self.wave.as_ref().is_some_and(|name| *name != wave) {
            return Err(Refusal::OtherWave(wave));
        }
        if self.proposal.as_ref().is_some_and(|id| *id != open.id) {
            return Err(Refusal::OtherProposal(wave));
        }
        if let Some(approver) = &self.approver {
            let waves = &policy.ok_or(Refusal::NotReady)?.waves;
            if !waves.iter().any(|defined| defined.name == wave && defined.approvers.contains(approver)) {
                return Err(Refusal::NoApprover { approver: approver.to_owned(), wave });
            }
        }
        match (self.is_yes, self.approver.as_deref()) {
            (true, Some(approver)) => {
                if let Some(user) = open.approvals.insert(approver.to_owned(), user.to_owned()) {
                    return Err(Refusal::Repeated { approver: approver.to_owned(), user });
                }
                open.approved_at.insert(approver.to_owned(), now);
            }
            (true, None) => open.override_by(user, now),
            (false, approver) => {
                let who = approver.map_or_else(|| user.to_owned(), |approver| format!("{approver} ({user})"));
                let rolls_back = policy.is_some_and(|policy| policy.rolls_back);
                let reason = with_cause(&format!("{who} voted no in wave {wave}"), &decision.reason);
                change.reject(reason, rolls_back, now);
                change.veto = Some(decision);
                state.hotfix = None;
            }
        }
        Ok(())
    }
}
