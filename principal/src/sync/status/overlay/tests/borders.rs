//! The cases in which a rule of the overlay just does not apply, each beside one in which it does.

use super::*;

/// The cluster is offline, and its status is still shown.
fn lost(grace: GraceState) -> Facts {
    let outage = offline().outage().cloned().unwrap();
    Facts {
        link: Link::Lost(OutageFacts { effect: OutageEffect::KeepsStatus, grace, ..outage }),
        ..connected()
    }
}

fn unrouted() -> Facts {
    Facts { link: Link::Unrouted("no such cluster".to_owned()), ..Facts::default() }
}

fn with_operation_state(state: Value) -> Value {
    let mut status = synced();
    status["operationState"] = state;
    status
}

/// Returns the cluster's copy after it has taken the sync of `stored`, with this status and this waiting operation.
fn copy_after_sync(stored: &Stored, status: &Value, operation: Option<Value>) -> Object {
    let mut copy = Stored::new(status).0;
    copy.annotate(annotation::OPERATION_TAKEN, operations::id_of(&stored.0.data["operation"]).unwrap());
    copy.set_field("operation", operation);
    copy
}

fn plan_of_report(stored: &Stored, copy: &Object) -> StatusPlan {
    overlay(&stored.0, Some(Report { copy, may_be_older: true }), &connected(), at(1061))
}

#[test]
fn hold_is_left_to_an_outage_and_to_the_serving_replica() {
    let elsewhere = Facts { serves_agent: false, ..paused() };
    for facts in [elsewhere, Facts { link: offline().link, ..paused() }] {
        assert_eq!(Stored::new(&synced()).edited().visit(&facts, 0).overlay.hold, None);
    }
}

#[test]
fn edit_in_transit_is_shown_only_in_the_place_of_synced() {
    for stored in [Stored::step(&synced()), Stored::new(&status("OutOfSync", "a1", "old"))] {
        assert_eq!(stored.edited().visit(&far(), 0).overlay.hold, None);
    }
}

#[test]
fn commit_in_the_place_of_a_branch_is_no_edit_if_pinned() {
    let mut pinned = synced();
    pinned["sync"]["comparedTo"]["source"]["targetRevision"] = json!("a".repeat(40));
    for (is_pinned_by_rollout, follows_dependencies, is_held) in
        [(true, false, false), (false, true, false), (false, false, true)]
    {
        let delivery = Delivery { is_pending: true, is_pinned_by_rollout, follows_dependencies };
        let plan = Stored::new(&pinned).visit(&Facts { delivery, ..paused() }, 0);
        assert_eq!(plan.overlay.hold.as_ref().is_some_and(HeldChange::is_of_edit), is_held, "{delivery:?}");
    }
}

#[test]
fn pause_is_named_on_a_synced_application_that_lacks_a_pin() {
    let pinned = |is_pending| Delivery { is_pinned_by_rollout: true, is_pending, ..Delivery::default() };
    for (delivery, rollout, is_named) in [
        (pinned(false), None, false),
        (pinned(false), Some(wait(WaitKind::Turn)), true),
        (pinned(true), None, true),
        (sending().delivery, None, false),
    ] {
        let mut facts = Facts { delivery, ..paused() };
        facts.holds.rollout = rollout;
        let hold = Stored::new(&synced()).visit(&facts, 0).overlay.hold;
        assert_eq!(matches!(hold, Some(HeldChange::Deployment(_))), is_named, "{delivery:?}");
    }
}

#[test]
fn young_wait_for_a_rollout_is_shown_only_with_another_write() {
    let is_shown = |plan: StatusPlan| plan.overlay.notices.contains_key(&WaitKind::Turn.notice());
    assert!(!is_shown(Stored::new(&synced()).visit(&held_by_rollout(), 2000)));
    assert!(is_shown(Stored::new(&synced()).edited().visit(&held_by_rollout(), 2000)));

    let mut shown = Stored::new(&synced());
    assert!(is_shown(shown.visit(&held_by_rollout(), 2003)));
    let mut next_change = held_by_rollout();
    next_change.holds.rollout = Some(RolloutWait { since: Some(at(3000)), ..wait(WaitKind::Turn) });
    assert!(is_shown(shown.visit(&next_change, 3000)));
}

#[test]
fn sync_of_a_user_survives_the_return_of_a_step() {
    let mut step = Stored::step(&synced()).with_sync(by_user());
    step.visit(&Facts { recent_return: Some(ReturnedAs::Synced), ..connected() }, 1001);
    assert!(step.has_request());
}

#[test]
fn sync_fails_anew_with_another_author_or_cause() {
    for (first, second, facts) in
        [(by_set(), by_user(), offline()), (by_user(), by_set(), offline()), (by_set(), by_set(), unrouted())]
    {
        let mut step = Stored::step(&synced()).with_sync(first);
        step.visit(&offline(), 1060);
        step.0.set_field("operation", Some(second.clone()));
        assert!(step.visit(&facts, 1061).failure.is_some(), "{second}");
    }
}

#[test]
fn queued_sync_keeps_its_limit_or_else_gets_new_reasons() {
    let mut limited = Stored::new(&synced()).with_sync(by_user());
    limited.visit(&Facts { queue_syncs_for: NIGHT, ..offline() }, 1060);
    limited.visit(&paused(), 1061);
    assert!(is_ending(&limited.0, at(44_200)));

    let mut unlimited = Stored::new(&synced()).with_sync(by_user());
    unlimited.visit(&paused(), 1000);
    unlimited.visit(&lost(GraceState::Running), 1001);
    assert!(unlimited.has_request() && unlimited.message().contains("it is off"));
}

#[test]
fn queued_sync_stops_naming_a_pause_that_has_ended() {
    let mut stored = Stored::new(&synced()).with_sync(by_user());
    stored.visit(&paused(), 1000);
    assert!(stored.message().contains("paused"));
    stored.visit(&sending(), 1001);
    assert!(stored.message().contains("the agent has not accepted it yet"), "{}", stored.message());
}

#[test]
fn sync_waits_unseen_only_while_the_grace_period_runs() {
    for (grace, is_shown) in [(GraceState::Running, false), (GraceState::Unlimited, true)] {
        let mut stored = Stored::new(&synced()).with_sync(by_user());
        assert_eq!(stored.visit(&lost(grace), 1060).overlay.sync.is_some(), is_shown, "{grace:?}");
        assert!(stored.has_request());
    }
}

#[test]
fn sync_is_not_queued_before_it_has_its_id() {
    for facts in [paused(), Facts { queue_syncs_for: NIGHT, ..offline() }] {
        let mut stored = Stored::new(&synced());
        stored.0.set_field("operation", Some(by_user()));
        assert_eq!(stored.visit(&facts, 1060).overlay.sync, None);
    }
}

#[test]
fn waiting_sync_does_not_cover_a_running_one() {
    let running =
        with_operation_state(json!({"phase": "Running", "operation": {"sync": {"revision": "b2"}}}));
    for facts in [paused(), unrouted()] {
        assert_eq!(Stored::new(&running).with_sync(by_user()).visit(&facts, 1060).overlay.sync, None);
    }
}

#[test]
fn provoked_sync_ends_with_its_commit_unless_it_is_taken() {
    let mut step = Stored::step(&synced()).edited();
    step.visit(&paused(), 0);
    let mut request = step.0.clone();
    request.set_field("operation", Stored::step(&synced()).with_sync(by_set()).0.field("operation").cloned());
    let step = Stored(request);
    let newer = status("OutOfSync", "b2", "new");
    assert_eq!(plan_of_report(&step, &Stored::new(&newer).0).request, SyncRequest::Remove);
    let taken = copy_after_sync(&step, &newer, step.0.field("operation").cloned());
    assert_eq!(plan_of_report(&step, &taken).request, SyncRequest::Unchanged);
}

#[test]
fn taken_sync_is_queued_only_while_it_waits_on_its_cluster() {
    let mut stored = Stored::new(&synced()).with_sync(by_user());
    let own = stored.0.data["operation"].clone();
    stored.visit(&paused(), 1000);
    for (case, status, operation, is_queued) in [
        ("it waits", synced(), Some(own.clone()), true),
        ("it is gone", synced(), None, false),
        ("another has replaced it", synced(), Some(by_set()), false),
        (
            "it has ended",
            with_operation_state(json!({"phase": "Succeeded", "operation": own})),
            Some(own),
            false,
        ),
    ] {
        let copy = copy_after_sync(&stored, &status, operation);
        assert_eq!(plan_of_report(&stored, &copy).overlay.sync.is_some(), is_queued, "{case}");
    }
}

#[test]
fn failure_makes_way_for_a_later_sync_of_the_cluster() {
    let mut stored = Stored::new(&synced()).with_sync(by_user());
    let own = stored.0.data["operation"].clone();
    stored.visit(&offline(), 1060);
    for (started, operation, stays) in
        [(1060, None, true), (1061, None, false), (500, Some(own), true), (500, Some(by_set()), false)]
    {
        let mut copy =
            Stored::new(&with_operation_state(json!({"phase": "Succeeded", "startedAt": at(started)}))).0;
        copy.set_field("operation", operation);
        assert_eq!(plan_of_report(&stored, &copy).overlay.sync.is_some(), stays, "{started}");
    }
}

#[test]
fn generated_application_is_no_step_before_its_first_sync() {
    assert!(!is_step(&Stored::step(&synced()).0));
}

#[test]
fn unanswered_refresh_is_looked_at_while_grace_can_end() {
    for (grace, look_again) in [(GraceState::Running, Some(at(1))), (GraceState::Unlimited, None)] {
        let mut stored = Stored::new(&synced());
        stored.0.annotate(annotation::REFRESH, "normal");
        assert_eq!(stored.visit(&lost(grace), 0).look_again, look_again);
    }
}

#[test]
fn refresh_without_a_cluster_is_not_owed() {
    let mut stored = Stored::new(&synced());
    stored.0.annotate(annotation::REFRESH, "normal");
    assert!(stored.visit(&unrouted(), 0).overlay.is_empty());
    assert_eq!(stored.0.annotation(annotation::REFRESH), None);
}

#[test]
fn return_from_an_outage_is_noted_only_for_a_step() {
    let mut stored = Stored::new(&synced());
    stored.visit(&offline(), 0);
    assert_eq!(stored.report(&synced(), &connected(), 1).returned, None);
}
