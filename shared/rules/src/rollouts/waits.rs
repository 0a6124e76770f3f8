//! Says whether a rollout keeps a commit or an edit from one Application, and why. Pure.

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::overlay::Notice;
use tiphys_model::text::joined;

use crate::pinning::{Spec, short};
use crate::rollouts::record::{At, Blocker, Change, Entry, Phase, State};
use crate::rollouts::report::{Report, Stage};

/// A rollout's part of the answer to why a change has not arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutWait {
    pub kind: WaitKind,
    /// The text has no counts or votes, because each change of it costs a write of every Application that waits.
    pub reason: String,
    /// When the change was captured, if the wait is for that.
    pub since: Option<Timestamp>,
    /// True if the Application has been edited to follow another branch. Its status cannot tell, because that names a commit.
    pub has_new_branch: bool,
}

/// Who ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitKind {
    /// The rollout goes on by itself.
    Turn,
    Approval,
    /// The rollout needs a fix, a user's command, or a cluster that is paused or offline.
    Stopped,
}

impl WaitKind {
    pub const ALL: [Self; 3] = [Self::Turn, Self::Approval, Self::Stopped];

    pub fn notice(self) -> Notice {
        match self {
            Self::Turn => Notice::AwaitsWave,
            Self::Approval => Notice::AwaitsApproval,
            Self::Stopped => Notice::RolloutStopped,
        }
    }
}

/// Returns `None` if the cluster has been given everything that the rollout knows of.
pub fn of(original: &Object, entry: &Entry, state: &State) -> Option<RolloutWait> {
    if matches!(entry.at, At::Scout | At::Released) {
        return None;
    }
    let own = Spec::of_application(original);
    let open = state.change.as_ref().filter(|change| change.phase == Phase::Open);
    let seen = open.and_then(|change| own.branches().flatten().find_map(|branch| change.seen.get(&branch)));
    let lacking = state.change.as_ref().and_then(|change| lacking_change(&own, entry, change));
    let has_new_branch =
        lacking.is_some() && !state.revisions.is_empty() && own.pinned(&state.revisions).is_none();
    if let Some(fault) = &state.fault {
        let reason = reason(entry, &format!("keeps all changes back, because it is not ready: {fault}"));
        return Some(RolloutWait { kind: WaitKind::Stopped, reason, since: None, has_new_branch });
    }
    if let Some((kind, mut cause)) = lacking {
        if let Some(seen) = seen {
            cause = format!("{cause}, and keeps the newer commit {} for its next change", short(seen));
        }
        let since = state.change.as_ref().and_then(|change| change.began);
        return Some(RolloutWait { kind, reason: reason(entry, &cause), since, has_new_branch });
    }

    let (kind, cause) = if entry.late.is_some() && !entry.is_catching_up() {
        let revisions = entry.newest_accepted().short_revisions();
        let cause = format!("has yet to give this latecomer the accepted change, at revision {revisions}");
        if state.halt.is_some() {
            (WaitKind::Stopped, format!("{cause}, which has failed on another one"))
        } else {
            (WaitKind::Turn, cause)
        }
    } else {
        let kept = if entry.awaits_first_change() {
            "this new Application".to_owned()
        } else if own.is_pinned_as(entry.pinned()) {
            format!("the newer commit {}", short(seen?))
        } else {
            "the last edit".to_owned()
        };
        let cause = format!("keeps {kept} for its next change");
        let has_veto = state.change.as_ref().is_some_and(|change| change.veto.is_some());
        match open.and_then(blocked_by) {
            Some((kind, what)) => (kind, format!("{cause}, and the present one waits for {what}")),
            None if has_veto => (
                WaitKind::Stopped,
                format!("{cause}, which an operator may have to propose after a user's rejection"),
            ),
            None => (WaitKind::Turn, cause),
        }
    };
    Some(RolloutWait { kind, reason: reason(entry, &cause), since: None, has_new_branch: false })
}

/// Returns true if [`of`] may give another answer after this change of the state. Most changes only record a vote or open a wave.
pub fn may_differ(old: &State, new: &State) -> bool {
    let without_votes = |state: &State| {
        let change = state.change.clone().map(|change| Change { proposals: Vec::new(), ..change });
        (State { change, ..state.clone() }, state.change.as_ref().and_then(blocked_by))
    };
    without_votes(old) != without_votes(new)
}

/// Says why the commits of an Application's branches do not become changes, or returns `None` if nothing is in their way. Git may
/// have no new commit, so this is an answer for commands, and does not belong in a status.
pub fn of_next_commit(original: &Object, entry: &Entry, report: &Report) -> Option<RolloutWait> {
    if matches!(entry.at, At::Scout | At::Released) || !Spec::of_application(original).floats() {
        return None;
    }
    let cause = if let Some(problem) = &report.problem {
        format!("is not ready: {}", problem.message)
    } else if report.lacks_scout() {
        "sees no new commits, because its first wave is paused or offline".to_owned()
    } else if !report.blocked.is_empty() {
        "blocks a newer commit after a user's rejection".to_owned()
    } else if report.state == Stage::Progressing {
        format!("finishes change {} before it takes a newer commit", report.change.as_ref()?.number)
    } else {
        format!("has yet to begin its next change: {}", report.waiting_for.as_ref()?)
    };
    Some(RolloutWait {
        kind: WaitKind::Turn,
        reason: reason(entry, &cause),
        since: None,
        has_new_branch: false,
    })
}

fn reason(entry: &Entry, cause: &str) -> String {
    let rollout = &entry.rollout;
    format!("rollout {rollout} {cause}; `tiphys rollout status {rollout}` names the next step")
}

/// Says why the cluster lacks a change that is not accepted, or returns `None` if it does not.
fn lacking_change(own: &Spec, entry: &Entry, change: &Change) -> Option<(WaitKind, String)> {
    let changed = match entry.next_of(change) {
        Some(next) => next.spec.clone(),
        // An accepted change that has been undone has left nothing in the entry.
        None if change.phase == Phase::RolledBack => own.pinned(&change.revisions)?,
        None => return None,
    };
    if changed == *entry.pinned() {
        return None;
    }
    let subject = if changed.targets() == entry.pinned().targets() {
        format!("the edit in change {}", change.number)
    } else {
        format!("revision {} (change {})", changed.short_revisions(), change.number)
    };
    let verb = match change.phase {
        Phase::Capturing | Phase::Open => {
            return Some(match blocked_by(change) {
                Some((kind, what)) => (kind, format!("holds {subject} for {what}")),
                None => (WaitKind::Turn, format!("holds {subject} until this cluster's wave has its turn")),
            });
        }
        Phase::Rejected if change.is_superseded => {
            return Some((WaitKind::Turn, format!("replaces {subject} with a newer change")));
        }
        Phase::Rejected => "rejected",
        Phase::RolledBack => "rolled back",
        Phase::Accepted => return None,
    };
    let proposal = if change.veto.is_some() { ", which an operator may have to propose" } else { "" };
    Some((WaitKind::Stopped, format!("has {verb} {subject}, and waits for a commit with a fix{proposal}")))
}

/// Says what keeps the open wave from going on by itself, in words that can follow "waits for".
fn blocked_by(change: &Change) -> Option<(WaitKind, String)> {
    let (wave, blocker) = change.blocker()?;
    Some(match blocker {
        Blocker::Approval(approvers) => {
            (WaitKind::Approval, format!("the approval of {} in wave {wave}", joined(approvers, "")))
        }
        Blocker::Paused => (WaitKind::Stopped, format!("the end of a pause in wave {wave}")),
        Blocker::Offline(wave) => (WaitKind::Stopped, format!("the disconnected clusters of wave {wave}")),
    })
}
