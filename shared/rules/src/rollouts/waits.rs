//! Says whether a rollout keeps a commit or an edit from one Application, and why. Pure.

use jiff::Timestamp;
use tiphys_model::argocd::overlay::Notice;
use tiphys_model::text::joined;
use tiphys_model::{AgentName, Object};

use crate::pinning::{Spec, short};
use crate::rollouts::record::{At, Change, Entry, Phase, State};
use crate::rollouts::report::{Report, Stage, Wave};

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
    /// The rollout needs a fix, or a user's command.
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

/// The rollout of an Application, as far as it explains a wait.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    pub agent: &'a AgentName,
    pub state: &'a State,
    /// The waves of its last report. Only their names, members and approvers count, which all replicas agree on.
    pub waves: &'a [Wave],
}

/// Returns `None` if the cluster has been given everything that the rollout knows of.
pub fn of(original: &Object, entry: &Entry, situation: Situation<'_>) -> Option<RolloutWait> {
    if matches!(entry.at, At::Scout | At::Released) {
        return None;
    }
    let state = situation.state;
    let own = Spec::of_application(original);
    if let Some(change) = &state.change
        && let Some((kind, cause)) = lacking_change(&own, entry, change, situation)
    {
        let has_new_branch = !state.revisions.is_empty() && own.pinned(&state.revisions).is_none();
        return Some(RolloutWait {
            kind,
            reason: reason(entry, &cause),
            since: change.began,
            has_new_branch,
        });
    }

    let open = state.change.as_ref().filter(|change| change.phase == Phase::Open);
    let seen = open.and_then(|change| own.branches().flatten().find_map(|branch| change.seen.get(&branch)));
    let (kind, cause) = if entry.late.is_some() && !entry.is_catching_up() {
        let revisions = entry.newest_accepted().short_revisions();
        let kind = if state.halt.is_some() { WaitKind::Stopped } else { WaitKind::Turn };
        (kind, format!("has yet to give this latecomer the accepted change, at revision {revisions}"))
    } else {
        let kept = if entry.awaits_first_change() {
            "this new Application".to_owned()
        } else if own.is_pinned_as(entry.pinned()) {
            format!("the newer commit {}", short(seen?))
        } else {
            "the last edit".to_owned()
        };
        let cause = format!("keeps {kept} for its next change");
        match open.and_then(|change| missing_approval(change, situation)) {
            Some(approval) => (WaitKind::Approval, format!("{cause}, and the present one needs {approval}")),
            None => (WaitKind::Turn, cause),
        }
    };
    Some(RolloutWait { kind, reason: reason(entry, &cause), since: None, has_new_branch: false })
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
fn lacking_change(
    own: &Spec,
    entry: &Entry,
    change: &Change,
    situation: Situation<'_>,
) -> Option<(WaitKind, String)> {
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
        Phase::Capturing | Phase::Open => return Some(wait_in_open_change(&subject, change, situation)),
        Phase::Rejected if change.is_superseded => {
            return Some((WaitKind::Turn, format!("replaces {subject} with a newer change")));
        }
        Phase::Rejected => "rejected",
        Phase::RolledBack => "rolled back",
        Phase::Accepted => return None,
    };
    Some((WaitKind::Stopped, format!("has {verb} {subject}, and waits for a fix")))
}

fn wait_in_open_change(subject: &str, change: &Change, situation: Situation<'_>) -> (WaitKind, String) {
    let is_own = |wave: &&Wave| wave.clusters.iter().any(|cluster| cluster.agent == *situation.agent);
    let own_wave = situation.waves.iter().find(is_own).map(|wave| wave.name.as_str());
    // A wave is approved after its clusters have got the change.
    let is_opened = own_wave.is_some_and(|wave| change.proposal_of(wave).is_some());
    if !is_opened && let Some(approval) = missing_approval(change, situation) {
        return (WaitKind::Approval, format!("holds {subject} for {approval}"));
    }
    let cause = match own_wave {
        Some("") | None => format!("gives this cluster {subject} after all waves"),
        Some(wave) => format!("gives this cluster {subject} with wave {wave}"),
    };
    (WaitKind::Turn, cause)
}

/// Names the approvers without whom the open wave cannot pass, or returns `None` if it needs none.
fn missing_approval(change: &Change, situation: Situation<'_>) -> Option<String> {
    let proposal = change.proposal()?;
    let wave = situation.waves.iter().find(|wave| wave.name == proposal.wave)?;
    let names = wave.approvers.iter().map(|approver| &approver.name);
    let missing = joined(names.filter(|name| !proposal.approvals.contains_key(*name)), "");
    (!missing.is_empty()).then(|| format!("the approval of {missing} in wave {}", wave.name))
}
