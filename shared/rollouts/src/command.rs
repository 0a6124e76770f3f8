//! The commands that users give to a rollout, as changes of its record. [`plan`](crate::plan::plan) carries them out.

use jiff::Timestamp;
use tiphys_core::text::with_cause;

use crate::policy::Policy;
use crate::record::{Change, Mode, Phase, State};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Vote(Vote),
    /// Tries a rejected change again. For a rollout that was released, it makes the rollout control its Applications again. It is
    /// refused in all other states, because new commits and specs become changes by themselves.
    Propose,
    /// Tries the change with this number again, but only if it is the current one and was rejected. So a repeated command
    /// cannot affect a later change.
    Retry {
        change: u64,
    },
    /// Rejects the change in progress, and returns its clusters to the accepted specs, whatever `onReject` says. Also rolls
    /// back a change that was rejected before, but never an accepted one.
    Rollback,
    /// Lets Applications follow their originals again: all of them, or only those that the rollout no longer selects.
    Release {
        only_unselected: bool,
    },
}

/// A user's vote on the open wave. Any no rejects the change. A yes for an approver counts as that approval, and a yes without
/// an approver ends the wave as passed at once, whatever its clusters and approvers say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub is_yes: bool,
    /// The name, among the wave's `approvers`, for which the user votes. With `None`, a yes overrides the whole wave.
    pub approver: Option<String>,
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
    #[error("no wave is open")]
    NoOpenWave,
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
    #[error("change {0} is in progress: wait for it, or reject it with `tiphys rollout vote NAME no`")]
    InProgress(u64),
    #[error("no change was rejected; new commits and specs are proposed by themselves")]
    NothingRejected,
    #[error("no cluster has an unaccepted change; to undo an accepted one, revert it at its source")]
    NothingToRollBack,
}

impl Command {
    /// Returns the rollout's state after `user` has given this command.
    ///
    /// `policy` is `None` if the rollout is deleted or has a mistake. `Propose`, `Retry` and votes for an approver are refused
    /// then; all other commands still work.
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
        let change = if state.mode == Mode::Holding { state.change.as_mut() } else { None };
        match (self, change) {
            (Self::Vote(vote), change) => {
                let change =
                    change.filter(|change| change.phase == Phase::Open).ok_or(Refusal::NoOpenWave)?;
                vote.cast(change, policy, user, now)?;
            }
            (Self::Propose | Self::Retry { .. }, _) if policy.is_none() => return Err(Refusal::NotReady),
            (Self::Propose, _) if state.mode == Mode::Released => state.mode = Mode::Unstarted,
            (Self::Propose, Some(change)) if change.is_in_progress() => {
                return Err(Refusal::InProgress(change.number));
            }
            (Self::Propose, Some(change)) if change.is_rejected() => state.is_proposed = true,
            (Self::Retry { change: number }, Some(change))
                if change.number == *number && change.is_rejected() =>
            {
                state.is_proposed = true;
            }
            (Self::Propose | Self::Retry { .. }, _) => return Err(Refusal::NothingRejected),
            (Self::Rollback, Some(change)) if change.is_in_progress() => {
                change.reject(format!("{user} rolled it back"), true, now);
            }
            (Self::Rollback, Some(change)) if change.is_rejected() => {
                change.phase = Phase::RolledBack;
                change.since = now;
                state.is_proposed = false;
            }
            (Self::Rollback, _) => return Err(Refusal::NothingToRollBack),
            (Self::Release { only_unselected: true }, _) => state.releases_unselected = true,
            (Self::Release { only_unselected: false }, _) => {
                state = State { mode: Mode::Released, ..State::default() };
            }
        }
        Ok(state)
    }
}

impl Vote {
    /// Checks that the vote is meant for the open wave of `change`, and records it there.
    fn cast(
        &self,
        change: &mut Change,
        policy: Option<&Policy>,
        user: &str,
        now: Timestamp,
    ) -> Result<(), Refusal> {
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
            }
            (true, None) => {
                open.is_passed = true;
                open.overridden_by = Some(user.to_owned());
            }
            (false, approver) => {
                let who = approver.map_or_else(|| user.to_owned(), |approver| format!("{approver} ({user})"));
                let rolls_back = policy.is_some_and(|policy| policy.rolls_back);
                let reason = with_cause(&format!("{who} voted no in wave {wave}"), &self.reason);
                change.reject(reason, rolls_back, now);
            }
        }
        Ok(())
    }
}
