//! One id, at most one start.

use std::fs;

use futures::future::join_all;
use http::{Method, StatusCode};
use serde_json::Value;
use tiphys_runs::runner::{Command, Entry, Intent, Start};
use tiphys_runs::{CommandRequest, State, Wait};

use crate::{Machine, TIPHYS, WAIT, bytes, order, outcome, text, until, user};

#[tokio::test]
async fn repeated_id_starts_once() {
    let mut machine = Machine::running().await;
    let count = machine.script("count", "echo x >> starts; echo out; echo err >&2; exit 3", "");
    let outcomes = join_all((0..8).map(|_| machine.run("a", &count))).await;
    let first = &outcomes[0];
    assert_eq!((first.state, first.exit_code, first.complete), (State::Finished, Some(3), Some(true)));
    assert_eq!((first.bytes, first.error_bytes), (Some(4), Some(4)));
    assert!(first.started.is_some() && first.file.as_ref().unwrap().starts_with("sha256:"));
    assert!(outcomes.iter().all(|outcome| outcome == first));

    machine.restart().await;
    let other = CommandRequest { reason: "another".to_owned(), ..count.clone() };
    assert_eq!(machine.run("a", &other).await.state, State::Refused);
    machine.caller = user("bob");
    assert_eq!(machine.run("a", &count).await.state, State::Refused);
    machine.caller = user("alice");
    assert_eq!(machine.run("a", &count).await, *first);
    assert_eq!(machine.written("starts").await, "x");
}

#[tokio::test]
async fn late_start_gets_the_first_answer() {
    let mut machine = Machine::running().await;
    assert_eq!(machine.run("refused", &order("late")).await.state, State::Refused);
    let late = machine.script("late", "echo x >> starts", "");
    outcome(machine.put("missed", &late, Intent::Ask).await).await;
    outcome(machine.put("cancelled", &late, Intent::Cancel).await).await;
    machine.restart().await;
    for id in ["refused", "missed", "cancelled"] {
        let outcome = machine.run(id, &late).await;
        assert_eq!((outcome.state.as_str(), outcome.started), (id, None));
    }
    assert!(!machine.path("work/starts").exists());
}

#[tokio::test]
async fn lost_or_torn_journal_starts_nothing() {
    let machine = Machine::running().await;
    let order = machine.script("once", "echo x >> starts", "");
    let start = Start { folder: machine.check(&order).await.folder, order, intent: Intent::Start };
    assert!(outcome(machine.put_start("a", &start).await).await.is_ok());
    fs::write(machine.path("data/runs/a/record"), "{").unwrap();
    assert_eq!(outcome(machine.put_start("a", &start).await).await.state, State::Unknown);
    fs::remove_dir_all(machine.path("data/runs")).unwrap();
    assert_eq!(outcome(machine.put_start("a", &start).await).await.state, State::Unknown);
    assert_eq!(machine.written("starts").await, "x");
}

#[tokio::test]
async fn command_above_the_limit_waits_without_a_record() {
    let mut machine = Machine::new();
    machine.options.push("--max-commands=16".to_owned());
    machine.restart().await;
    let wait = machine.script("wait", WAIT, "");
    let ids: Vec<_> = (0..16).map(|number| format!("r{number}")).collect();
    let running = join_all(ids.iter().map(|id| machine.start(id, &wait))).await;
    assert_eq!(machine.check(&wait).await.obstacle.unwrap().waits_for, Some(Wait::Runner));
    assert_eq!(machine.start("more", &wait).await.status(), StatusCode::TOO_MANY_REQUESTS);
    assert!(crate::text(machine.get("/system/health").await).await.contains(r#""status":"ok""#));
    machine.release();
    assert!(join_all(running.into_iter().map(outcome)).await.iter().all(|outcome| outcome.is_ok()));
    assert!(machine.run("more", &wait).await.is_ok());
    let listed: Vec<Entry> = serde_json::from_slice(&bytes(machine.get("/runs").await).await).unwrap();
    assert_eq!((listed.len(), listed[0].id.as_str()), (17, "more"));
}

#[tokio::test]
async fn check_names_the_obstacle() {
    let mut machine = Machine::running().await;
    let plain = machine.script("diagnostics", "true", "");
    let look = machine.script("look", "true", "readOnly: true");
    let reboot = machine.script("reboot", "true", "approval: true");
    let oncall = machine.script("oncall", "true", "allow: [group:oncall]");
    let broken = machine.script("broken", "true", "aproval: true");
    for (order, part) in [
        (order("diagnostic"), "did you mean diagnostics?"),
        (CommandRequest { terminal: Some([80, 24]), ..plain.clone() }, "allows no terminal"),
        (CommandRequest { timeout_seconds: Some(301), ..plain.clone() }, "1 to 300 s"),
        (CommandRequest { args: vec!["x".to_owned()], ..plain.clone() }, "takes no arguments"),
        (oncall.clone(), "does not allow alice"),
        (broken, "did you mean approval?"),
    ] {
        let obstacle = machine.check(&order).await.obstacle.unwrap();
        assert!(obstacle.waits_for.is_none() && obstacle.message.contains(part), "{obstacle:?}");
    }
    machine.caller.groups.push("oncall".to_owned());
    assert_eq!(machine.check(&oncall).await.obstacle, None);
    for (approver, wait) in
        [(None, Some(Wait::Approval)), (Some("alice"), Some(Wait::Approval)), (Some("bob"), None)]
    {
        machine.caller.approver = approver.map(str::to_owned);
        assert_eq!(machine.check(&reboot).await.obstacle.and_then(|obstacle| obstacle.waits_for), wait);
    }
    machine.caller.pause = Some("audit week".to_owned());
    assert_eq!(machine.check(&plain).await.obstacle.unwrap().waits_for, Some(Wait::Pause));
    assert_eq!(machine.run("a", &plain).await.message, "the fleet is paused: audit week");
    assert!(machine.check(&look).await.read_only && machine.run("b", &look).await.is_ok());
}

#[tokio::test]
async fn config_map_is_read_at_each_start() {
    let machine = Machine::running().await;
    let commands = machine.path("commands");
    std::os::unix::fs::symlink("..data/say.yml", commands.join("say.yml")).unwrap();
    for version in ["one", "two"] {
        fs::create_dir(commands.join(format!("..{version}"))).unwrap();
        crate::set_mode(&commands.join(format!("..{version}")), 0o755);
        machine.write(&format!("..{version}/say.yml"), &format!("argv: [echo, {version}]"));
        std::os::unix::fs::symlink(format!("..{version}"), commands.join("..new")).unwrap();
        fs::rename(commands.join("..new"), commands.join("..data")).unwrap();
        assert!(machine.run(version, &order("say")).await.is_ok());
        assert_eq!(machine.stdout(version).await.trim(), version);
    }
    machine.write("say.json", r#"{"argv": ["true"]}"#);
    let listed: Vec<Command> = serde_json::from_slice(&bytes(machine.get("/commands").await).await).unwrap();
    assert!(matches!(&listed[..], [Command { problem: Some(problem), .. }] if problem.contains("several")));
}

#[tokio::test]
async fn missing_folder_means_no_commands() {
    let machine = Machine::running().await;
    fs::remove_dir(machine.path("commands")).unwrap();
    assert_eq!(text(machine.get("/commands").await).await, "[]");
    assert!(machine.run("a", &order("uptime")).await.message.ends_with("no other in commands"));
}

#[tokio::test]
async fn bad_requests_get_a_message() {
    let machine = Machine::running().await;
    machine.run("a", &machine.script("one", "true", "")).await;
    for (method, path, status) in [
        (Method::GET, "/runs/a?command=two", 404),
        (Method::GET, "/runs/a/output?command=two&command=one", 400),
        (Method::GET, "/runs/..%2Fa", 400),
        (Method::GET, "/runs/a/output?stream=record", 400),
        (Method::GET, "/runs/a/output?stream=cast", 404),
        (Method::GET, "/runs/a/output?from=1", 416),
        (Method::GET, "/runs/a/terminal", 400),
        (Method::PUT, "/runs/b", 400),
        (Method::POST, "/runs", 405),
        (Method::GET, "/other", 404),
    ] {
        let response = machine.send(machine.request(method, path, String::new())).await;
        assert_eq!(response.status().as_u16(), status, "{path}");
        assert_eq!(serde_json::from_str::<Value>(&text(response).await).unwrap()["status"], "error");
    }
}

#[tokio::test]
async fn audit_log_follows_a_run() {
    let mut machine = Machine::running().await;
    machine.caller.approver = Some("bob".to_owned());
    let wait = machine.script("wait", &format!("echo hello; echo > begun; {WAIT}"), "");
    machine.start("a", &wait).await;
    machine.written("begun").await;
    outcome(machine.put("a", &wait, Intent::Cancel).await).await;
    machine.stdout("a").await;
    let read_log = || fs::read_to_string(machine.path("log")).unwrap_or_default();
    until("the end of the read in the log", async || read_log().contains("read-end")).await;
    let log = read_log();
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let lines: Vec<_> = lines.filter(|line| line["id"] == "a" && line["user"] == "alice").collect();
    let stages: Vec<_> = lines.iter().map(|line| line["stage"].as_str().unwrap()).collect();
    assert_eq!(stages, ["start", "cancel", "end", "read", "read-end"]);
    assert_eq!((&lines[0]["approver"], &lines[2]["exit_code"]), (&"bob".into(), &143.into()));
    assert_eq!(lines[4]["bytes"], 6);
}

#[test]
fn check_command_reports_every_mistake() {
    let machine = Machine::new();
    let check = || {
        std::process::Command::new(TIPHYS).args(["runner", "check"]).arg(machine.path("commands")).output()
    };
    assert_eq!(check().unwrap().status.code(), Some(1));
    machine.write("good.yaml", "argv: [uptime]");
    assert_eq!(check().unwrap().stdout, b"1 command, no mistakes\n");
    machine.write("bad.yaml", "argv: [uptime]\nreadonly: true\ntimeout: 5");
    machine.write("Bad_Name.yaml", "argv: [uptime]");
    let checked = check().unwrap();
    assert_eq!(
        (checked.status.code(), String::from_utf8(checked.stdout).unwrap().lines().count()),
        (Some(1), 3)
    );
}
