use std::sync::Arc;

use jiff::SignedDuration;
use proptest::prelude::*;
use serde_json::{Value, json};
use tiphys_model::{Kind, Object};

use super::*;
use crate::sync::ownership::Decision;
use crate::sync::resync::digest::{self, Digest, Scope};

fn record(version: u64, command: Command, name: &str, selector: &str) -> Record {
    let timestamp = "2026-01-11T10:30:40Z".parse().unwrap();
    let (reason, name, selector) = ("bad images".to_owned(), name.to_owned(), selector.to_owned());
    Record { version, reason, name, selector, ..Record::new(command, timestamp) }
}

/// Returns the pause with a schedule from 22:00 to 6:00.
fn nightly(pause: Record) -> Record {
    let schedule = Schedule::new("0 22 * * *", Duration::from_hours(8), "UTC").unwrap();
    Record { schedule: Some(schedule), ..pause }
}

fn labels(env: &str) -> BTreeMap<String, String> {
    [("env".to_owned(), env.to_owned())].into()
}

#[test]
fn resume_ends_pauses_of_its_name_and_agents() {
    let log = [
        record(1, Command::Pause, GLOBAL, ""),
        record(2, Command::Pause, "migration", "env=prod"),
        record(3, Command::Running, GLOBAL, "env in (dev,prod)"),
    ];
    let now = log[0].timestamp;
    let versions =
        |env: &str| pauses(&log, "a", &labels(env), now).iter().map(|it| it.version).collect::<Vec<_>>();
    assert_eq!(versions("dev"), [] as [u64; 0]);
    assert_eq!(versions("prod"), [2]);
    assert_eq!(versions("test"), [1]);
}

#[test]
fn short_pause_does_not_end_longer_one() {
    let long = record(1, Command::Pause, GLOBAL, "");
    let mut short = record(2, Command::Pause, GLOBAL, "");
    short.until = Some(short.timestamp + Duration::from_secs(600));
    let now = short.timestamp + Duration::from_secs(601);
    assert_eq!(pauses([&long, &short], "a", &labels(""), now), [long]);
}

#[test]
fn ended_pause_of_selected_agents_is_forgotten() {
    let log = [record(1, Command::Pause, "m", "env=prod"), record(2, Command::Running, "m", "env=prod")];
    assert_eq!(relevant(&log, log[0].timestamp), []);
}

#[test]
fn schedule_is_forgotten_if_replaced_for_all_its_agents() {
    let first = nightly(record(1, Command::Pause, "nights", "env=prod"));
    for (second, expected) in [
        (nightly(record(2, Command::Pause, "nights", "env=prod")), vec![2]),
        (nightly(record(2, Command::Pause, "nights", "env=dev")), vec![1, 2]),
        (nightly(record(2, Command::Pause, "backups", "env=prod")), vec![1, 2]),
        (record(2, Command::Pause, "nights", "env=prod"), vec![1, 2]),
    ] {
        let left = relevant([&first, &second], first.timestamp);
        assert_eq!(left.iter().map(|record| record.version).collect::<Vec<_>>(), expected, "{second:?}");
    }
}

#[test]
fn exemption_is_ended_only_by_a_later_pause() {
    let given = |version, command, second| Record {
        timestamp: Timestamp::from_second(second).unwrap(),
        ..record(version, command, GLOBAL, "")
    };
    let exemption = given(5, Command::Pass, 100);
    for (pause, is_ended) in [
        (given(6, Command::Pause, 101), true),
        (given(6, Command::Pause, 100), true),
        (given(4, Command::Pause, 99), false),
        // Versions and times can disagree if two sites have accepted commands.
        (given(6, Command::Pause, 99), false),
        (given(4, Command::Pause, 101), false),
    ] {
        assert_eq!(pause.ends_exemption(&exemption), is_ended, "{pause:?}");
    }
    let earlier_pause = given(5, Command::Pause, 100);
    assert!(!given(6, Command::Pause, 101).ends_exemption(&earlier_pause));
}

#[test]
fn selector_may_match_no_agent_only_to_end_its_pause() {
    let log = [record(1, Command::Pause, GLOBAL, "env=prod"), record(2, Command::Running, GLOBAL, "env=dev")];
    for (command, selector, expected) in [
        (Command::Pause, "", true),
        (Command::Running, "env=prod", true),
        (Command::Pause, "env=prod", false),
        (Command::Running, "env=dev", false),
        (Command::Running, "env=prdo", false),
    ] {
        let is_accepted = record(3, command, GLOBAL, selector).may_select_none(&log);
        assert_eq!(is_accepted, expected, "{command:?} {selector}");
    }
}

#[test]
fn next_change_is_the_earliest_end_or_scheduled_minute() {
    let lasting = record(1, Command::Pause, GLOBAL, "");
    let now = lasting.timestamp;
    let ending =
        |seconds| Record { until: Some(now + SignedDuration::from_secs(seconds)), ..lasting.clone() };
    let seconds = Duration::from_secs;
    // The time is 10:30:40, and a schedule is looked at just after the minute has begun.
    let next_minute = seconds(20) + Duration::from_millis(1);
    for (records, expected) in [
        (vec![lasting.clone()], None),
        (vec![ending(600), ending(90)], Some(seconds(90))),
        (vec![ending(-1), ending(0)], None),
        (vec![nightly(lasting.clone()), ending(90)], Some(next_minute)),
        (vec![nightly(lasting.clone()), ending(5)], Some(seconds(5))),
    ] {
        assert_eq!(next_change(&records, now), expected, "{records:?}");
    }
}

#[test]
fn stored_record_names_its_flags_only_if_they_are_set() {
    for (is_set, expected) in [(true, Some(&json!(true))), (false, None)] {
        let pause = Record { strict: is_set, keep_ready: is_set, ..record(1, Command::Pause, GLOBAL, "") };
        let stored = json!(pause);
        assert_eq!(stored.get("strict"), expected);
        assert_eq!(stored.get("keep_ready"), expected);
        assert_eq!(serde_json::from_value::<Record>(stored).unwrap(), pause);
    }
}

#[test]
fn command_is_shown_with_the_word_that_is_stored() {
    for (command, word) in [
        (Command::Running, "running"),
        (Command::Pause, "pause"),
        (Command::Shutdown, "shutdown"),
        (Command::Pass, "pass"),
    ] {
        assert_eq!(command.as_str(), word);
        assert_eq!(json!(command), word);
    }
}

#[test]
fn pause_ends_after_its_time() {
    let mut pause = record(1, Command::Pause, GLOBAL, "");
    pause.until = Some(pause.timestamp + Duration::from_secs(7200));
    let after =
        |seconds| pauses([&pause], "a", &labels(""), pause.timestamp + Duration::from_secs(seconds)).len();
    assert_eq!((after(0), after(7199), after(7200)), (1, 1, 0));
}

#[test]
fn sync_window_lasts_as_long_as_its_pause() {
    let mut pause = record(1, Command::Pause, GLOBAL, "");
    let times = |pause: &Record| {
        let window = pause.window().unwrap();
        assert_eq!(window.get("syncOverrun"), None, "retries would deploy new commits");
        format!("{} for {}", window["schedule"].as_str().unwrap(), window["duration"].as_str().unwrap())
    };
    assert_eq!(times(&pause), "* * * * * for 1h");
    pause.until = Some(pause.timestamp + Duration::from_secs(7200));
    assert_eq!(times(&pause), "30 10 10 1 * for 1561m");
    pause.until = Some(pause.timestamp + Duration::from_secs(400 * 86400));
    assert_eq!(times(&pause), "* * * * * for 1h");
    pause.depth = Depth::Agents;
    assert_eq!(pause.window(), None);
}

#[test]
fn sync_window_of_half_a_year_has_no_end() {
    let pause = record(1, Command::Pause, GLOBAL, "");
    // A window begins 24 hours before its pause and has one more minute. Argo CD handles windows of up to 4,380 hours.
    let longest = Duration::from_hours(4380 - 24) - Duration::from_mins(1);
    for (length, schedule) in [(longest, "30 10 10 1 *"), (longest + Duration::from_mins(1), "* * * * *")] {
        let timed = Record { until: Some(pause.timestamp + length), ..pause.clone() };
        assert_eq!(timed.window().unwrap()["schedule"], schedule, "{length:?}");
    }
}

#[test]
fn sync_window_refuses_manual_syncs_if_the_project_does() {
    for (own_windows, allows_manual) in [
        (json!([]), true),
        (json!([{"kind": "allow", "manualSync": true}]), true),
        (json!([{"kind": "allow"}]), false),
        // Argo CD still obeys this window during a pause.
        (json!([{"kind": "deny"}]), true),
    ] {
        let mut spec = json!({"syncWindows": own_windows});
        add_windows(&mut spec, &[record(1, Command::Pause, GLOBAL, "")]);
        let added = spec["syncWindows"].as_array().unwrap().last().unwrap();
        assert_eq!(added["manualSync"], allows_manual, "{own_windows}");
    }
}

#[test]
fn strictest_sync_window_is_added_once() {
    let strict = Record { strict: true, ..record(2, Command::Pause, "b", "") };
    let mut spec = json!({ "syncWindows": [{ "kind": "allow", "manualSync": true }] });
    add_windows(&mut spec, &[record(1, Command::Pause, "a", ""), strict]);
    assert_eq!(spec["syncWindows"].as_array().unwrap().len(), 2);
    assert_eq!(spec["syncWindows"][1]["manualSync"], false);
    let mut empty = json!({});
    add_windows(&mut empty, &[]);
    assert_eq!(empty, json!({}));
}

fn object(name: &str, mut fields: Value) -> Object {
    fields["metadata"] = json!({"name": name, "namespace": "argocd"});
    serde_json::from_value(fields).unwrap()
}

fn closed(project: &Object, pauses: &[Record]) -> Option<Object> {
    match with_windows(Decision::Nothing, Some(project), pauses) {
        Decision::Replace(next) => Some(*next),
        Decision::Nothing => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn agents_windows_leave_no_trace() {
    let pauses = [record(1, Command::Pause, GLOBAL, "")];
    let own = json!([{"kind": "deny", "schedule": "* * * * *", "duration": "1h", "applications": ["a"]}]);
    for spec in [json!({"sourceRepos": ["*"]}), json!({"syncWindows": own})] {
        let own = object("shop", json!({"spec": spec}));
        let mut copy = own.clone();
        digest::write_checksums(Kind::AppProject, Scope::Spec, &mut copy, Digest(7));
        for project in [own, copy] {
            let original = |it: &Object| digest::original_digest(Kind::AppProject, Scope::Spec, it);
            let paused = closed(&project, &pauses).unwrap();
            assert_eq!(original(&paused), original(&project));
            assert_eq!(closed(&paused, &pauses), None);
            assert_eq!(closed(&paused, &[]), Some(project));
        }
    }
}

#[test]
fn project_is_not_written_without_a_pause() {
    for spec in [json!({}), json!({"syncWindows": []}), json!({"syncWindows": [{"kind": "deny"}]})] {
        assert_eq!(closed(&object("shop", json!({"spec": spec})), &[]), None, "{spec}");
    }
}

#[test]
fn pause_from_window_has_its_version_reason_and_strictness() {
    let open = object("default", json!({"spec": {}}));
    let without_manual_syncs = object("default", json!({"spec": {"syncWindows": [{"kind": "allow"}]}}));
    for (project, strict) in [(&open, false), (&open, true), (&without_manual_syncs, false)] {
        let pause = Record { strict, ..record(3, Command::Pause, GLOBAL, "") };
        let now = pause.timestamp;
        let read = pauses_in_windows([&closed(project, &[pause]).unwrap()], now).remove(0);
        assert_eq!((read.version, read.reason.as_str(), read.strict), (3, "bad images", strict));
        assert_eq!(read.updated_by, "its sync windows", "a window does not name the author");
    }
}

#[test]
fn pauses_of_fleet_are_read_from_their_windows() {
    let lasting = record(3, Command::Pause, GLOBAL, "");
    let (now, hours) = (lasting.timestamp, |hours| lasting.timestamp + Duration::from_hours(hours));
    let ending = Record { until: Some(hours(2)), strict: true, ..lasting.clone() };
    let open = object("default", json!({"spec": {}}));
    for (pause, is_paused_later) in [(lasting.clone(), true), (ending, false)] {
        let project = closed(&open, &[pause]).unwrap();
        let read = pauses_in_windows([&project, &project], now);
        assert_eq!(
            (read.len(), read[0].is_paused(now), read[0].is_paused(hours(3))),
            (1, true, is_paused_later)
        );
        assert!(closed(&project, &read).is_none(), "the windows change");
    }
    let own = closed(&open, &[record(0, Command::Pause, GLOBAL, "")]).unwrap();
    assert_eq!(pauses_in_windows([&open, &own], now), []);
}

#[test]
fn windows_of_a_principal_do_not_outlive_the_pause() {
    let pauses = [record(1, Command::Pause, GLOBAL, "")];
    let mut project = object("shop", json!({"spec": {}}));
    add_windows(&mut project.data["spec"], &pauses);
    assert_eq!(closed(&project, &[]).unwrap().data["spec"], json!({}));
    digest::write_checksums(Kind::AppProject, Scope::Spec, &mut project, Digest(7));
    assert_eq!(closed(&project, &[]).unwrap().data["spec"], json!({}), "a copy that is kept");
    let own = closed(&project, &pauses).unwrap();
    assert_eq!(own.data["spec"]["syncWindows"][0]["applications"], json!(["*", "tiphys.io/pause-by-agent"]));
    assert_eq!(closed(&own, &pauses), None);
}

#[test]
fn used_project_without_windows_is_unfinished() {
    let pauses = [record(1, Command::Pause, GLOBAL, "")];
    let project = |name| object(name, json!({"spec": {}}));
    let projects = [project("default"), project("unused"), closed(&project("shut"), &pauses).unwrap()];
    let applications = ["", "shut", "hidden"].map(|name| object("a", json!({"spec": {"project": name}})));
    let (projects, applications) = (projects.map(Arc::new), applications.map(Arc::new));
    let open = |sees_all| Unfinished::find(&applications, &projects, sees_all, &pauses).open_projects;
    assert_eq!(open(true), ["default"]);
    assert_eq!(open(false), ["default", "hidden"]);
}

#[test]
fn project_is_stopped_by_window_of_same_times_and_strictness() {
    let lenient = record(1, Command::Pause, GLOBAL, "");
    let strict = Record { strict: true, ..lenient.clone() };
    let scheduled = nightly(lenient.clone());
    let applications = [Arc::new(object("a", json!({"spec": {"project": "shop"}})))];
    for (in_project, in_force, is_stopped) in [
        (&lenient, &lenient, true),
        (&strict, &strict, true),
        (&strict, &lenient, true),
        (&lenient, &strict, false),
        (&scheduled, &lenient, false),
    ] {
        let project = closed(&object("shop", json!({"spec": {}})), std::slice::from_ref(in_project)).unwrap();
        let found =
            Unfinished::find(&applications, &[Arc::new(project)], true, std::slice::from_ref(in_force));
        assert_eq!(found.is_empty(), is_stopped, "{in_project:?} {in_force:?}");
    }
}

#[test]
fn shutdown_waits_for_unused_projects() {
    let pauses = [record(1, Command::Shutdown, GLOBAL, "")];
    let project = |name| object(name, json!({"spec": {}}));
    let projects = [project("unused"), closed(&project("shut"), &pauses).unwrap()].map(Arc::new);
    assert_eq!(Unfinished::find(&[], &projects, true, &pauses).open_projects, ["unused"]);
}

#[test]
fn sync_counts_until_argo_cd_halts_it() {
    let blocked = json!({"phase": "Running", "message": "Sync operation blocked by sync window"});
    for (automated, state, allows_manual, expected) in [
        (true, json!({"phase": "Succeeded", "finishedAt": "2026-01-11T10:00:00Z"}), true, true),
        (true, json!({"phase": "Running", "message": "waiting for healthy state"}), true, true),
        (true, json!({"phase": "Running", "finishedAt": "2026-01-11T10:00:00Z"}), true, false),
        (true, blocked.clone(), true, false),
        // Argo CD takes the first step of an operation by the kind of the one before.
        (false, blocked.clone(), true, true),
        (false, blocked, false, false),
        (false, json!({"phase": "Terminating"}), true, false),
    ] {
        let operation = json!({"initiatedBy": {"automated": automated}, "sync": {}});
        let application = object("a", json!({"operation": operation, "status": {"operationState": state}}));
        assert_eq!(is_syncing(&application, allows_manual), expected, "{automated} {state}");
    }
    assert!(!is_syncing(&object("a", json!({})), true));
}

#[test]
fn manual_sync_is_unfinished_unless_windows_refuse_it() {
    let lenient = record(1, Command::Pause, GLOBAL, "");
    let strict = Record { strict: true, ..lenient.clone() };
    let strict_without_window = Record { depth: Depth::Agents, ..strict.clone() };
    let state = json!({"phase": "Running", "message": "Sync operation blocked by sync window"});
    let fields = json!({"operation": {"sync": {}}, "status": {"operationState": state}});
    let applications = [Arc::new(object("manual", fields))];
    for (pauses, own_windows, expected) in [
        (vec![lenient.clone()], json!([]), vec!["manual"]),
        (vec![lenient.clone(), strict_without_window], json!([]), vec!["manual"]),
        (vec![lenient.clone(), strict], json!([]), vec![]),
        (vec![lenient], json!([{"kind": "allow"}]), vec![]),
    ] {
        let projects = [Arc::new(object("default", json!({"spec": {"syncWindows": own_windows}})))];
        let found = Unfinished::find(&applications, &projects, true, &pauses);
        assert_eq!(found.syncs, expected, "{pauses:?} {own_windows}");
    }
}

#[test]
fn reported_pause_keeps_its_facts_in_bounded_size() {
    let plain = record(7, Command::Shutdown, "incident", "");
    let expected = Record {
        reason: "x".repeat(253),
        updated_by: "admin".to_owned(),
        depth: Depth::Agents,
        until: Some(plain.timestamp + Duration::from_hours(2)),
        strict: true,
        keep_ready: true,
        ..plain
    };
    let reported = nightly(Record {
        name: "inci\ndent".to_owned(),
        reason: "x".repeat(1000),
        updated_by: "admin\r\n".to_owned(),
        selector: "env=prod".to_owned(),
        application: "cluster-1/shop".to_owned(),
        ..expected.clone()
    });
    assert_eq!(reported.shortened(), expected);
}

#[test]
fn listing_has_logged_pauses_then_those_of_agents() {
    let logged = record(9, Command::Pause, GLOBAL, "");
    let lost = record(3, Command::Pause, "lost", "");
    let local = record(0, Command::Pause, "local", "");
    let first = Details { agent_pauses: vec![lost.clone()], ..Details::default() };
    let second = Details { agent_pauses: vec![local, lost], ..Details::default() };
    let listed = ListedPause::all(vec![logged], [("a", &first), ("b", &second)]);
    let lines: Vec<String> =
        listed.iter().map(|it| format!("{}: {}", it.pause.name, it.agents.join(" "))).collect();
    assert_eq!(lines, ["global: ", "local: b", "lost: a b"]);
}

#[test]
fn pause_that_log_lacks_goes_on_until_resume() {
    let pause = record(120, Command::Pause, GLOBAL, "env=prod");
    let at = |seconds: i64, record: Record| Record {
        timestamp: pause.timestamp + SignedDuration::from_secs(seconds),
        ..record
    };
    let resume = |version, name, selector| record(version, Command::Running, name, selector);
    for (logged, is_kept) in [
        (None, true),
        (Some(resume(119, GLOBAL, "")), true),
        (Some(at(60, record(120, Command::Pause, GLOBAL, "env=dev"))), true),
        (Some(at(60, resume(120, "other", ""))), true),
        (Some(at(60, resume(120, GLOBAL, "env=dev"))), true),
        (Some(at(-60, resume(120, GLOBAL, ""))), false),
        (Some(at(60, resume(1, GLOBAL, "env=prod"))), false),
        // The log has the pause, and decides.
        (Some(at(60, pause.clone())), false),
        (Some(Record { version: 121, ..pause.clone() }), false),
    ] {
        let log = logged.iter().map(|record| (record.version, record.clone())).collect();
        let kept = unlogged(std::slice::from_ref(&pause), &log, "a", &labels("prod"), pause.timestamp);
        assert_eq!(!kept.is_empty(), is_kept, "{logged:?}");
    }
}

#[test]
fn resume_without_pause_is_accepted() {
    let log = [record(1, Command::Pause, "nightly", ""), record(2, Command::Running, "nightly", "")];
    let resume = |name: Option<&str>, log: &[Record]| {
        let request = Request { name: name.map(str::to_owned), ..Request::default() };
        request.check(Command::Running, log, log[0].timestamp).is_ok()
    };
    assert!(resume(None, &log) && resume(Some("other"), &log));
    let log = [log.as_slice(), &[record(3, Command::Pause, "incident", "")]].concat();
    assert!(resume(Some("nightly"), &log));
    assert!(!resume(None, &log) && !resume(Some("incidnet"), &log));
    let lost = Request { unlogged: vec![GLOBAL.to_owned()], ..Request::default() };
    lost.check(Command::Running, &log, log[0].timestamp).unwrap();
}

proptest! {
    #[test]
    fn agent_has_pauses_since_last_resume_of_their_name(
        commands in proptest::collection::vec((any::<bool>(), 0..3_u8, 0..3_u8), 0..20),
    ) {
        let log: Vec<Record> = (1..).zip(&commands).map(|(version, (pause, name, env))| {
            let command = if *pause { Command::Pause } else { Command::Running };
            let selector = ["", "env=a", "env=b"][usize::from(*env)];
            record(version, command, &name.to_string(), selector)
        }).collect();
        let now = "2026-01-11T10:31:00Z".parse().unwrap();
        let in_force = pauses(&log, "a", &labels("a"), now);
        let mut expected = 0;
        for name in 0..3_u8 {
            let mine = commands.iter().rev().filter(|(_, of, env)| *of == name && *env != 2);
            expected += mine.take_while(|(pause, ..)| *pause).count();
        }
        prop_assert_eq!(in_force.len(), expected);
        prop_assert_eq!(pauses(&relevant(&log, now), "a", &labels("a"), now), in_force);
    }
}

/// Members of a group resume together; all have resumed after the ramp.
#[test]
fn agents_resume_in_groups() {
    let pause = record(1, Command::Pause, GLOBAL, "");
    let resume = Record { ramp: Some("25%/10m".parse().unwrap()), ..record(2, Command::Running, GLOBAL, "") };
    let log = [pause, resume];
    let paused = |minutes: u64| {
        let now = log[0].timestamp + Duration::from_secs(minutes * 60);
        let is_paused = |agent: &u32| !pauses(&log, &agent.to_string(), &labels(""), now).is_empty();
        (0..400).filter(is_paused).count()
    };
    let counts = [paused(0), paused(9), paused(10), paused(20), paused(30)];
    assert_eq!(counts[0], counts[1]);
    assert!(counts[1..].is_sorted_by(|more, fewer| more > &(fewer + 60)), "{counts:?}");
    assert_eq!(counts[4], 0);
    let end = log[0].timestamp + Duration::from_secs(1800);
    assert_eq!((relevant(&log, log[0].timestamp).len(), relevant(&log, end).len()), (2, 0));
}

#[test]
fn ramp_is_complete_when_its_last_group_resumes() {
    for (ramp, minutes) in [("10%/5m", 45), ("25%/10m", 30), ("30%/10m", 30), ("50%/24h", 24 * 60)] {
        let resume = Record { ramp: Some(ramp.parse().unwrap()), ..record(1, Command::Running, GLOBAL, "") };
        let end = resume.timestamp + Duration::from_mins(minutes);
        assert!(!resume.is_complete(end - Duration::from_secs(1)), "{ramp}");
        assert!(resume.is_complete(end), "{ramp}");
    }
}

#[test]
fn ramp_is_stored_as_text_in_seconds() {
    let ramp: Ramp = "10%/5m".parse().unwrap();
    assert_eq!(json!(ramp), "10%/300s");
    assert_eq!(serde_json::from_value::<Ramp>(json!("10%/300s")).unwrap(), ramp);
}

#[test]
fn undo_restores_previous_pauses() {
    let now = record(0, Command::Pause, GLOBAL, "").timestamp;
    let mut log = vec![record(1, Command::Pause, GLOBAL, ""), record(2, Command::Pause, GLOBAL, "")];
    let in_force = |log: &[Record]| {
        pauses(log, "a", &labels(""), now).iter().map(|pause| pause.version).collect::<Vec<_>>()
    };
    log.extend(undo(&log, now).into_iter().map(|record| Record { version: 3, ..record }));
    assert_eq!(in_force(&log), [1]);
    assert_eq!(undo(&log, now), [], "a second person undid the same command");
    log.push(record(4, Command::Running, GLOBAL, ""));
    assert!(in_force(&log).is_empty());
    log.extend(undo(&log, now).into_iter().map(|record| Record { version: 5, ..record }));
    assert_eq!(in_force(&log), [5]);
}

#[test]
fn undo_of_schedule_restores_the_replaced_one() {
    let now = record(0, Command::Pause, GLOBAL, "").timestamp;
    let schedule = |version: u64, start: &str| {
        let request =
            Request { schedule: Some(start.to_owned()), length: Some("1h".to_owned()), ..Request::default() };
        Record { version, ..request.check(Command::Pause, &[], now).unwrap() }
    };
    let mut log = vec![schedule(1, "0 22 * * *"), schedule(2, "0 2 * * *")];
    for (record, version) in undo(&log, now).into_iter().zip(3..) {
        log.push(Record { version, ..record });
    }
    let left = pauses(&relevant(&log, now), "a", &labels(""), now);
    assert_eq!(left.len(), 1, "{left:?}");
    assert_eq!(left[0].schedule, log[0].schedule);
}

#[test]
fn invalid_command_names_its_parameter() {
    let log = [record(7, Command::Pause, "migration", "")];
    let check = |command, request: Request| request.check(command, &log, log[0].timestamp).unwrap_err();
    let parameter = |invalid| match invalid {
        Invalid::Parameter { parameter, .. } => parameter,
        other => panic!("{other}"),
    };
    let some = |text: &str| Some(text.to_owned());
    for (command, request, expected) in [
        (Command::Pause, Request { reason: "x".repeat(1025), ..Request::default() }, "reason"),
        (Command::Shutdown, Request::default(), "reason"),
        (Command::Pause, Request { selector: some("env in prod"), ..Request::default() }, "selector"),
        (Command::Pause, Request { selector: some(""), ..Request::default() }, "selector"),
        (Command::Pause, Request { length: some("soon"), ..Request::default() }, "for"),
        (Command::Pause, Request { length: some("2"), ..Request::default() }, "for"),
        (Command::Pause, Request { if_version: Some(70), ..Request::default() }, "if_version"),
        (Command::Pause, Request { schedule: some("0 2 * * *"), ..Request::default() }, "for"),
        (Command::Pause, Request { name: some(""), ..Request::default() }, "name"),
        (Command::Pass, Request { application: "web".to_owned(), ..Request::default() }, "application"),
    ] {
        assert_eq!(parameter(check(command, request)), expected);
    }
    for ramp in ["0%/5m", "10%/5", "10%/25h"] {
        let resume = Request { name: some("migration"), ramp: some(ramp), ..Request::default() };
        assert_eq!(parameter(check(Command::Running, resume)), "ramp");
    }
    assert_eq!(check(Command::Running, Request::default()), Invalid::NoSuchPause(GLOBAL.to_owned()));
    let late = Request { if_version: Some(6), ..Request::default() };
    assert!(matches!(check(Command::Pause, late), Invalid::Outdated { newest } if newest.version == 7));
}

#[test]
fn end_of_pause_keeps_unnamed_schedule() {
    let now = record(0, Command::Pause, GLOBAL, "").timestamp;
    let text = |text: &str| Some(text.to_owned());
    let schedule = Request { schedule: text("0 22 * * *"), length: text("8h"), ..Request::default() };
    let schedule = schedule.check(Command::Pause, &[], now).unwrap();
    let log = [schedule, record(2, Command::Pause, GLOBAL, ""), record(3, Command::Running, GLOBAL, "")];
    let left = relevant(&log, now);
    assert_eq!(left.iter().map(|record| record.name.as_str()).collect::<Vec<_>>(), [SCHEDULE]);
}

#[test]
fn schedule_cannot_end_the_one_that_pauses() {
    let now = record(0, Command::Pause, GLOBAL, "").timestamp;
    let daily = |start: &str, name: &str| Request {
        schedule: Some(start.to_owned()),
        length: Some("8h".to_owned()),
        name: Some(name.to_owned()),
        ..Request::default()
    };
    let log = [Record { version: 1, ..daily("0 9 * * *", "days").check(Command::Pause, &[], now).unwrap() }];
    let is_accepted = |request: Request| request.check(Command::Pause, &log, now).is_ok();
    assert!(!is_accepted(daily("0 22 * * *", "days")));
    assert!(is_accepted(daily("0 22 * * *", "nights")));
    assert!(is_accepted(daily("0 10 * * *", "days")));
    let log = [Record { selector: "env=prod".to_owned(), ..log[0].clone() }];
    for (selector, is_apart) in [("env=dev", true), ("env!=prod", true), ("!env", true), ("region=eu", false)]
    {
        let request = Request { selector: Some(selector.to_owned()), ..daily("0 22 * * *", "days") };
        assert_eq!(request.check(Command::Pause, &log, now).is_ok(), is_apart, "{selector}");
    }
}

#[test]
fn command_from_clock_ahead_blocks_no_later_one() {
    let now = Timestamp::from_second(1_800_000_000).unwrap();
    let mut log = Vec::new();
    let commands = [Command::Pause, Command::Running, Command::Pause, Command::Running];
    for (version, (command, hours)) in (1..).zip(commands.into_iter().zip([24, 0, 0, 0])) {
        let record = Request::default().check(command, &log, now + Duration::from_hours(hours)).unwrap();
        log.push(Record { version, ..record });
        let pauses = pauses(&relevant(&log, now), "edge", &labels("prod"), now);
        assert_eq!(!in_force(&pauses, now).is_empty(), command == Command::Pause, "version {version}");
    }
}

#[test]
fn commands_of_two_sites_count_in_order_of_time() {
    let at = |minute: i64| Timestamp::from_second(1_800_000_000 + minute * 60).unwrap();
    let given = |version, command, minute, log: &[Record]| Record {
        version,
        ..Request::default().check(command, log, at(minute)).unwrap()
    };
    let is_paused = |log: &[Record]| !in_force(&relevant(log, at(60)), at(60)).is_empty();
    assert!(is_paused(&[given(1, Command::Pause, 5, &[]), given(2, Command::Running, 3, &[])]));
    assert!(!is_paused(&[given(1, Command::Running, 5, &[]), given(2, Command::Pause, 3, &[])]));
    let undone = undo(&[given(1, Command::Running, 5, &[]), given(2, Command::Pause, 3, &[])], at(60));
    assert_eq!((undone[0].command, undone[0].undoes, undone[0].version), (Command::Pause, Some(1), 2));
    // One site, whose clock was set back.
    let pause = [given(1, Command::Pause, 5, &[])];
    let resume = given(2, Command::Running, 3, &pause);
    for after in [resume.after, None] {
        assert!(!is_paused(&[pause[0].clone(), Record { after, ..resume.clone() }]));
    }
}
