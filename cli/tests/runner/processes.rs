//! Keepers, their commands, and the death of any of them.

use std::fs;

use http::Method;
use tiphys_runs::runner::Intent;
use tiphys_runs::{CommandRequest, State, TIMED_OUT};

use crate::{Machine, TIPHYS, WAIT, is_alive, kill, order, outcome, text, until};

/// Leaves a process in another session whose parent has ended, and waits for its id in the file `stray`.
fn stray(prelude: &str) -> String {
    format!("(setsid sh -c '{prelude} echo $$ > stray; {WAIT}' &); until [ -s stray ]; do sleep 0.01; done")
}

#[tokio::test]
async fn command_outlives_a_killed_runner() {
    let mut machine = Machine::running().await;
    let wait =
        machine.script("wait", &format!("echo before; echo x >> starts; {WAIT}; echo after; exit 7"), "");
    machine.start("a", &wait).await;
    machine.written("starts").await;
    machine.restart().await;
    let (answer, output) = (machine.start("a", &wait).await, machine.get("/runs/a/output?follow").await);
    machine.release();
    assert_eq!(outcome(answer).await.exit_code, Some(7));
    assert_eq!(
        (text(output).await.as_str(), machine.written("starts").await.as_str()),
        ("before\nafter\n", "x")
    );
}

#[tokio::test]
async fn command_that_ends_without_a_runner_has_its_outcome() {
    let mut machine = Machine::running().await;
    let wait = machine.script("wait", &format!("echo $PPID > keeper; {WAIT}; seq 100000; exit 7"), "");
    machine.start("a", &wait).await;
    let keeper = machine.pid("keeper").await;
    machine.kill_runner().await;
    machine.release();
    until("the keeper's end", async || !is_alive(keeper)).await;
    machine.restart().await;
    let ended = machine.run("a", &wait).await;
    assert_eq!((ended.exit_code, ended.bytes, ended.complete), (Some(7), Some(588_895), Some(true)));
}

#[tokio::test]
async fn damaged_run_does_not_stop_the_runner() {
    let mut machine = Machine::running().await;
    let wait = machine.script("wait", WAIT, "");
    machine.start("a", &wait).await;
    fs::remove_file(machine.path("data/runs/a/control")).unwrap();
    machine.restart().await;
    machine.release();
    assert!(machine.run("b", &wait).await.is_ok());
}

#[tokio::test]
async fn restarted_runner_can_cancel() {
    let mut machine = Machine::running().await;
    let wait = machine.script("wait", &format!("echo > begun; {WAIT}"), "");
    machine.start("a", &wait).await;
    machine.written("begun").await;
    machine.restart().await;
    machine.send(machine.request(Method::DELETE, "/runs/a", String::new())).await;
    let ended = machine.run("a", &wait).await;
    assert!(ended.state == State::Cancelled && ended.started.is_some(), "{ended:?}");
}

#[tokio::test]
async fn killed_keeper_is_unknown_and_leaves_no_process() {
    for is_runner_killed in [false, true] {
        let mut machine = Machine::running().await;
        let script = format!("echo so far; {}; echo $PPID > keeper; {WAIT}", stray(""));
        let wait = machine.script("wait", &script, "");
        machine.start("a", &wait).await;
        let (keeper, stray) = (machine.pid("keeper").await, machine.pid("stray").await);
        until("the first output", async || {
            fs::read(machine.path("data/runs/a/stdout")).unwrap() == b"so far\n"
        })
        .await;
        if is_runner_killed {
            machine.kill_runner().await;
        }
        kill(keeper);
        if is_runner_killed {
            machine.restart().await;
        }
        let ended = machine.run("a", &wait).await;
        assert_eq!((ended.state, ended.bytes, ended.complete), (State::Unknown, Some(7), Some(false)));
        until("the stray process's end", async || !is_alive(stray)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn cancellation_kills_a_daemon_that_ignores_term() {
    let machine = Machine::running().await;
    let wait = machine.script("wait", &format!("{}; {WAIT}", stray("trap \"\" TERM;")), "");
    machine.start("a", &wait).await;
    let stray = machine.pid("stray").await;
    assert_eq!(outcome(machine.put("a", &wait, Intent::Cancel).await).await.state, State::Cancelled);
    assert!(!is_alive(stray));
}

#[tokio::test]
async fn timeout_has_exit_code_124() {
    let machine = Machine::running().await;
    let wait = CommandRequest { timeout_seconds: Some(1), ..machine.script("wait", "kill -STOP $$", "") };
    let ended = machine.run("a", &wait).await;
    assert_eq!((ended.state, ended.exit_code), (State::Finished, Some(TIMED_OUT)));
}

#[tokio::test]
async fn processes_left_behind_are_ended_and_fail_the_run() {
    for (end, more, code) in [("", "", 123), ("; exit 5", "", 5), ("", "leftovers: end", 0)] {
        let machine = Machine::running().await;
        let ended = machine.run("a", &machine.script("leave", &(stray("") + end), more)).await;
        assert!(
            ended.exit_code == Some(code) && ended.message.contains("left processes behind"),
            "{ended:?}"
        );
        assert!(!is_alive(machine.pid("stray").await));
    }
}

#[tokio::test]
async fn kept_daemon_outlives_its_run_and_may_still_write() {
    let machine = Machine::running().await;
    let script =
        format!("echo $PPID > keeper; nohup sh -c '{WAIT}; seq 100000 && echo alive > log' & echo started");
    let ended = machine.run("a", &machine.script("start", &script, "leftovers: keep")).await;
    assert!(ended.is_ok() && ended.complete == Some(true) && ended.message.is_empty(), "{ended:?}");
    machine.release();
    assert_eq!(
        (machine.written("log").await.as_str(), machine.stdout("a").await.as_str()),
        ("alive", "started\n")
    );
    let keeper = machine.pid("keeper").await;
    until("the keeper's end", async || !is_alive(keeper)).await;
}

#[tokio::test]
async fn signal_to_the_group_spares_the_keeper() {
    let machine = Machine::running().await;
    assert_eq!(machine.run("a", &machine.script("all", "kill -9 0", "")).await.exit_code, Some(137));
}

#[tokio::test]
async fn ignored_sigchld_hides_no_exit_code() {
    let mut machine = Machine::new();
    machine.program.splice(..0, ["env", "--ignore-signal=CHLD"].map(str::to_owned));
    machine.restart().await;
    assert_eq!(machine.run("a", &machine.script("fail", "exit 9", "")).await.exit_code, Some(9));
}

#[tokio::test]
async fn program_that_cannot_run_has_126_or_127() {
    let machine = Machine::running().await;
    for (name, file, code, part) in [
        ("missing", "argv: [/no/such/program]", 127, "/no/such/program"),
        ("text", "argv: [/etc/passwd]", 126, "Permission denied"),
        ("lost", "argv: [ls]\ndirectory: /no/such/folder", 126, "/no/such/folder"),
    ] {
        machine.write(&format!("{name}.yaml"), file);
        let ended = machine.run(name, &order(name)).await;
        assert_eq!((ended.state, ended.exit_code, ended.started), (State::Finished, Some(code), None));
        assert!(ended.message.contains(part), "{ended:?}");
    }
}

#[tokio::test]
async fn copied_runner_works_with_and_without_its_keeper() {
    let mut machine = Machine::new();
    let copy = std::process::Command::new(TIPHYS).args(["runner", "copy"]).arg(machine.path("bin")).status();
    assert!(copy.unwrap().success());
    machine.program = vec![machine.path("bin/tiphys").display().to_string()];
    let parent = machine.script("parent", "cat /proc/$PPID/comm", "");
    machine.restart().await;
    machine.run("a", &parent).await;
    assert_eq!(machine.stdout("a").await, "tiphys-keeper\n");
    fs::remove_file(machine.path("bin/tiphys-keeper")).unwrap();
    assert_eq!(machine.start("b", &parent).await.status().as_u16(), 503);
    machine.restart().await;
    machine.run("b", &parent).await;
    assert_eq!(machine.stdout("b").await, "tiphys\n");
}

#[tokio::test]
async fn output_is_incomplete_if_an_ended_process_had_it_open() {
    let machine = Machine::running().await;
    for (id, redirection, complete) in [("a", "", false), ("b", "> /dev/null 2>&1", true)] {
        let ended = machine.run(id, &machine.script(id, &format!("sleep 60 {redirection} &"), "")).await;
        assert_eq!((ended.exit_code, ended.complete), (Some(123), Some(complete)), "{ended:?}");
    }
}

#[tokio::test]
async fn command_gets_no_descriptor_of_the_runner() {
    let mut machine = Machine::new();
    machine.program.splice(..0, ["sh", "-c", r#"exec "$0" "$@" 7< /dev/null"#].map(str::to_owned));
    machine.restart().await;
    let look = machine.script("look", "[ -L /proc/$$/fd/2 ] && [ ! -L /proc/$$/fd/7 ]", "");
    assert_eq!(machine.run("a", &look).await.exit_code, Some(0));
}
