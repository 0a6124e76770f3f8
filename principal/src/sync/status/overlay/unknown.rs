//! Decides when a report is too old to be shown, and answers the refreshes that cannot reach their cluster.
//!
//! An outage causes no sync of a progressive step, so it undoes no rollback. A step that is not `Synced`, or on which a user's
//! sync waits, keeps its revisions. If the ApplicationSet counts it as healthy, the later steps do not wait for its cluster. If a
//! step is rolled back on its cluster during the outage, the sync that is requested at its return fails, and the later steps wait
//! for the next commit or a user's sync. Only the running principal remembers that.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{Outage, OwedRefresh, Refresh, Reported, Unknown, split};
use tiphys_model::argocd::{
    Application, Comparison, HistoryEntry, Operation, annotation, field, is_generated,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::packed_json::PackedJson;
use tiphys_rules::sync::annotations::has_refresh;
use tiphys_rules::sync::operations::{self, waiting};

use super::plan::{
    Facts, GraceState, Link, OutageEffect, RefreshRequest, Report, ReturnedAs, StatusPlan, after,
};
use super::{hold, sync};

/// How often an unanswered refresh is looked at. Its agent may be gone without anybody knowing yet.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Returns true if an Application may be a step of a progressive sync, which turns automated sync off
/// (`SyncDesiredApplications`, Argo CD 3.4 to 3.6).
pub(super) fn may_be_step(application: &Object) -> bool {
    is_generated(application) && Application::of(application).spec().sync_policy().automated().is_none()
}

/// Returns true if a progressive sync has deployed the Application before.
pub(crate) fn is_step(application: &Object) -> bool {
    let view = Application::of(application);
    may_be_step(application)
        && (view.last_operation().is_some_and(Operation::is_progressive_sync)
            || view.status().history().any(HistoryEntry::is_progressive_sync))
}

/// Shows the Application as `Unknown` if its cluster's outage calls for that.
pub(super) fn show_outage(plan: &mut StatusPlan, stored: &Object, facts: &Facts, now: Timestamp) {
    let Some(outage) = facts.outage().filter(|outage| outage.effect != OutageEffect::KeepsStatus) else {
        return;
    };
    // Without a refresh, the status with which a step returns would pass for that of the newest commit.
    let needs_refresh = outage.effect == OutageEffect::UnknownUntilRefreshed || may_be_step(stored);
    if needs_refresh && plan.overlay.owed_refresh.is_none() {
        owe_refresh(plan, stored, Refresh::Normal, now);
    }
    let unknown = make_unknown(plan, stored);
    // Each replica describes an outage in its own words, and must not write them over those of another.
    if unknown.outage.as_ref().is_none_or(|shown| shown.kind != outage.kind) {
        unknown.outage = Some(Outage { kind: outage.kind, cause: outage.cause.clone(), since: now });
    }
}

/// Makes the sync status `Unknown`, and decides whether the revisions are hidden.
///
/// The ApplicationSet controller takes any change of the revisions for a new commit, also their return, and then syncs a step
/// unless it is `Synced` (`UpdateApplicationSetApplicationStatus`, Argo CD 3.4 to 3.6). So hiding them makes the later steps wait.
/// But it would undo the rollback of a step, which is `OutOfSync`.
fn make_unknown<'a>(plan: &'a mut StatusPlan, stored: &Object) -> &'a mut Unknown {
    let is_progressive = waiting::unstarted(stored).map(Operation::is_progressive_sync);
    // The controller would also write its request over that of a user (`createOrUpdateInCluster`, Argo CD 3.4 to 3.6).
    let has_users_request = is_progressive == Some(false) && may_be_step(stored);
    let hides_revisions = plan.reported.is_synced() && !has_users_request;
    plan.overlay.unknown.get_or_insert(Unknown { outage: None, hides_revisions })
}

/// Answers a refresh that the cluster will not do, or not before an outage or a pause ends. `Server.Get` of Argo CD 3.4 to 3.6 returns only when the
/// annotation is gone, and its caller takes the status for that of the newest commit, so that has to be `Unknown`.
pub(super) fn answer_refresh(plan: &mut StatusPlan, stored: &Object, facts: &Facts, now: Timestamp) {
    let Some(requested) = stored.annotation(annotation::REFRESH).map(Refresh::of) else { return };
    // A paused step gets no answer. `Unknown` could make the ApplicationSet controller sync it over a rollback or a hotfix, and
    // with any answer, `ensureApplicationsReconciled` of Argo CD 3.6 would let the later steps pass it.
    let is_paused = facts.is_paused() && facts.serves_agent && !is_step(stored);
    let is_held = match &facts.link {
        Link::NoAgent => return,
        Link::Unrouted(_) => true,
        Link::Lost(outage) => outage.effect != OutageEffect::KeepsStatus || is_paused,
        Link::Uncertain | Link::Connected { .. } => is_paused,
    };
    let is_ignored = hold::is_ignored_by_cluster(plan, facts);
    if !is_held && !is_ignored {
        if facts.outage().map_or_else(|| !facts.is_paused(), |outage| outage.grace != GraceState::Unlimited) {
            plan.look_again_at(after(now, REFRESH_INTERVAL));
        }
        return;
    }
    let is_futile =
        !is_held || matches!(facts.link, Link::Unrouted(_)) || Application::of(stored).skips_reconcile();
    if !is_futile {
        owe_refresh(plan, stored, requested, now);
        plan.overlay.unknown.get_or_insert(Unknown { outage: None, hides_revisions: false });
    } else if may_be_step(stored) {
        // Without a new comparison, `ensureApplicationsReconciled` of Argo CD 3.6 would repeat its request at once.
        return;
    }
    plan.refresh = RefreshRequest::Remove;
}

fn owe_refresh(plan: &mut StatusPlan, stored: &Object, requested: Refresh, now: Timestamp) {
    // The cluster's controller would never do the refresh (`canProcessApp`, Argo CD 3.4 to 3.6).
    if !Application::of(stored).skips_reconcile() {
        let kind = plan.overlay.owed_refresh.map_or(requested, |owed| owed.kind.max(requested));
        plan.overlay.owed_refresh = Some(OwedRefresh { kind, since: now });
    }
}

/// Makes a reachable cluster do the refresh that it owes, or send the report that ends the overlay.
pub(super) fn ask_cluster(plan: &mut StatusPlan, stored: &Object, facts: &Facts) {
    let Link::Connected { can_be_asked, .. } = facts.link else { return };
    plan.needs_report = can_be_asked && sync::reason_needs_report(plan);
    if has_refresh(stored) {
        return;
    }
    let owed = if Application::of(stored).skips_reconcile() { None } else { plan.overlay.owed_refresh };
    let needs_report = sync::failure_needs_report(&plan.overlay)
        || sync::blinds_rollout(&plan.overlay, stored, facts)
        || plan.overlay.outage().is_some()
        || owed != plan.overlay.owed_refresh;
    let refresh = match owed {
        Some(owed) => Some(owed.kind),
        None => (needs_report && !can_be_asked).then_some(Refresh::Normal),
    };
    match refresh {
        Some(refresh) if !facts.is_paused() => plan.refresh = RefreshRequest::Set(refresh),
        Some(_) | None => plan.needs_report |= needs_report && can_be_asked,
    }
}

/// Takes a new report, which ends an outage. Its comparison counts only once the cluster has done the refresh that it owes.
pub(super) fn take_report(plan: &mut StatusPlan, stored: &Object, report: Report<'_>, facts: &Facts) {
    // An Application that was created from the control plane's manifest can have an overlay even on its cluster.
    let (incoming, _) = split(report.copy);
    let former = std::mem::replace(&mut plan.reported, incoming);
    let is_refreshed = has_refresh(stored) && !has_refresh(report.copy) && !report.may_be_older;
    if is_refreshed || Application::of(stored).skips_reconcile() {
        plan.overlay.owed_refresh = None;
    }
    let Some(unknown) = plan.overlay.unknown.take() else { return };

    // A paused cluster still polls Git. A pause can last for days, so the commit that it finds ends the doubt.
    let has_polled = facts.is_paused() && !former.has_revisions_of(&plan.reported);
    if plan.overlay.owed_refresh.is_some() && !has_polled {
        plan.overlay.unknown = Some(Unknown { outage: None, ..unknown });
        plan.reported = with_comparison_of(&plan.reported, &former);
    } else if unknown.hides_revisions && may_be_step(stored) {
        plan.returned = judge_return(&former, &plan.reported);
    }
}

fn with_comparison_of(report: &Reported, former: &Reported) -> Reported {
    let comparison = former.status().sync().json().clone();
    Reported(PackedJson::edit_fields(report.0.as_ref(), &[], |status| status[field::SYNC] = comparison))
}

/// Returns `None` if a step has something to deploy that it had not deployed before its revisions were hidden.
fn judge_return(former: &Reported, report: &Reported) -> Option<ReturnedAs> {
    if report.is_synced() {
        return Some(ReturnedAs::Synced);
    }
    let has_nothing_new = ComparedWith::of(former.status().sync()).is_that_of(report.status().sync());
    (former.is_synced() && has_nothing_new).then_some(ReturnedAs::Drifted)
}

/// The revisions and the spec that Argo CD has compared a cluster with. Any others may be a real reason to sync.
#[derive(Debug)]
pub(crate) struct ComparedWith(Value);

impl ComparedWith {
    pub(crate) fn of(comparison: Comparison<'_>) -> Self {
        let revisions: Vec<&str> = comparison.revisions().iter().collect();
        Self(json!([revisions, comparison.json()[field::COMPARED_TO]]))
    }

    pub(crate) fn is_that_of(&self, comparison: Comparison<'_>) -> bool {
        operations::equal_ignoring_empty_fields(Some(&self.0), Some(&Self::of(comparison).0))
    }
}
