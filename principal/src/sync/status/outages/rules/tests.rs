use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::operations;
use tiphys_rules::sync::ownership::Decision;

use super::super::mark::mark;
use super::*;
use crate::sync::status::apply::UNREACHABLE;

const MINUTE: Duration = Duration::from_secs(60);
const NIGHT: Duration = Duration::from_secs(43_200);

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn plain() -> Object {
    serde_json::from_value(json!({"metadata": {"name": "a"}, "status": {"sync": {"status": "Synced"}}}))
        .unwrap()
}

/// An Application of an ApplicationSet without automated sync, whose last sync this user has requested.
fn generated(synced_by: &str) -> Object {
    let owner =
        json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "s", "uid": "u"});
    let status = json!({"sync": {"status": "Synced"}, "history": [{"initiatedBy": {"username": synced_by}}]});
    serde_json::from_value(json!({"metadata": {"name": "a", "ownerReferences": [owner]}, "status": status}))
        .unwrap()
}

fn step() -> Object {
    generated("applicationset-controller")
}

fn refreshed(mut application: Object) -> Object {
    application.annotate(annotation::REFRESH, "normal");
    application
}

/// Requests a sync in second 1,000.
fn with_sync(mut application: Object, operation: Value) -> Object {
    application.set_field("operation", Some(operation));
    match operations::assign_id(&application, None, &waiting::dated("unique", at(1000))) {
        Decision::Replace(named) => *named,
        other => panic!("expected an ID, got {other:?}"),
    }
}

fn by_user() -> Value {
    json!({"sync": {"revision": "a1"}})
}

fn by_set() -> Value {
    json!({"sync": {}, "initiatedBy": {"username": "applicationset-controller", "automated": true}})
}

fn queued_for(limit: &str) -> Value {
    json!({"sync": {"revision": "a1"}, "info": [{"name": label::QUEUE_SYNCS_FOR, "value": limit}]})
}

/// Returns the first of the seconds that matter in which an Application is marked. Its cluster may sleep for a night.
fn marked_after(application: &Object, cause: &Cause) -> Option<u64> {
    let start = Instant::now();
    let outage = Outage::beginning(cause.clone(), start, at(0));
    [0, 2, 3, 4, 5, 59, 60, 43_199, 43_200].into_iter().find(|second| {
        let lasted = Duration::from_secs(*second);
        Grace::new(Some(MINUTE), Some(NIGHT), lasted < NIGHT).must_mark(application, &outage, start + lasted)
    })
}

#[test]
fn requests_wait_for_the_shorter_grace_period() {
    let second = Some(Duration::from_secs(1));
    for (of_fleet, of_cluster, expected) in [
        (Some(MINUTE), None, Some(MINUTE)),
        (Some(MINUTE), Some(NIGHT), Some(MINUTE)),
        (Some(MINUTE), second, second),
        (Some(MINUTE), Some(Duration::ZERO), Some(MINUTE)),
        (None, Some(NIGHT), Some(NIGHT)),
        (None, None, None),
    ] {
        assert_eq!(Grace::new(of_fleet, of_cluster, false).period, expected, "{of_fleet:?}, {of_cluster:?}");
    }
}

#[test]
fn without_grace_period_only_a_stall_is_marked() {
    let start = Instant::now();
    let application = with_sync(refreshed(step()), by_user());
    for (cause, expected) in
        [(Cause::Disconnected(None), false), (Cause::Silent, false), (Cause::Stalled(String::new()), true)]
    {
        let outage = Outage::beginning(cause, start, at(0));
        assert_eq!(Grace::new(None, None, false).must_mark(&application, &outage, start + NIGHT), expected);
    }
}

#[test]
fn application_is_marked_when_somebody_relies_on_it() {
    let off = Cause::Disconnected(Some(at(0)));
    let stalled = Cause::Stalled("dead".to_owned());
    for (case, application, cause, expected) in [
        ("idle", plain(), &off, Some(43_200)),
        ("a sync", with_sync(plain(), by_user()), &off, Some(60)),
        ("a refresh", refreshed(plain()), &off, Some(5)),
        ("a further refresh", refreshed(mark(&plain(), UNREACHABLE, "off", at(0))), &off, Some(0)),
        ("a step", step(), &off, Some(3)),
        ("a refresh of a step", refreshed(step()), &off, Some(0)),
        ("a step with a sync", with_sync(step(), by_set()), &off, Some(60)),
        ("synced by hand", generated("ann"), &off, Some(43_200)),
        ("awake without its API server", plain(), &Cause::ApiServer(String::new()), Some(60)),
        ("stalled", plain(), &stalled, Some(0)),
        ("silent", step(), &Cause::Silent, None),
        ("silent with a sync", with_sync(plain(), by_user()), &Cause::Silent, None),
        ("silent with a refresh", refreshed(plain()), &Cause::Silent, Some(0)),
    ] {
        assert_eq!(marked_after(&application, cause), expected, "{case}");
    }
}

#[test]
fn statuses_are_kept_only_while_the_cluster_sleeps() {
    let start = Instant::now();
    let outage = Outage::beginning(Cause::Disconnected(None), start, at(0));
    let keeps = |second| {
        let lasted = Duration::from_secs(second);
        Grace::new(Some(MINUTE), Some(NIGHT), lasted < NIGHT).keeps_statuses(&outage, start + lasted)
    };
    assert_eq!([59, 60, 43_199, 43_200].map(keeps), [false, true, true, false]);
}

#[test]
fn spec_is_unseen_if_the_cluster_gets_other_sources() {
    let source = |path: &str| json!({"repoURL": "https://git.example.com/shop.git", "path": path});
    let spec = |path: &str, namespace: &str| json!({"source": source(path), "destination": {"name": "edge", "namespace": namespace}});
    let pinned = |path: &str| {
        let entry = json!({"rollout": "r", "version": 1, "since": at(0), "at": "pinned", "accepted": spec(path, "shop")});
        Hold::By(serde_json::from_value(entry).unwrap())
    };
    let hydrated = json!({"sourceHydrator": {"drySource": source("a")}});
    let compared_to =
        json!({"source": source("a"), "destination": {"name": "in-cluster", "namespace": "shop"}});
    for (case, wanted, hold, expected) in [
        ("unchanged", spec("a", "shop"), Hold::Free, false),
        ("another path", spec("b", "shop"), Hold::Free, true),
        ("another namespace", spec("a", "till"), Hold::Free, true),
        ("held back", spec("b", "shop"), pinned("a"), false),
        ("given by a rollout", spec("a", "shop"), pinned("b"), true),
        ("not sent yet", spec("b", "shop"), Hold::Awaited, false),
        ("hydrated", hydrated, Hold::Free, false),
    ] {
        let mut application = plain();
        application.set_field("spec", Some(wanted));
        assert!(!has_unseen_spec(&application, &hold), "{case}, without a comparison");
        application.edit_status(|status| status["sync"]["comparedTo"] = compared_to.clone());
        assert_eq!(has_unseen_spec(&application, &hold), expected, "{case}");
    }
}

#[test]
fn pin_of_a_dependent_is_no_unseen_spec() {
    let spec = |target: &str| json!({"source": {"repoURL": "https://git.example.com/shop.git", "targetRevision": target}});
    let commit = "4f1c2aa0000000000000000000000000000000ff";
    for (dependencies, compared, expected) in
        [("db", commit, false), ("db", "next", true), ("", commit, true)]
    {
        let mut application = plain();
        application.annotate(annotation::DEPENDS_ON, dependencies);
        application.set_field("spec", Some(spec("main")));
        application.edit_status(|status| status["sync"]["comparedTo"] = spec(compared));
        assert_eq!(has_unseen_spec(&application, &Hold::Free), expected, "{compared} with {dependencies:?}");
    }
}

#[test]
fn each_deadline_causes_one_more_check() {
    let start = Instant::now();
    let outage = Outage::beginning(Cause::Disconnected(None), start, at(0));
    let passed = |second| {
        let lasted = Duration::from_secs(second);
        Grace::new(Some(MINUTE), Some(NIGHT), lasted < NIGHT).deadlines_passed(&outage, start + lasted)
    };
    assert_eq!([2, 3, 59, 60, 43_199, 43_200].map(passed), [0, 1, 1, 2, 2, 3]);
}

#[test]
fn repeated_progressive_sync_fails_only_once() {
    let answer_to = |application: &Object| answer(application, Some("it is off"), Duration::ZERO, at(1060));
    let mut failed = with_sync(step(), by_set());
    let SyncDecision::Fail(why) = answer_to(&failed) else { panic!("it does not fail") };
    waiting::end(&mut failed, &OperationPhase::Error, &why, at(1060));
    failed.set_field("operation", Some(by_set()));
    assert_eq!(answer_to(&failed), SyncDecision::Remove);
    assert_eq!(answer(&failed, Some("it is off"), Duration::ZERO, at(1090)), SyncDecision::Nothing);
    failed.set_field("operation", Some(by_user()));
    assert!(matches!(answer_to(&failed), SyncDecision::Fail(_)));
}

#[test]
fn undeliverable_sync_fails_unless_it_may_be_queued() {
    let queued_until = |second| SyncDecision::Queue { since: at(1000), until: at(second) };
    let answer_to =
        |operation, limit| answer(&with_sync(plain(), operation), Some("it is off"), limit, at(1060));
    assert_eq!(answer_to(by_user(), NIGHT), queued_until(44_200));
    assert_eq!(answer_to(queued_for("10m"), Duration::ZERO), queued_until(1600));
    assert_eq!(answer_to(queued_for("10m"), NIGHT), queued_until(1600));
    for (operation, limit, reason) in [
        (by_user(), Duration::ZERO, "has not confirmed this sync: it is off. Sync again"),
        (queued_for("0"), NIGHT, "with --async --info tiphys.io/queue-syncs-for=12h"),
        (by_set(), NIGHT, "it is off"),
        (by_user(), MINUTE, "by 1970-01-01T00:17:40Z"),
        (queued_for("a night"), NIGHT, "is not a duration"),
    ] {
        let answer = answer_to(operation, limit);
        assert!(matches!(&answer, SyncDecision::Fail(why) if why.contains(reason)), "{answer:?}");
    }
}

#[test]
fn retry_time_follows_backoff_of_argo_cd() {
    for (retry, seconds) in [
        (json!({}), 0),
        (json!({"limit": 5}), 10 + 20 + 40 + 80 + 160),
        (json!({"limit": 7}), 310 + 2 * 180),
        (json!({"limit": 3, "backoff": {"duration": "30", "factor": 1}}), 90),
        (
            json!({"limit": 3, "backoff": {"duration": "1m0s", "factor": 3, "maxDuration": "10m"}}),
            180 + 540 + 600,
        ),
        (json!({"limit": 2, "backoff": {"duration": "1h", "maxDuration": "0"}}), 6 * 3600),
        (json!({"limit": 9, "backoff": {"duration": "0s"}}), 9),
        (json!({"limit": i64::MAX}), 86_400),
        (json!({"limit": -1}), 86_400),
    ] {
        let sync = json!({"retry": retry});
        assert_eq!(retry_time(Operation::new(&sync)), Duration::from_secs(seconds), "{retry}");
    }
}

#[test]
fn sync_with_retries_is_queued_until_their_end() {
    for (case, mut operation, retries, of_cluster, expected) in [
        ("retries", by_user(), 5, Duration::ZERO, Some(1310)),
        ("a shorter limit of the cluster", by_user(), 5, MINUTE, Some(1310)),
        ("a longer limit of the cluster", by_user(), 5, NIGHT, Some(44_200)),
        ("a limit of its own", queued_for("2m"), 5, Duration::ZERO, Some(1120)),
        ("no queue for this sync", queued_for("0"), 5, Duration::ZERO, None),
        ("retries within the grace period", by_user(), 2, Duration::ZERO, None),
        ("a progressive sync", by_set(), -1, Duration::ZERO, None),
    ] {
        operation["retry"] = json!({"limit": retries});
        let answer = answer(&with_sync(plain(), operation), Some("it is off"), of_cluster, at(1060));
        match expected {
            Some(until) => {
                assert_eq!(answer, SyncDecision::Queue { since: at(1000), until: at(until) }, "{case}");
            }
            None => assert!(
                matches!(&answer, SyncDecision::Fail(why) if why.starts_with(NOT_CONFIRMED)),
                "{case}"
            ),
        }
    }
}

#[test]
fn sync_without_outage_or_with_start_is_left_alone() {
    let requested = with_sync(plain(), by_user());
    assert_eq!(answer(&requested, None, Duration::ZERO, at(900_000)), SyncDecision::Nothing);
    assert_eq!(answer(&plain(), Some("it is off"), Duration::ZERO, at(2000)), SyncDecision::Nothing);

    let mut started = requested.clone();
    let state = json!({"phase": "Running", "operation": requested.data["operation"]});
    started.edit_status(|status| status["operationState"] = state);
    assert_eq!(answer(&started, Some("it is off"), Duration::ZERO, at(2000)), SyncDecision::Nothing);
}

#[test]
fn queued_sync_expires_or_is_terminated() {
    let mut queued = with_sync(plain(), by_user());
    waiting::show_queued(&mut queued, at(1000), at(44_200), "it is off");
    // Each replica describes the outage in its own words, and must not write them over those of another.
    assert_eq!(answer(&queued, Some("it is off since noon"), NIGHT, at(44_199)), SyncDecision::Nothing);
    assert!(!needs_ending(&queued, at(44_199)) && needs_ending(&queued, at(44_200)));
    assert!(matches!(answer(&queued, None, NIGHT, at(44_200)), SyncDecision::Fail(_)));

    let mut terminated = queued.clone();
    terminated.edit_status(|status| status["operationState"]["phase"] = json!("Terminating"));
    let mut removed = queued;
    removed.set_field("operation", None);
    for ended in [terminated, removed] {
        assert_eq!(answer(&ended, Some("it is off"), NIGHT, at(2000)), SyncDecision::Terminate);
    }
}

#[test]
fn only_sync_of_set_after_mark_is_caused_by_it() {
    let marked = || mark(&step(), UNREACHABLE, "off", at(0));
    let mut out_of_sync = step();
    out_of_sync.edit_status(|status| status["sync"]["status"] = json!("OutOfSync"));
    for (case, application, has_just_recovered, expected) in [
        ("marked", with_sync(marked(), by_set()), false, true),
        ("just recovered", with_sync(step(), by_set()), true, true),
        ("a commit waits", with_sync(out_of_sync, by_set()), true, false),
        ("no outage", with_sync(step(), by_set()), false, false),
        ("by a user", with_sync(marked(), by_user()), true, false),
    ] {
        assert_eq!(is_caused_by_outage(&application, has_just_recovered), expected, "{case}");
    }
}
