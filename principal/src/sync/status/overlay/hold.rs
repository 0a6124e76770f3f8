//! Decides whether the status says that a change is held back, and shows an edit that the cluster has not compared as `OutOfSync`.

use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{HeldChange, Reported};
use tiphys_model::argocd::{AGENT_ERROR, Application, SyncStatus};
use tiphys_model::timing::DISCONNECT_GRACE_PERIOD;
use tiphys_rules::hold_reasons;
use tiphys_rules::pinning::Spec;
use tiphys_rules::readiness::is_about_other_spec;
use tiphys_rules::rollouts::waits::WaitKind;

use super::plan::{Facts, Link, REASON_INTERVAL, StatusPlan, after};
use super::unknown::may_be_step;

/// A wait for a rollout is shown after this time. The first wave gets its change sooner, and so causes no write.
const ROLLOUT_SHOWN_AFTER: Duration = Duration::from_secs(3);
/// Argo CD's controller looks at all its Applications within this time.
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_mins(3);
const NOT_COMPARED: &str = "the cluster's application controller has not compared this Application; it is busy, or it or the agent \
                            does not serve the Application's namespace";

/// `previous` is the report that `stored` has.
pub(super) fn update(
    plan: &mut StatusPlan,
    stored: &Object,
    previous: &Reported,
    facts: &Facts,
    now: Timestamp,
) {
    if matches!(facts.link, Link::NoAgent | Link::Unrouted(_)) {
        plan.overlay.hold = None;
        return;
    }
    // An outage says more than a hold, which is judged again at its end.
    if !facts.serves_agent || plan.overlay.outage().is_some() {
        return;
    }
    plan.overlay.hold = if has_waiting_edit(plan, stored, previous, facts) {
        hold_of_edit(plan, stored, facts, now)
    } else {
        hold_of_deployment(plan, facts).or_else(|| hold_of_first_comparison(plan, stored, facts, now))
    };
}

/// Returns true if the report is about an earlier spec, and something is known to delay the present one.
///
/// A difference alone proves nothing: an admission webhook on the cluster may rewrite every spec.
fn has_waiting_edit(plan: &StatusPlan, stored: &Object, previous: &Reported, facts: &Facts) -> bool {
    if facts.is_autonomous_copy {
        return false;
    }
    if facts.holds.rollout.as_ref().is_some_and(|wait| wait.has_new_branch) {
        return true;
    }
    let delivery = facts.delivery;
    let may_pin = delivery.is_pinned_by_rollout || delivery.follows_dependencies;
    let is_about_earlier_spec =
        |reported: &Reported| is_about_other_spec(&reported.status(), &Spec::of_application(stored), may_pin);
    let is_slow = facts.is_paused()
        || delivery.follows_dependencies
        || !matches!(facts.link, Link::Connected { is_far: false, .. });
    let may_be_delayed = plan.before.hold.as_ref().is_some_and(HeldChange::is_of_edit)
        || (delivery.is_pending && is_slow)
        || facts.holds.rollout.is_some()
        || !hold_reasons::of_agent(&plan.reported).is_empty()
        // A dependent on a scout is compared with the edit while it looks for commits, and then returns to its held spec.
        || (delivery.is_pinned_by_rollout && delivery.follows_dependencies && !is_about_earlier_spec(previous));
    may_be_delayed && is_about_earlier_spec(&plan.reported)
}

fn hold_of_edit(plan: &mut StatusPlan, stored: &Object, facts: &Facts, now: Timestamp) -> Option<HeldChange> {
    let reasons = hold_reasons::of_spec(&plan.reported, &plan.overlay, &facts.holds);
    if !reasons.is_empty() {
        if facts.holds.rollout.is_some() {
            plan.look_again_at(after(now, REASON_INTERVAL));
        }
        return Some(HeldChange::Edit(reasons.join("; ")));
    }

    let since = match plan.before.hold {
        Some(HeldChange::InTransit(since)) => since,
        Some(HeldChange::Edit(_)) => now,
        // `argocd app wait` does not read `comparedTo` (`checkAppWaitConditions`, Argo CD 3.4 to 3.6), and would pass on the old
        // spec. The ApplicationSet controller would answer this short-lived state with a sync.
        Some(HeldChange::Deployment(_)) | None if plan.reported.is_synced() && !may_be_step(stored) => now,
        Some(HeldChange::Deployment(_)) | None => return None,
    };
    if facts.delivery.is_pending {
        plan.look_again_at(after(now, REASON_INTERVAL));
        return Some(HeldChange::InTransit(since));
    }
    // A cluster that has the spec and does not compare it is shown as Argo CD alone would show it.
    plan.wait_until(after(since, DISCONNECT_GRACE_PERIOD), now).then_some(HeldChange::InTransit(since))
}

/// Names the pause on an Application that is out of sync or has not arrived. Argo CD shows the other causes by itself, but the
/// sync window of a pause exists only on the cluster.
fn hold_of_deployment(plan: &StatusPlan, facts: &Facts) -> Option<HeldChange> {
    let pause = hold_reasons::pauses(&facts.holds).next()?;
    let delivery = facts.delivery;
    let is_behind = match plan.reported.status().sync().status() {
        Some(SyncStatus::OutOfSync) => true,
        // A pinned Application stays `Synced`, and so does one that has not been refreshed for a commit.
        Some(_) => {
            plan.overlay.owed_refresh.is_some()
                || facts.holds.rollout.is_some()
                || (delivery.is_pinned_by_rollout && delivery.is_pending)
        }
        None => delivery.is_pending,
    };
    is_behind.then_some(HeldChange::Deployment(pause))
}

/// Says that the cluster has accepted an Application, and that nothing there looks at it.
fn hold_of_first_comparison(
    plan: &mut StatusPlan,
    stored: &Object,
    facts: &Facts,
    now: Timestamp,
) -> Option<HeldChange> {
    let is_due = plan.reported.0.is_none()
        && matches!(facts.link, Link::Connected { .. })
        && !facts.is_autonomous_copy
        && !facts.delivery.is_pending
        && !Application::of(stored).skips_reconcile();
    let created = stored.metadata.creation_timestamp.as_ref()?.0;
    if !is_due || plan.wait_until(after(created, FIRST_COMPARISON_TIMEOUT), now) {
        return None;
    }
    Some(HeldChange::Deployment(NOT_COMPARED.to_owned()))
}

/// Returns true if the cluster is not going to compare an Application, because it refuses it or does not look at it.
pub(super) fn is_ignored_by_cluster(plan: &StatusPlan, facts: &Facts) -> bool {
    let is_refused = !plan.reported.messages(&[AGENT_ERROR]).is_empty();
    let is_overlooked = plan.overlay.hold.as_ref().is_some_and(|hold| hold.reason() == NOT_COMPARED);
    facts.serves_agent && !facts.delivery.is_pending && (is_refused || is_overlooked)
}

/// Says which change a rollout keeps from the cluster. The Application is still `Synced` with its pin.
pub(super) fn show_rollout(plan: &mut StatusPlan, facts: &Facts, now: Timestamp) {
    let is_shown = |kind: &WaitKind| plan.overlay.notices.contains_key(&kind.notice());
    let was_shown = WaitKind::ALL.iter().any(is_shown);
    for kind in WaitKind::ALL {
        plan.overlay.notices.remove(&kind.notice());
    }
    let Some(wait) = &facts.holds.rollout else { return };
    // The hold of an edit is written at once anyway.
    let is_of_edit = matches!(plan.overlay.hold, Some(HeldChange::Edit(_)));
    let is_young = |since| plan.wait_until(after(since, ROLLOUT_SHOWN_AFTER), now);
    if was_shown || is_of_edit || !wait.since.is_some_and(is_young) {
        plan.overlay.notices.insert(wait.kind.notice(), wait.reason.clone().into());
    }
}
