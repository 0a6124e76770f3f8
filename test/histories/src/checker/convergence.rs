//! Promise 4: when the faults have ended and all is approved, every cluster reaches the wanted version. A history ends only then.

use super::timeline::Timeline;
use super::{Breach, Exception, Verdict};
use crate::history::{Fact, History, or_nothing};
use crate::script::Feature;
use crate::step::{Operation, Step, Target};

pub(super) fn check(timeline: &Timeline<'_>, verdict: &mut Verdict) {
    for target in timeline.targets() {
        let mut syncs = timeline.attempts(Step::On(Operation::Sync, target), ..);
        if timeline.has(Feature::RollingSync) && syncs.any(|sync| timeline.may_be_pinned(target, sync.began))
        {
            verdict.excuse(Exception::RollingSyncMissesPin);
        }
        let Some(detail) = difference(timeline, target) else { continue };
        if is_deleted_during_retries(timeline, target) {
            verdict.excuse(Exception::DeletionWaitsForSync);
        } else {
            verdict.report(Breach::NeverArrived, target, timeline.history.end, detail);
        }
    }
}

/// Returns true if the Application should be gone, but Argo CD still retries a sync. Its controller deletes nothing while an
/// operation is open (`processAppOperationQueueItem`), and five retries take longer than a team waits.
fn is_deleted_during_retries(timeline: &Timeline<'_>, target: Target) -> bool {
    let end = timeline.history.end;
    let is_wanted = |time| timeline.intent(time).wanted(target).is_some();
    let Some((requested_at, _)) = timeline.last_sync(target, end) else { return false };
    let precedes_deletion = is_wanted(timeline.outages(target.cluster).settled_before(requested_at));
    let last = timeline.rows(target).last();
    let is_retrying = last.is_some_and(|(_, row)| row.message.contains("Retrying attempt"));
    !is_wanted(end) && precedes_deletion && is_retrying
}

/// Returns the Applications whose workloads are not as wanted at the end of this history.
pub fn lagging(history: &History) -> Vec<Target> {
    let timeline = Timeline::new(history);
    timeline.targets().into_iter().filter(|&target| difference(&timeline, target).is_some()).collect()
}

fn difference(timeline: &Timeline<'_>, target: Target) -> Option<String> {
    let intent = timeline.intent(timeline.history.end);
    let wanted = intent.wanted(target);
    let runs = timeline.version(target, timeline.history.end);
    if runs != wanted {
        return Some(format!("ran {} in the end, instead of {}", or_nothing(runs), or_nothing(wanted)));
    }
    let needs_claim = wanted.and_then(|it| intent.commit(it.commit)).is_some_and(|commit| commit.has_claims);
    let last =
        timeline.facts(target).rfind(|(_, fact)| matches!(fact, Fact::ClaimCreated | Fact::ClaimDeleted));
    let has_claim = matches!(last, Some((_, Fact::ClaimCreated)));
    (needs_claim && !has_claim).then(|| "lacked its volume claim in the end".to_owned())
}
