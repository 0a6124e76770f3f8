//! The one rule for a sync that its cluster has not started: by the end of the grace period, it has failed or is shown as queued.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;
use tiphys_model::Object;
use tiphys_model::argocd::diagnosis::SKIPPED;
use tiphys_model::argocd::overlay::{
    EndedSync, Failure, FailureKind, LocalSync, Overlay, QueuedSync, Reported, shows_queued_sync, split,
};
use tiphys_model::argocd::{Application, Operation, OperationPhase, label};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::hold_reasons;
use tiphys_rules::sync::operations::{self, id_of, waiting};

use super::plan::{
    Facts, GraceState, Link, REASON_INTERVAL, Report, ReturnedAs, StatusPlan, SyncRequest, after,
};
use super::queue_limit::time_limit;

/// For this long after the failure of a progressive sync, a repeated request is removed. The ApplicationSet controller repeats it
/// while the step is `Pending` (`SyncDesiredApplications`), in Argo CD 3.6 after 30 seconds.
const REPEAT_TIME: Duration = Duration::from_secs(60);

const NO_WITHDRAWAL: &str =
    ". If it has reached the cluster, remove it there, too: argocd-agent cannot withdraw it";
/// The beginning of the stored reason while the agent leaves a sync unacknowledged. A report can add why it does.
const NOT_ACCEPTED: &str = "the agent has not accepted it yet";
const NOT_STARTED: &str = "the cluster's application controller has not started it; it is busy, or does not watch the Application's namespace";
const BEING_DELETED: &str = "the Application is being deleted";
const NOTHING_NEW: &str = "this revision has been deployed before, and the cluster has been changed since. Sync by hand to undo that";

enum Answer {
    /// The sync is too young to be shown.
    Wait,
    Queue {
        until: Option<Timestamp>,
        reason: String,
    },
    Fail(Failure),
    /// The request is dropped without a failure.
    Remove,
}

fn fail(kind: FailureKind, detail: impl Into<String>) -> Answer {
    Answer::Fail(Failure { kind, detail: detail.into() })
}

fn queued(overlay: &Overlay) -> Option<&QueuedSync> {
    match &overlay.sync {
        Some(LocalSync::Queued(queued)) => Some(queued),
        Some(LocalSync::Failed(_)) | None => None,
    }
}

fn failed(overlay: &Overlay) -> Option<&EndedSync> {
    match &overlay.sync {
        Some(LocalSync::Failed(failed)) => Some(failed),
        Some(LocalSync::Queued(_)) | None => None,
    }
}

/// Returns the failure of a queued sync that a user has terminated or removed, or whose time is over.
fn end_of_queued(stored: &Object, queued: &QueuedSync, now: Timestamp) -> Option<Failure> {
    let request = Application::of(stored).operation();
    if queued.is_terminating || request.is_none() {
        return Some(terminated());
    }
    let until = queued.until.filter(|until| *until <= now)?;
    is_shown_as(request?, queued).then(|| expired(until))
}

/// Returns true if `queued` shows this request. Either may lack the ID, because a withheld request has none.
fn is_shown_as(request: Operation<'_>, queued: &QueuedSync) -> bool {
    match (id_of(request.json()), id_of(&queued.operation)) {
        (Some(one), Some(other)) => one == other,
        (None, _) | (_, None) => operations::is_same(request.json(), &queued.operation),
    }
}

fn terminated() -> Failure {
    Failure { kind: FailureKind::Terminated, detail: String::new() }
}

fn expired(until: Timestamp) -> Failure {
    Failure { kind: FailureKind::Expired, detail: format!("{until:.0}. Sync again when it is back") }
}

/// Returns true if the next visit will end an Application's queued sync, so that it must not be sent any more.
pub(crate) fn is_ending(stored: &Object, now: Timestamp) -> bool {
    shows_queued_sync(stored)
        && queued(&split(stored).1).is_some_and(|queued| end_of_queued(stored, queued, now).is_some())
}

/// Returns true if the ApplicationSet controller requests a sync only because the Application's revisions have returned.
pub(crate) fn is_needless(stored: &Object, recent_return: Option<ReturnedAs>) -> bool {
    recent_return.is_some() && waiting::unstarted(stored).is_some_and(Operation::is_progressive_sync)
}

/// Returns true if an Application's request is withheld until a rollout releases an edit. It is never shown as queued, because that
/// would cover the cluster's last operation, which the rollout has to judge before it can begin its next change.
fn is_withheld_under_rollout(stored: &Object, facts: &Facts) -> bool {
    facts.delivery.is_pinned_by_rollout && waiting::is_provoked(stored)
}

/// Returns true if a sync that is shown as queued has been withheld under a rollout since. Only a report brings back what it covers.
pub(super) fn blinds_rollout(overlay: &Overlay, stored: &Object, facts: &Facts) -> bool {
    queued(overlay).is_some() && is_withheld_under_rollout(stored, facts)
}

/// Returns the request that is withheld under a rollout, if a user has terminated it. It has no state, so Argo CD's server has
/// marked the one of the last operation, which has ended.
fn terminated_withheld<'a>(stored: &'a Object, facts: &Facts) -> Option<Operation<'a>> {
    let application = Application::of(stored);
    let status = application.status();
    let last = status.operation_state()?;
    let is_marked = last.phase() == Some(OperationPhase::Terminating) && last.finished_at().is_some();
    // A sync that waits for its retry has the time of an end, too. Unlike a withheld request, it has an ID.
    let request = application.operation().filter(|request| id_of(request.json()).is_none())?;
    (is_marked && is_withheld_under_rollout(stored, facts)).then_some(request)
}

/// Keeps a queued sync in line with the field `operation`, which may have got its ID, or may have been replaced by another request.
pub(super) fn follow_request(plan: &mut StatusPlan, stored: &Object) {
    let Some(LocalSync::Queued(queued)) = &mut plan.overlay.sync else { return };
    let Some(request) = Application::of(stored).operation() else { return };
    if !is_shown_as(request, queued) {
        plan.overlay.sync = None;
    } else if id_of(&queued.operation).is_none() {
        queued.operation.clone_from(request.json());
    }
}

/// Answers the sync that waits on an Application, if one does.
pub(super) fn answer(plan: &mut StatusPlan, stored: &Object, facts: &Facts, now: Timestamp) {
    let shown = queued(&plan.overlay).cloned();
    if let Some(shown) = &shown
        && let Some(mut failure) = end_of_queued(stored, shown, now)
    {
        if matches!(facts.link, Link::Connected { can_be_asked: false, .. }) {
            failure.detail.push_str(NO_WITHDRAWAL);
        }
        end(plan, &shown.operation, failure, now);
        return;
    }
    if let Some(request) = terminated_withheld(stored, facts) {
        end(plan, request.json(), terminated(), now);
        return;
    }
    if plan.request == SyncRequest::Remove {
        return;
    }
    let Some(sync) = waiting::unstarted(stored) else {
        return;
    };
    let since = waiting::requested_at(stored).or_else(|| Some(shown.as_ref()?.since)).unwrap_or(now);

    let waiting = WaitingSync { stored, sync, since, shown: shown.as_ref(), facts, now };
    match waiting.decide(plan) {
        Answer::Wait => {}
        Answer::Queue { until, reason } => {
            plan.look_again_at(until.unwrap_or_else(|| after(now, REASON_INTERVAL)));
            let operation = sync.json().clone();
            let queued = QueuedSync { operation, since, until, reason, is_terminating: false };
            plan.overlay.sync = Some(LocalSync::Queued(queued));
        }
        Answer::Remove => remove(plan),
        Answer::Fail(failure) => match failed(&plan.overlay) {
            // Argo CD 3.4 never stops repeating the request if the template has automated sync, so that is left until the
            // cluster is back.
            Some(last) if is_repetition(last, sync, &failure, &plan.reported) => {
                if now < after(last.ended_at, REPEAT_TIME) {
                    remove(plan);
                } else if last.has_later_report {
                    end(plan, sync.json(), failure, now);
                }
            }
            Some(_) | None => end(plan, sync.json(), failure, now),
        },
    }
}

/// Returns true if a progressive sync fails as the `last` one has. A step stays `Pending` until a sync of its new commit has begun,
/// so that needs a failure of its own.
fn is_repetition(last: &EndedSync, sync: Operation<'_>, failure: &Failure, reported: &Reported) -> bool {
    sync.is_progressive_sync()
        && Operation::new(&last.operation).is_progressive_sync()
        && last.failure.kind == failure.kind
        && last.revisions == revisions_of(sync, reported)
}

/// Returns the revisions that a sync is to deploy, as far as they are known. A progressive sync names none, and is requested for
/// those of the last comparison.
fn revisions_of(sync: Operation<'_>, reported: &Reported) -> Vec<String> {
    let status = reported.status();
    let revisions =
        if sync.is_progressive_sync() { status.sync().revisions() } else { sync.sync().revisions() };
    revisions.iter().map(str::to_owned).collect()
}

fn end(plan: &mut StatusPlan, operation: &Value, failure: Failure, now: Timestamp) {
    plan.request = SyncRequest::Remove;
    plan.failure = Some(failure.clone());
    plan.overlay.sync = Some(LocalSync::Failed(EndedSync {
        operation: operation.clone(),
        ended_at: now,
        failure,
        revisions: revisions_of(Operation::new(operation), &plan.reported),
        has_later_report: false,
    }));
}

fn remove(plan: &mut StatusPlan) {
    plan.request = SyncRequest::Remove;
    if queued(&plan.overlay).is_some() {
        plan.overlay.sync = None;
    }
}

struct WaitingSync<'a> {
    stored: &'a Object,
    sync: Operation<'a>,
    /// The time of the request.
    since: Timestamp,
    /// Set if the sync is shown as queued already.
    shown: Option<&'a QueuedSync>,
    facts: &'a Facts,
    now: Timestamp,
}

impl WaitingSync<'_> {
    fn decide(&self, plan: &mut StatusPlan) -> Answer {
        let Self { stored, facts, .. } = *self;
        if let Some(failure) = &facts.decided_failure {
            return Answer::Fail(failure.clone());
        }
        if is_needless(stored, facts.recent_return) {
            match facts.recent_return {
                Some(ReturnedAs::Synced) => return Answer::Remove,
                // The step stays `Pending`, and its request is repeated, until an operation has begun.
                Some(ReturnedAs::Drifted) => return fail(FailureKind::NotSent, NOTHING_NEW),
                None => {}
            }
        }
        // A deletion takes the request out of the outbox. Without a result of its own, the one before it would return.
        if stored.is_deleting() && !self.may_be_starting() {
            return fail(FailureKind::Unconfirmed, BEING_DELETED);
        }
        match (&facts.link, self.shown) {
            (Link::Unrouted(why), _) if !operations::is_running(stored) => fail(FailureKind::NotSent, why),
            (_, Some(shown)) if shown.until.is_some() => {
                Answer::Queue { until: shown.until, reason: shown.reason.clone() }
            }
            (Link::Lost(outage), _) if outage.grace == GraceState::Over => self.during_outage(&outage.cause),
            (Link::NoAgent | Link::Unrouted(_), _) => Answer::Wait,
            (Link::Lost(_) | Link::Uncertain | Link::Connected { .. }, _) => match self.reason_to_queue(plan)
            {
                Some(reason) => Answer::Queue { until: None, reason },
                None => Answer::Wait,
            },
        }
    }

    /// Returns true if a cluster may be about to report the start of the sync.
    fn may_be_starting(&self) -> bool {
        match self.facts.link {
            Link::Lost(_) => false,
            Link::Connected { .. } => self.shown.is_none_or(is_on_cluster),
            Link::Uncertain | Link::NoAgent | Link::Unrouted(_) => true,
        }
    }

    /// A sync fails as it does when Argo CD alone cannot reach a cluster, unless it may be queued.
    fn during_outage(&self, cause: &str) -> Answer {
        let key = label::QUEUE_SYNCS_FOR;
        let waited = Duration::try_from(self.now.duration_since(self.since)).unwrap_or_default();
        match time_limit(self.sync, self.facts.queue_syncs_for, waited) {
            Err(invalid) => fail(FailureKind::NotSent, format!("{key}: {invalid}")),
            Ok(Duration::ZERO) => fail(
                FailureKind::Unconfirmed,
                format!(
                    "{cause}. Sync again when it is back, or queue the sync with --async --info {key}=12h"
                ),
            ),
            Ok(limit) if limit <= waited => Answer::Fail(expired(after(self.since, limit))),
            Ok(_) if self.lacks_id() => Answer::Wait,
            Ok(limit) => Answer::Queue { until: Some(after(self.since, limit)), reason: cause.to_owned() },
        }
    }

    /// Returns true if the request is about to get its ID, which has its time.
    fn lacks_id(&self) -> bool {
        id_of(self.sync.json()).is_none() && !self.sync.is_progressive_sync()
    }

    /// Returns why the sync waits, or `None` if that is not to be shown now. Such a sync does not fail: with Argo CD alone, it
    /// would also wait for a busy controller.
    fn reason_to_queue(&self, plan: &mut StatusPlan) -> Option<String> {
        let facts = self.facts;
        // The state of a running operation must stay visible, and shows by itself why the next one waits.
        if !facts.serves_agent || self.lacks_id() || operations::is_running(self.stored) {
            plan.look_again_at(after(self.now, REASON_INTERVAL));
            return None;
        }
        // A progressive sync can be dropped without a result, and the cluster's older one would then return over the failure.
        let would_lose_failure = self.sync.is_progressive_sync() && failed(&plan.overlay).is_some();
        if would_lose_failure || is_withheld_under_rollout(self.stored, facts) {
            return None;
        }
        if Application::of(self.stored).skips_reconcile() {
            return Some(SKIPPED.to_owned());
        }
        if let Some(pause) = hold_reasons::pauses(&facts.holds).next() {
            return Some(pause);
        }
        if plan.request == SyncRequest::Withhold {
            return plan.overlay.hold.as_ref().map(|hold| hold.reason().to_owned());
        }
        if self.shown.is_none() && plan.wait_until(after(self.since, facts.grace_period), self.now) {
            return None;
        }
        match facts.outage() {
            Some(outage) if outage.grace == GraceState::Running && self.shown.is_none() => None,
            Some(outage) => Some(outage.cause.clone()),
            // The pending message may be about something else.
            None if facts.delivery.is_pending && !self.shown.is_some_and(is_on_cluster) => {
                let known = self.shown.filter(|shown| is_unaccepted(shown));
                Some(known.map_or(NOT_ACCEPTED, |shown| &shown.reason).to_owned())
            }
            None => Some(NOT_STARTED.to_owned()),
        }
    }
}

/// Withholds a progressive sync while the overlay provokes one, and drops one that is outdated. `former` is the stored report.
pub(super) fn gate_progressive_sync(
    plan: &mut StatusPlan,
    stored: &Object,
    former: &Reported,
    report: Option<Report<'_>>,
) {
    if !Application::of(stored).operation().is_some_and(Operation::is_progressive_sync) {
        return;
    }
    let Some(sync) = waiting::unstarted(stored) else { return };
    if report.is_some_and(|report| has_taken(report.copy, sync.json())) {
        return;
    }
    // The controller repeats a request that could not be sent only if the revisions change.
    if let Some(unknown) = &mut plan.overlay.unknown {
        unknown.hides_revisions = true;
    }
    if !plan.before.replaces_sync_status(former) {
        // The step waits for its turn again. The old request would deploy a commit that the earlier steps have not passed.
        if queued(&plan.before).is_some() && !former.has_revisions_of(&plan.reported) {
            remove(plan);
        }
        return;
    }
    if plan.overlay.replaces_sync_status(&plan.reported) {
        plan.request = SyncRequest::Withhold;
    } else if plan.reported.is_synced()
        || !former.has_revisions_of(&plan.reported)
        || plan.before.unknown.is_some()
    {
        // The shown sync status or phase changes, so the controller looks again (`shouldRequeueForApplication`, Argo CD 3.4 to 3.6).
        remove(plan);
    } else {
        plan.request = SyncRequest::Release;
    }
}

fn has_taken(copy: &Object, operation: &Value) -> bool {
    id_of(operation).is_some_and(|id| operations::has_taken(copy, id))
}

/// Ends the display of a queued or failed sync if a report has something newer to show. `former` is the stored report.
pub(super) fn take_report(
    plan: &mut StatusPlan,
    stored: &Object,
    former: &Reported,
    report: Report<'_>,
    facts: &Facts,
) {
    let copy = Application::of(report.copy);
    let waits_on_cluster = |operation: &Value| {
        !operations::is_running(report.copy)
            && copy.operation().is_some_and(|on_cluster| id_of(on_cluster.json()) == id_of(operation))
    };
    let has_started = |operation: &Value| {
        id_of(operation).is_some()
            && copy.last_operation().and_then(|last| id_of(last.json())) == id_of(operation)
    };
    let stays = match &mut plan.overlay.sync {
        None => return,
        Some(LocalSync::Queued(_)) if is_withheld_under_rollout(stored, facts) => false,
        Some(LocalSync::Queued(queued)) if has_started(&queued.operation) => false,
        Some(LocalSync::Queued(queued)) if has_taken(report.copy, &queued.operation) => {
            waits_on_cluster(&queued.operation)
        }
        Some(LocalSync::Queued(_)) => {
            report.may_be_older || copy.has_operation() || waiting::is_provoked(stored)
        }
        Some(LocalSync::Failed(failed)) => {
            let has_newer = has_started(&failed.operation)
                || has_sync_after(failed, former, copy)
                || (copy.has_operation() && !waits_on_cluster(&failed.operation));
            failed.has_later_report = true;
            !has_newer
        }
    };
    if !stays {
        plan.overlay.sync = None;
    }
    if let Some(LocalSync::Queued(queued)) = &mut plan.overlay.sync
        && is_unaccepted(queued)
    {
        // The queued sync covers the state of the running one, which may hang in a hook.
        queued.reason = match &copy.overview().progress {
            Some(progress) => format!("{NOT_ACCEPTED}, because another {progress}"),
            None => NOT_ACCEPTED.to_owned(),
        };
    }
}

fn is_unaccepted(queued: &QueuedSync) -> bool {
    queued.reason.starts_with(NOT_ACCEPTED)
}

/// Returns true if the agent has accepted a queued sync, so that only the cluster's controller keeps it waiting.
fn is_on_cluster(queued: &QueuedSync) -> bool {
    queued.reason == NOT_STARTED
}

/// Returns true if a plan begins to show that the agent has not accepted a sync. Only a report can tell why.
pub(super) fn reason_needs_report(plan: &StatusPlan) -> bool {
    queued(&plan.overlay).is_some_and(is_unaccepted) && !queued(&plan.before).is_some_and(is_unaccepted)
}

/// Returns true if the cluster's last operation is newer than a failure. The clocks of both sides decide that only in the first
/// report. In a later one, any other operation is newer.
fn has_sync_after(failed: &EndedSync, former: &Reported, copy: Application<'_>) -> bool {
    let Some(started_at) = copy.operation_started_at() else { return false };
    if failed.has_later_report {
        return former.status().operation_state().is_none_or(|known| known.started_at() != started_at);
    }
    let last_step = copy.operation_finished_at().unwrap_or(started_at);
    last_step.parse().is_ok_and(|time: Timestamp| time > failed.ended_at)
}

/// Returns true if a failure covers the cluster's last operation, which rollouts have to judge.
pub(super) fn failure_needs_report(overlay: &Overlay) -> bool {
    failed(overlay).is_some_and(|failed| !failed.has_later_report)
}
