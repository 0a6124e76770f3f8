use std::collections::BTreeSet;

use http::HeaderMap;
use jiff::Timestamp;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::runner::{Caller, Intent, StartError, Verdict};
use super::*;

const DAY: i64 = 86_400;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn agent(name: &str) -> AgentName {
    AgentName::new(name).unwrap()
}

fn plan(mut fields: Value) -> Result<Plan, String> {
    fields["command"] = "hello".into();
    serde_json::from_value::<Request>(fields).map_err(|error| error.to_string())?.plan()
}

/// A run of the connected agents a, b and c, and of z, which is away.
fn run(mut fields: Value) -> Run {
    fields["all"] = true.into();
    let agents = ["a", "b", "c", "z"].map(|name| (agent(name), name != "z"));
    Run::new(Name::random(), plan(fields).unwrap(), ("alice".to_owned(), Vec::new()), agents, at(0))
}

fn ready() -> Report {
    Report::Checked(Verdict {
        folder: "f".parse().unwrap(),
        folder_age_seconds: 10,
        read_only: false,
        timeout_seconds: 3600,
        obstacle: None,
        knows_stdin: true,
    })
}

fn waits(wait: Wait) -> Report {
    Report::Hindered(StartError { waits_for: Some(wait), message: "why".to_owned() })
}

fn exit(code: i32) -> Report {
    Report::Ended(Outcome {
        exit_code: Some(code),
        started: Some(at(0)),
        ..Outcome::new(State::Finished, "")
    })
}

/// Applies the reports, and returns the states.
fn tell<const N: usize>(run: &mut Run, second: i64, reports: [(&str, Report); N]) -> String {
    run.apply(&reports.map(|(name, report)| (agent(name), report)), at(second));
    run.agents.values().map(|outcome| outcome.state.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn mistakes_in_requests_are_refused() {
    for (fields, said) in [
        (json!({}), "no agent is chosen"),
        (json!({ "selector": " " }), "selector is empty"),
        (json!({ "selector": "a=b", "all": true }), "only one"),
        (json!({ "agents": ["a"], "all": true }), "only one"),
        (json!({ "all": true, "queue_for": "3" }), "no unit"),
        (json!({ "all": true, "queue_for": "8d" }), "at most 7d"),
        (json!({ "all": true, "timeout": "0s" }), "at least 1s"),
        (json!({ "all": true, "max_parallel": 0 }), "at least 1"),
        (json!({ "all": true, "terminal": [80, 24] }), "exactly one"),
        (json!({ "all": true, "args": ["x".repeat(MAX_ORDER)] }), "8 KiB"),
        (json!({ "all": true, "id": "../x" }), "not a name"),
        (json!({ "all": true, "queue-for": "3d" }), "unknown field"),
    ] {
        let refusal = plan(fields).unwrap_err();
        assert!(refusal.contains(said), "{refusal}");
    }
}

#[test]
fn absent_agent_is_missed_unless_queued() {
    assert_eq!(tell(&mut run(json!({})), 0, []), "waiting waiting waiting missed");
    let mut queued = run(json!({ "queue_for": "3d" }));
    assert_eq!(tell(&mut queued.clone(), 3 * DAY - 1, [("z", ready())]), "waiting waiting waiting running");
    assert_eq!(tell(&mut queued, 3 * DAY, [("z", ready())]), "missed missed missed missed");
}

#[test]
fn turn_does_not_expire_while_there_is_no_room() {
    let mut run = run(json!({ "max_parallel": 1 }));
    assert_eq!(tell(&mut run, 1, [("a", ready()), ("b", ready())]), "running waiting waiting missed");
    assert_eq!(tell(&mut run, 3600, [("b", ready()), ("a", exit(0))]), "finished running waiting missed");
    assert_eq!(tell(&mut run, 7200, [("b", exit(0))]), "finished finished waiting missed");
    assert_eq!(tell(&mut run, 7230, [("c", ready())]), "finished finished missed missed");
}

#[test]
fn failure_stops_the_starts_that_arrive_with_it() {
    let mut run = run(json!({ "stop_after": 1 }));
    tell(&mut run, 0, [("a", ready()), ("b", ready())]);
    assert_eq!(tell(&mut run, 1, [("c", ready()), ("a", exit(1))]), "finished running cancelled missed");
}

#[test]
fn late_or_cancelled_request_starts_nothing() {
    let mut run = run(json!({}));
    tell(&mut run, 10, [("a", ready())]);
    let intent = |run: &Run, second| run.start(&agent("a"), at(second)).unwrap().intent;
    assert_eq!([39, 40].map(|second| intent(&run, second)), [Intent::Start, Intent::Ask]);
    run.cancel("bob", at(11));
    assert_eq!(intent(&run, 11), Intent::Cancel);
    assert_eq!(tell(&mut run, 12, [("b", ready())]), "running cancelled cancelled missed");
}

#[test]
fn pause_refuses_unless_queued() {
    assert_eq!(tell(&mut run(json!({})), 0, [("a", waits(Wait::Pause))]), "refused waiting waiting missed");
    let mut queued = run(json!({ "queue_for": "1h" }));
    assert!(tell(&mut queued, 0, [("a", waits(Wait::Pause))]).starts_with("waiting"));
    assert!(tell(&mut queued, 3599, [("a", ready())]).starts_with("running"));
}

#[test]
fn approval_needs_another_person_within_a_day() {
    let mut run = run(json!({}));
    tell(&mut run, 0, [("a", waits(Wait::Approval))]);
    assert!(run.clone().approve("alice", at(1)).is_err());
    assert!(run.clone().approve("bob", at(DAY)).is_err());
    run.approve("bob", at(DAY - 1)).unwrap();
    assert_eq!(tell(&mut run, DAY + 5, [("a", ready())]), "running missed missed missed");
}

#[test]
fn again_leaves_out_agents_that_may_have_started() {
    let mut run = run(json!({}));
    tell(&mut run, 0, [("a", ready()), ("b", ready()), ("c", ready())]);
    tell(&mut run, 1, [("a", exit(0)), ("b", exit(2)), ("c", Report::Ended(Outcome::default()))]);
    let chosen = |failed| run.again(&Again { failed, ..Again::default() }).unwrap().selection;
    assert_eq!(chosen(false), Selection::Agents([agent("z")].into()));
    assert_eq!(chosen(true), Selection::Agents(["b", "c", "z"].map(agent).into()));
}

#[test]
fn again_for_the_missed_leaves_out_the_spared() {
    let mut run = run(json!({ "max_parallel": 1, "stop_after": 1 }));
    tell(&mut run, 0, [("a", ready())]);
    assert_eq!(tell(&mut run, 1, [("a", exit(1))]), "finished cancelled cancelled missed");
    let chosen = |missed| run.again(&Again { missed, ..Again::default() }).unwrap().selection;
    assert_eq!(chosen(true), Selection::Agents([agent("z")].into()));
    assert_eq!(chosen(false), Selection::Agents(["b", "c", "z"].map(agent).into()));
}

#[test]
fn queued_run_waits_for_earlier_ones_that_are_due() {
    let (mut first, unqueued) = (run(json!({ "queue_for": "1h" })), run(json!({})));
    let later = Run { created: at(1), ..run(json!({ "queue_for": "1h" })) };
    tell(&mut first, 1, [("a", ready()), ("b", ready()), ("c", waits(Wait::Approval))]);
    tell(&mut first, 2, [("b", exit(1))]);
    assert_eq!(
        ["a", "b", "c", "z"].map(|name| first.precedes(&later, &agent(name))),
        [true, false, false, true]
    );
    for (earlier, later) in [(&later, &first), (&first, &first), (&unqueued, &later)] {
        assert!(!earlier.precedes(later, &agent("a")));
    }
}

#[test]
fn runner_that_would_ignore_the_input_is_refused() {
    let old: Verdict = serde_json::from_value(json!({
        "folder": "f", "folder_age_seconds": 1, "read_only": false, "timeout_seconds": 1, "obstacle": null,
    }))
    .unwrap();
    let is_refused =
        |stdin: bool| old.clone().about(&run(json!({ "stdin": stdin })).plan.order).obstacle.is_some();
    assert_eq!([false, true].map(is_refused), [false, true]);
}

#[test]
fn absent_agent_holds_up_others_only_for_its_timeout() {
    let mut run = run(json!({ "max_parallel": 1 }));
    tell(&mut run, 1, [("a", ready())]);
    assert_eq!(tell(&mut run, 3660, []), "running waiting waiting missed");
    assert_eq!(tell(&mut run, 3661, []), "running missed missed missed");
}

#[test]
fn cancelled_run_ends_although_its_agent_stays_away() {
    let mut run = run(json!({ "queue_for": "7d" }));
    tell(&mut run, 0, [("a", ready())]);
    run.cancel("bob", at(DAY));
    assert!(tell(&mut run, DAY + 3600, []).starts_with("running"));
    assert!(tell(&mut run, DAY + 3660, []).starts_with("unknown"));
}

#[test]
fn start_needs_a_principal_or_journal_older_than_the_run() {
    let run = run(json!({ "queue_for": "1h" }));
    let is_started = |watched, now| run.doubt(ready(), at(watched), at(now)) == ready();
    assert_eq!([is_started(0, 99), is_started(5, 10), is_started(5, 11)], [true, true, false]);
}

#[test]
fn caller_with_any_text_survives_headers() {
    let caller = Caller {
        user: "jürgen\r\nx: y".to_owned(),
        groups: vec!["a, b".to_owned(), "100%".to_owned()],
        approver: Some("bob".to_owned()),
        pause: Some(String::new()),
    };
    let mut headers = HeaderMap::new();
    caller.write(&mut headers);
    assert_eq!(Caller::read(&headers), caller);
}

fn any_report() -> impl Strategy<Value = Report> {
    let wait = prop::sample::select(vec![Wait::Away, Wait::Pause, Wait::Approval, Wait::Runner]);
    prop_oneof![Just(Report::Back), Just(ready()), wait.prop_map(waits), (0..2).prop_map(exit)]
}

proptest! {
    #[test]
    fn settled_run_is_unchanged_until_its_next_deadline(
        steps in prop::collection::vec((prop::sample::select(vec!["a", "b", "c", "z"]), any_report(), 0..40_i64), 0..12),
        is_cancelled: bool,
    ) {
        let (mut run, mut now) = (run(json!({ "max_parallel": 2, "queue_for": "2m" })), 0);
        for (name, report, pause) in steps {
            now += pause;
            tell(&mut run, now, [(name, report)]);
        }
        if is_cancelled {
            run.cancel("bob", at(now));
        }
        loop {
            tell(&mut run, now, []);
            let (settled, next) = (run.clone(), run.next_deadline(at(now)));
            now = next.map_or(100 * DAY, Timestamp::as_second);
            run.settle(at(now - 1));
            prop_assert_eq!(&run, &settled);
            if next.is_none() {
                break;
            }
        }
    }

    #[test]
    fn any_reports_start_each_agent_at_most_once(
        steps in prop::collection::vec((prop::sample::select(vec!["a", "b", "c", "z"]), any_report(), 0..40_i64), 0..40),
    ) {
        let mut run = run(json!({ "max_parallel": 2, "queue_for": "2m" }));
        let (mut now, mut started) = (0, BTreeSet::new());
        for (name, report, pause) in steps {
            let before = run.agents.clone();
            now += pause;
            tell(&mut run, now, [(name, report)]);
            prop_assert!(run.summary().counts.get(&State::Running).is_none_or(|running| *running <= 2));
            for (agent, outcome) in &run.agents {
                let former = &before[agent];
                prop_assert!(!former.state.is_final() || former.state == State::Unknown || former == outcome);
                prop_assert_eq!(outcome.claim.is_some(), outcome.state == State::Running);
                if outcome.claim.is_some() && outcome.claim != former.claim {
                    prop_assert!(started.insert(agent.clone()));
                }
            }
        }
        tell(&mut run, 8 * DAY, []);
        prop_assert!(!run.summary().counts.contains_key(&State::Waiting));
    }
}
