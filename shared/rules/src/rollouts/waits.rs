//! Says whether a rollout keeps a commit or an edit from one Application, and why. Pure.

use tiphys_model::Object;

use crate::pinning::Spec;
use crate::rollouts::record::{At, Change, Entry, Phase, State};
use crate::rollouts::report::{Report, Stage};

/// A rollout's part of the answer to why a change has not arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutWait {
    pub reason: String,
    /// True if the Application has been edited to follow another branch. Its status cannot tell, because that names a commit.
    pub has_new_branch: bool,
}

/// Returns `None` if the cluster has been given everything that the rollout knows of. `state` is that of the entry's rollout.
pub fn of(original: &Object, entry: &Entry, state: &State) -> Option<RolloutWait> {
    if matches!(entry.at, At::Scout | At::Released) {
        return None;
    }
    let own = Spec::of_application(original);
    let lacking = state.change.as_ref().and_then(|change| lacking_change(&own, entry, change));
    let has_new_branch =
        lacking.is_some() && !state.revisions.is_empty() && own.pinned(&state.revisions).is_none();
    let has_seen_commit = state.change.as_ref().is_some_and(|change| {
        change.phase == Phase::Open
            && own.branches().flatten().any(|branch| change.seen.contains_key(&branch))
    });

    let cause = match lacking {
        Some(cause) => cause,
        None if entry.late.is_some() && !entry.is_catching_up() => {
            "has yet to give this latecomer the accepted change".to_owned()
        }
        None if entry.awaits_first_change() => "keeps this new Application for its next change".to_owned(),
        None if !own.is_pinned_as(entry.pinned()) => "keeps the last edit for its next change".to_owned(),
        None if has_seen_commit => "keeps a newer commit for its next change".to_owned(),
        None => return None,
    };
    Some(RolloutWait { reason: reason(entry, &cause), has_new_branch })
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
    Some(RolloutWait { reason: reason(entry, &cause), has_new_branch: false })
}

fn reason(entry: &Entry, cause: &str) -> String {
    let rollout = &entry.rollout;
    format!("rollout {rollout} {cause}; `tiphys rollout status {rollout}` names the next step")
}

/// Says why the cluster lacks a change that is not accepted, or returns `None` if it does not.
fn lacking_change(own: &Spec, entry: &Entry, change: &Change) -> Option<String> {
    let number = change.number;
    let changed = match entry.next_of(change) {
        Some(next) => next.spec.clone(),
        // An accepted change that has been undone has left nothing in the entry.
        None if change.phase == Phase::RolledBack => own.pinned(&change.revisions)?,
        None => return None,
    };
    if changed == *entry.pinned() {
        return None;
    }
    match change.phase {
        Phase::Capturing | Phase::Open => Some(format!("has yet to give this cluster change {number}")),
        Phase::Rejected => Some(format!("has rejected change {number}, and waits for a fix")),
        Phase::RolledBack => Some(format!("has rolled back change {number}, and waits for a fix")),
        Phase::Accepted => None,
    }
}
