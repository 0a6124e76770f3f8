mod borders;

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use tiphys_model::argocd::overlay::{
    Failure, FailureKind, HeldChange, LocalSync, OutageKind, Overlay, Refresh, compose,
};
use tiphys_model::argocd::{Application, annotation, label};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::pause::{Command, Record};
use tiphys_rules::pinning::Spec;
use tiphys_rules::readiness::{Readiness, Status};
use tiphys_rules::rollouts::waits::{RolloutWait, WaitKind};
use tiphys_rules::sync::operations::{self, waiting};
use tiphys_rules::sync::ownership::Decision;

use super::*;
use crate::sync::status::apply::take_status;

const MINUTE: Duration = Duration::from_secs(60);
const NIGHT: Duration = Duration::from_hours(12);

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn spec(path: &str) -> Value {
    json!({"source": {"repoURL": "https://git.example.com/shop.git", "path": path, "targetRevision": "main"}})
}

fn status(sync: &str, revision: &str, path: &str) -> Value {
    json!({"sync": {"status": sync, "revision": revision, "comparedTo": spec(path)}, "health": {"status": "Healthy"}})
}

fn synced() -> Value {
    status("Synced", "a1", "old")
}

fn by_user() -> Value {
    json!({"sync": {"revision": "a1"}})
}

fn by_set() -> Value {
    json!({"sync": {}, "initiatedBy": {"username": "applicationset-controller", "automated": true}})
}

fn connected() -> Facts {
    let link = Link::Connected { can_be_asked: true, is_far: false };
    Facts { link, serves_agent: true, grace_period: MINUTE, ..Facts::default() }
}

fn sending() -> Facts {
    Facts { delivery: Delivery { is_pending: true, ..Delivery::default() }, ..connected() }
}

fn far() -> Facts {
    Facts { link: Link::Connected { can_be_asked: true, is_far: true }, ..sending() }
}

fn paused() -> Facts {
    let mut facts = sending();
    facts.holds.pauses.push(Record { version: 1, ..Record::new(Command::Pause, at(0)) });
    facts
}

fn wait(kind: WaitKind) -> RolloutWait {
    // The change is too young to be shown.
    RolloutWait { kind, reason: "rollout shop".to_owned(), since: Some(at(2000)), has_new_branch: false }
}

fn held_by_rollout() -> Facts {
    let mut facts = connected();
    facts.delivery.is_pinned_by_rollout = true;
    facts.holds.rollout = Some(wait(WaitKind::Turn));
    facts
}

fn offline() -> Facts {
    let outage = OutageFacts {
        kind: OutageKind::Unreachable,
        cause: "it is off".to_owned(),
        is_from_agent: false,
        effect: OutageEffect::Unknown,
        grace: GraceState::Over,
    };
    Facts { link: Link::Lost(outage), ..connected() }
}

/// An Application at the control plane, to which plans are applied as the writer does.
struct Stored(Object);

impl Stored {
    fn new(status: &Value) -> Self {
        let application =
            json!({"metadata": {"name": "shop", "uid": "u"}, "spec": spec("old"), "status": status});
        Self(serde_json::from_value(application).unwrap())
    }

    fn step(status: &Value) -> Self {
        let owner =
            json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "s", "uid": "s"});
        let mut step = Self::new(status);
        step.0.metadata.owner_references = serde_json::from_value(json!([owner])).unwrap();
        step
    }

    fn edited(mut self) -> Self {
        self.0.set_field("spec", Some(spec("new")));
        self
    }

    /// Requests a sync in second 1,000.
    fn with_sync(mut self, operation: Value) -> Self {
        self.0.set_field("operation", Some(operation));
        let Decision::Replace(named) = operations::assign_id(&self.0, None, &waiting::dated("id", at(1000)))
        else {
            panic!("the sync got no ID")
        };
        Self(*named)
    }

    /// Also checks that a second visit would write nothing.
    fn visit(&mut self, facts: &Facts, second: i64) -> StatusPlan {
        let plan = overlay(&self.0, None, facts, at(second));
        self.0 = plan.applied_to(&self.0);
        assert_eq!(overlay(&self.0, None, facts, at(second)).applied_to(&self.0), self.0);
        plan
    }

    fn report(&mut self, status: &Value, facts: &Facts, second: i64) -> StatusPlan {
        let mut copy = Self::new(status).0;
        copy.annotate(annotation::SOURCE_UID, "u");
        let may_be_older = facts.delivery.is_pending;
        let plan = overlay(&self.0, Some(Report { copy: &copy, may_be_older }), facts, at(second));
        copy.status = compose(&plan.reported, &plan.overlay);
        if let Decision::Replace(mut next) = take_status(Some(&self.0), &copy, may_be_older) {
            plan.edit_requests(&self.0, &mut next);
            self.0 = *next;
        }
        plan
    }

    fn overlay(&self) -> Overlay {
        split(&self.0).1
    }

    /// Returns the sync status, the health and the revision that Argo CD shows.
    fn shown(&self) -> String {
        let view = Application::of(&self.0);
        let revision = view.compared_revisions().iter().next().unwrap_or("-");
        format!("{} {} {revision}", view.sync_status().unwrap(), view.health_status().unwrap())
    }

    fn message(&self) -> &str {
        Application::of(&self.0).operation_message()
    }

    fn has_request(&self) -> bool {
        Application::of(&self.0).has_operation()
    }
}

#[test]
fn held_edit_is_out_of_sync_whatever_the_cause() {
    let mut dependent = sending();
    dependent.delivery.follows_dependencies = true;
    for (facts, reason) in
        [(paused(), "paused"), (held_by_rollout(), "rollout"), (dependent, "about to"), (far(), "about to")]
    {
        let mut unedited = Stored::new(&synced());
        assert!(unedited.visit(&facts, 0).overlay.is_empty(), "{reason}");

        let mut stored = unedited.edited();
        stored.visit(&facts, 0);
        stored.report(&synced(), &facts, 1);
        assert!(stored.overlay().hold.unwrap().reason().contains(reason));
        stored.visit(&connected(), 2);
        assert_eq!(stored.shown(), "OutOfSync Healthy a1", "{reason}");
        stored.report(&status("Synced", "a1", "new"), &connected(), 3);
        assert!(stored.overlay().is_empty(), "{reason}");
    }
}

#[test]
fn dependent_that_returns_from_a_look_is_out_of_sync() {
    let delivery = Delivery { is_pinned_by_rollout: true, follows_dependencies: true, is_pending: false };
    let facts = Facts { delivery, ..connected() };
    let mut stored = Stored::new(&status("OutOfSync", "a1", "new")).edited();
    stored.report(&synced(), &facts, 0);
    assert_eq!(stored.shown(), "OutOfSync Healthy a1");

    // A webhook may rewrite the spec on a cluster that has never reported the present one.
    let mut rewritten = Stored::new(&synced()).edited();
    assert!(rewritten.report(&synced(), &facts, 0).overlay.is_empty());
}

#[test]
fn edit_on_a_near_cluster_costs_no_write() {
    assert!(Stored::new(&synced()).edited().visit(&sending(), 0).overlay.is_empty());
}

#[test]
fn reverted_edit_is_synced_without_a_report() {
    let mut stored = Stored::new(&synced()).edited();
    stored.visit(&paused(), 0);
    stored.0.set_field("spec", Some(spec("old")));
    stored.visit(&paused(), 1);
    assert_eq!(stored.0, Stored::new(&synced()).0);
}

#[test]
fn spec_that_the_cluster_rewrites_is_not_held_for_ever() {
    let mut stored = Stored::new(&synced()).edited();
    stored.visit(&far(), 0);
    assert_eq!(stored.visit(&connected(), 59).overlay.hold, Some(HeldChange::InTransit(at(0))));
    assert!(stored.visit(&connected(), 60).overlay.is_empty());
}

#[test]
fn held_edit_starts_no_progressive_sync() {
    for (compared, expected) in [("Synced", SyncRequest::Remove), ("OutOfSync", SyncRequest::Release)] {
        let mut step = Stored::step(&synced()).edited();
        step.visit(&paused(), 0);
        step.0.set_field("operation", Some(by_set()));
        step.visit(&paused(), 1);
        step.report(&synced(), &connected(), 2);
        assert!(waiting::is_provoked(&step.0) && step.message().starts_with("Queued"));
        assert_eq!(step.report(&status(compared, "a1", "new"), &connected(), 3).request, expected);
        assert_eq!(step.has_request(), expected == SyncRequest::Release);
    }
}

#[test]
fn withheld_sync_keeps_no_scout_from_looking_and_proves_nothing() {
    let pinned = Spec::of_application(&Stored::step(&synced()).0);
    let mut step = Stored::step(&synced()).edited();
    step.visit(&paused(), 0);
    step.0.set_field("operation", Some(by_set()));
    step.visit(&paused(), 1);
    assert_eq!(Status::of(&step.0).assess(&pinned, None).readiness, Readiness::Pending);
    assert!(Status::of(&step.0).is_done_with(&pinned));

    let mut without_hold = Stored::step(&synced());
    without_hold.0.set_field("operation", Some(by_set()));
    assert!(!Status::of(&without_hold.0).is_done_with(&pinned));
}

#[test]
fn withheld_sync_hides_no_result_from_a_rollout() {
    let pinned = Spec::of_application(&Stored::step(&synced()).0);
    let by_rollout = held_by_rollout();
    for (phase, expected) in [("Succeeded", Readiness::Ready), ("Failed", Readiness::SyncFailed)] {
        let mut report = synced();
        report["operationState"] = json!({"phase": phase, "syncResult": {"revision": "a1"}});

        // A pause from before the rollout shows the request as queued.
        for (first, is_covered) in [(&by_rollout, false), (&paused(), true)] {
            let mut step = Stored::step(&report).edited();
            step.visit(first, 0);
            step.0.set_field("operation", Some(by_set()));
            step.visit(first, 1);
            assert_eq!(step.visit(&by_rollout, 2).needs_report, is_covered);

            step.report(&report, &by_rollout, 3);
            assert!(!step.visit(&by_rollout, 600).needs_report);
            assert!(waiting::is_provoked(&step.0));
            assert_eq!(Status::of(&step.0).assess(&pinned, None).readiness, expected);
        }
    }
}

#[test]
fn sync_that_is_withheld_under_a_rollout_can_be_terminated() {
    let mut report = synced();
    report["operationState"] = json!({"phase": "Failed", "finishedAt": "1970-01-01T00:00:00Z"});
    let mut step = Stored::step(&report).edited();
    step.visit(&held_by_rollout(), 0);
    step.0.set_field("operation", Some(by_set()));
    step.visit(&held_by_rollout(), 1);

    step.0.edit_status(|status| status["operationState"]["phase"] = json!("Terminating"));
    let failure = step.visit(&held_by_rollout(), 2).failure;
    assert_eq!(failure.unwrap().kind, FailureKind::Terminated);
    assert!(!step.has_request());
    assert!(step.visit(&held_by_rollout(), 32).needs_report);
}

#[test]
fn rolled_back_step_keeps_its_revision_in_an_outage() {
    for (sync, revision) in [("OutOfSync", "a1"), ("Synced", "-")] {
        let report = status(sync, "a1", "old");
        let mut step = Stored::step(&report);
        step.visit(&offline(), 0);
        assert_eq!(step.shown(), format!("Unknown Unknown {revision}"));
        step.report(&report, &connected(), 600);
        assert_eq!(step.shown(), format!("Unknown Healthy {revision}"));
        step.visit(&connected(), 600);
        assert_eq!(step.0.annotation(annotation::REFRESH), Some("normal"));
        step.report(&report, &connected(), 601);
        assert_eq!(step.0.status, Stored::step(&report).0.status);
    }
}

#[test]
fn step_syncs_after_an_outage_only_for_a_change() {
    for (report, expected) in [
        (status("Synced", "b2", "old"), Some(ReturnedAs::Synced)),
        (status("OutOfSync", "a1", "old"), Some(ReturnedAs::Drifted)),
        (status("OutOfSync", "b2", "old"), None),
        (status("OutOfSync", "a1", "new"), None),
    ] {
        let mut step = Stored::step(&synced());
        step.visit(&offline(), 0);
        step.report(&report, &connected(), 1);
        step.visit(&connected(), 1);
        let recent_return = step.report(&report, &connected(), 2).returned;
        assert_eq!(recent_return, expected);
        let mut step = step.with_sync(by_set());
        step.visit(&Facts { recent_return, ..connected() }, 1001);
        assert_eq!(step.has_request(), expected.is_none());
    }
}

#[test]
fn repeated_progressive_sync_fails_only_once() {
    let mut step = Stored::step(&status("OutOfSync", "a1", "old")).with_sync(by_set());
    assert!(step.visit(&offline(), 1060).failure.is_some());
    assert_eq!(step.shown(), "Unknown Unknown -", "the sync would not be requested again");
    for (second, stays) in [(1061, false), (1120, true)] {
        step.0.set_field("operation", Some(by_set()));
        assert_eq!(step.visit(&offline(), second).failure, None);
        assert_eq!(step.has_request(), stays);
    }
}

#[test]
fn refresh_in_a_pause_is_answered_and_done_later() {
    let mut stored = Stored::new(&synced());
    for kind in ["hard", "normal"] {
        stored.0.annotate(annotation::REFRESH, kind);
        stored.visit(&paused(), 0);
        assert_eq!(stored.0.annotation(annotation::REFRESH), None);
    }
    stored.report(&synced(), &paused(), 1);
    assert_eq!(stored.shown(), "Unknown Healthy a1");
    stored.report(&status("OutOfSync", "b2", "old"), &paused(), 180);
    assert_eq!(stored.shown(), "OutOfSync Healthy b2");
    assert!(matches!(stored.overlay().hold, Some(HeldChange::Deployment(_))));

    assert_eq!(stored.visit(&connected(), 900).refresh, plan::RefreshRequest::Set(Refresh::Hard));
    assert!(stored.report(&synced(), &connected(), 901).overlay.is_empty());
}

#[test]
fn skipped_application_owes_no_refresh() {
    let mut stored = Stored::new(&synced());
    stored.0.annotate(annotation::SKIP_RECONCILE, "true");
    stored.0.annotate(annotation::REFRESH, "normal");
    stored.visit(&offline(), 0);
    assert!(stored.visit(&connected(), 1).needs_report);
    assert!(stored.report(&synced(), &connected(), 2).overlay.is_empty());
}

#[test]
fn report_of_a_stalled_cluster_ends_nothing() {
    let mut stalled = offline();
    let Link::Lost(outage) = &mut stalled.link else { panic!("no outage") };
    outage.is_from_agent = true;
    outage.kind = OutageKind::Stalled;
    let mut stored = Stored::new(&synced());
    stored.visit(&offline(), 0);
    stored.visit(&stalled, 1);
    stored.report(&status("Synced", "b2", "old"), &stalled, 2);
    assert_eq!(stored.overlay().outage().unwrap().kind, OutageKind::Stalled);
    assert_eq!(split(&stored.0).0.0, Stored::new(&synced()).0.status);
}

#[test]
fn unstarted_sync_is_shown_by_end_of_grace_period() {
    let unrouted = Facts { link: Link::Unrouted("no such cluster".to_owned()), ..Facts::default() };
    for (facts, second, expected) in [
        (paused(), 1000, "Queued until the cluster starts it: cluster is paused"),
        (sending(), 1060, "the agent has not accepted it"),
        (connected(), 1060, "does not watch the Application's namespace"),
        (offline(), 1060, "has not confirmed this sync: it is off. Sync again"),
        (unrouted, 1000, "not sent to the cluster: no such cluster"),
    ] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        let early = stored.visit(&connected(), 1000);
        assert_eq!((early.overlay.sync, early.look_again), (None, Some(at(1060))));
        stored.visit(&facts, second);
        assert!(stored.message().contains(expected), "{}", stored.message());
    }
}

#[test]
fn sync_in_an_outage_is_queued_until_its_limit() {
    let queued_for =
        |limit: &str| json!({"sync": {}, "info": [{"name": label::QUEUE_SYNCS_FOR, "value": limit}]});
    for (mut operation, retries, queue_syncs_for, expected) in [
        (by_user(), 0, NIGHT, Ok(44_200)),
        (by_user(), 5, Duration::ZERO, Ok(1310)),
        (by_user(), 5, MINUTE, Ok(1310)),
        (by_user(), 5, NIGHT, Ok(44_200)),
        (queued_for("2m"), 5, NIGHT, Ok(1120)),
        (queued_for("0"), 5, NIGHT, Err(FailureKind::Unconfirmed)),
        (by_user(), 2, Duration::ZERO, Err(FailureKind::Unconfirmed)),
        (by_set(), -1, NIGHT, Err(FailureKind::Unconfirmed)),
        (by_user(), 0, MINUTE, Err(FailureKind::Expired)),
        (queued_for("a night"), 0, NIGHT, Err(FailureKind::NotSent)),
    ] {
        operation["retry"] = json!({"limit": retries});
        let mut stored = Stored::new(&synced()).with_sync(operation.clone());
        let found = match stored.visit(&Facts { queue_syncs_for, ..offline() }, 1060).overlay.sync.unwrap() {
            LocalSync::Queued(queued) => Ok(queued.until.unwrap().as_second()),
            LocalSync::Failed(failed) => Err(failed.failure.kind),
        };
        assert_eq!(found, expected, "{operation}");
        if let Ok(until) = expected {
            assert!(!is_ending(&stored.0, at(until - 1)) && is_ending(&stored.0, at(until)));
            assert_eq!(stored.visit(&paused(), until).failure.unwrap().kind, FailureKind::Expired);
        }
    }
}

#[test]
fn queued_sync_can_be_terminated_or_removed() {
    let terminate: fn(&mut Object) =
        |it| it.edit_status(|status| status["operationState"]["phase"] = json!("Terminating"));
    for end in [terminate, |it| it.set_field("operation", None)] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        stored.visit(&paused(), 1000);
        end(&mut stored.0);
        stored.report(&synced(), &paused(), 1001);
        assert_eq!(stored.visit(&paused(), 1002).failure.unwrap().kind, FailureKind::Terminated);
        assert!(!stored.has_request());
    }
}

#[test]
fn queued_sync_names_the_running_sync_that_it_waits_for() {
    let mut stored = Stored::new(&synced()).with_sync(by_user());
    assert!(stored.visit(&sending(), 1060).needs_report);
    assert!(stored.message().ends_with("the agent has not accepted it yet"), "{}", stored.message());

    let mut running = synced();
    running["operationState"] = json!({"phase": "Running", "message": "waiting for a hook"});
    stored.report(&running, &sending(), 1061);
    assert!(!stored.visit(&sending(), 1070).needs_report);
    let expected = "the agent has not accepted it yet, because another sync is running: waiting for a hook";
    assert!(stored.message().ends_with(expected), "{}", stored.message());

    stored.report(&synced(), &sending(), 1080);
    assert!(stored.message().ends_with("the agent has not accepted it yet"), "{}", stored.message());
}

#[test]
fn deletion_spares_a_sync_that_the_cluster_has() {
    let mut stored = Stored::new(&synced()).with_sync(by_user());
    stored.visit(&connected(), 1060);
    assert!(stored.message().contains("controller has not started it"), "{}", stored.message());

    stored.0.metadata.deletion_timestamp = Some(Time(at(1061)));
    assert_eq!(stored.visit(&sending(), 1061).failure, None);
    assert!(stored.has_request());
}

#[test]
fn deletion_fails_a_sync_that_waits() {
    let mut in_grace_period = offline();
    if let Link::Lost(outage) = &mut in_grace_period.link {
        outage.grace = GraceState::Running;
    }
    for (facts, is_failed) in [(paused(), true), (in_grace_period, true), (connected(), false)] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        assert_eq!(stored.visit(&facts, 1000).failure, None);
        stored.0.metadata.deletion_timestamp = Some(Time(at(1001)));
        assert_eq!(stored.visit(&facts, 1001).failure.is_some(), is_failed);
    }
}

#[test]
fn result_from_the_cluster_replaces_a_local_one() {
    for facts in [paused(), offline()] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        let mut ended = synced();
        ended["operationState"] =
            json!({"phase": "Succeeded", "message": "done", "operation": stored.0.data["operation"]});
        stored.visit(&facts, 1060);
        stored.report(&ended, &sending(), 1061);
        assert_eq!((stored.message(), stored.has_request()), ("done", false));
    }
}

#[test]
fn failure_stays_until_the_cluster_has_a_newer_sync() {
    let synced_at = |second| {
        let mut report = synced();
        report["operationState"] = json!({"phase": "Succeeded", "startedAt": at(second)});
        report
    };
    for report in [synced_at(500), synced()] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        stored.visit(&offline(), 1060);
        stored.report(&report, &connected(), 1061);
        assert!(!stored.visit(&connected(), 90_000).needs_report);
        stored.report(&report, &connected(), 90_001);
        assert_eq!(stored.0.at(&["status", "operationState", "syncResult", "revision"]), Some(&json!("a1")));
        assert!(stored.message().contains("has not confirmed") && !stored.overlay().covers_report());
        assert_eq!(split(&stored.0).0.0, Stored::new(&report).0.status);

        // The cluster's clock is behind.
        assert!(stored.report(&synced_at(501), &connected(), 90_002).overlay.is_empty());
    }
}

#[test]
fn failure_hides_no_result_from_a_rollout() {
    let pinned = Spec::of_application(&Stored::new(&synced()).0);
    let refusal = Failure { kind: FailureKind::Pinned, detail: String::new() };
    for (phase, expected) in [("Succeeded", Readiness::Ready), ("Failed", Readiness::SyncFailed)] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        assert!(
            stored.visit(&Facts { decided_failure: Some(refusal.clone()), ..connected() }, 1001).needs_report
        );
        assert_eq!(Status::of(&stored.0).assess(&pinned, None).readiness, Readiness::Pending);

        let mut report = synced();
        report["operationState"] =
            json!({"phase": phase, "startedAt": at(500), "syncResult": {"revision": "a1"}});
        stored.report(&report, &connected(), 1002);
        assert_eq!(Status::of(&stored.0).assess(&pinned, None).readiness, expected);
    }
}

#[test]
fn progressive_sync_of_each_commit_gets_its_own_failure() {
    let refusal = Failure { kind: FailureKind::Pinned, detail: String::new() };
    let refused = Facts { decided_failure: Some(refusal), ..connected() };
    let mut step = Stored::step(&synced());
    for (commit, second, fails) in
        [("b2", 1000, true), ("b2", 1001, false), ("c3", 1002, true), ("c3", 1062, true)]
    {
        step.report(&status("OutOfSync", commit, "old"), &connected(), second);
        step.0.set_field("operation", Some(by_set()));
        assert_eq!(step.visit(&refused, second).failure.is_some(), fails, "{second}");
        assert!(!step.has_request());
    }
}

#[test]
fn notice_stays_until_a_fact_removes_it() {
    let with_notice = |text: Option<&str>| Facts {
        notices: vec![(Notice::DuplicateController, text.map(|text| text.to_owned().into()))],
        ..connected()
    };
    let mut stored = Stored::new(&synced());
    stored.visit(&with_notice(Some("twice")), 0);
    assert_eq!(stored.report(&synced(), &connected(), 1).overlay.notices.len(), 1);
    stored.visit(&with_notice(None), 2);
    assert_eq!(stored.0, Stored::new(&synced()).0);
}

#[test]
fn queued_progressive_sync_ends_with_its_commit() {
    let mut step = Stored::step(&status("OutOfSync", "b2", "old")).with_sync(by_set());
    step.visit(&paused(), 1000);
    step.report(&status("OutOfSync", "b2", "old"), &paused(), 1001);
    assert!(step.has_request());
    step.report(&status("OutOfSync", "c3", "old"), &paused(), 1002);
    assert!(!step.has_request() && step.overlay().sync.is_none());
}

#[test]
fn outage_provokes_no_sync_over_a_queued_rollback() {
    let mut step = Stored::step(&synced()).with_sync(by_user());
    step.visit(&Facts { queue_syncs_for: NIGHT, ..offline() }, 1060);
    assert_eq!(step.shown(), "Unknown Unknown a1");
}

#[test]
fn refresh_does_not_change_a_paused_step() {
    let mut deployed = synced();
    deployed["history"] = json!([by_set()]);
    let mut step = Stored::step(&deployed);
    step.0.annotate(annotation::REFRESH, "normal");
    let before = step.0.clone();
    assert_eq!(step.visit(&paused(), 0).look_again, None);
    assert_eq!(step.0, before);
}

#[test]
fn replaced_request_is_not_shown_as_queued() {
    let mut stored = Stored::new(&synced()).with_sync(by_user());
    stored.visit(&paused(), 1000);
    let mut stored = stored.with_sync(json!({"sync": {"revision": "hotfix"}}));
    assert_eq!(stored.report(&synced(), &sending(), 1001).overlay.sync, None);
    assert!(stored.has_request());
}

#[test]
fn commit_that_waits_for_a_rollout_is_named_in_the_health() {
    let mut stored = Stored::new(&synced());
    let mut facts = held_by_rollout();
    assert_eq!(stored.visit(&facts, 2000).look_again, Some(at(2003)));
    for (kind, words) in [
        (WaitKind::Turn, "Tiphys: A change waits for its turn: rollout shop"),
        (WaitKind::Approval, "Tiphys: A change needs an approval: rollout shop"),
        (WaitKind::Stopped, "Tiphys: A change does not go on by itself: rollout shop"),
    ] {
        facts.holds.rollout = Some(wait(kind));
        stored.visit(&facts, 2003);
        assert!(Application::of(&stored.0).status().health().message().starts_with(words));
        assert_eq!((stored.shown().as_str(), stored.overlay().notices.len()), ("Synced Healthy a1", 1));
    }
    stored.visit(&connected(), 2004);
    assert_eq!(stored.0, Stored::new(&synced()).0);
}

#[test]
fn application_that_is_never_compared_says_so() {
    let mut stored = Stored::new(&Value::Null);
    stored.0.metadata.creation_timestamp = serde_json::from_value(json!(at(0))).unwrap();
    assert!(stored.visit(&connected(), 179).overlay.is_empty());
    assert!(stored.visit(&connected(), 180).overlay.summary.unwrap().contains("has not compared"));
    stored.0.annotate(annotation::REFRESH, "normal");
    assert_eq!(stored.visit(&connected(), 181).refresh, plan::RefreshRequest::Remove);
    assert!(stored.report(&synced(), &connected(), 182).overlay.is_empty());
}
