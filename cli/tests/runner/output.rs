//! Output: limits, resumed downloads, redaction and retention.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use http::StatusCode;
use http_body_util::BodyExt as _;
use tiphys_runs::runner::Intent;

use crate::{Machine, WAIT, bytes, outcome, text, until, user};

fn sequence(last: u32) -> String {
    (1..=last).map(|number| format!("{number}\n")).collect()
}

#[tokio::test]
async fn broken_download_resumes_exactly() {
    let machine = Machine::running().await;
    let count = machine.script("count", &format!("seq 150000; {WAIT}; seq 150001 300000"), "");
    // The reader comes first.
    let (mut response, _) = tokio::join!(machine.get("/runs/a/output?follow"), machine.start("a", &count));
    let mut read = Vec::new();
    while let Some(frame) = response.frame().await {
        read.extend(frame.unwrap().into_data().unwrap());
        machine.release();
        response = machine.get(&format!("/runs/a/output?follow&from={}", read.len())).await;
    }
    assert!(read == sequence(300_000).as_bytes());
    assert_eq!(text(machine.get("/runs/a/output?tail=7").await).await, "300000\n");
}

#[tokio::test]
async fn stopped_runner_breaks_a_followed_download() {
    let mut machine = Machine::running().await;
    machine.start("a", &machine.script("wait", WAIT, "")).await;
    let response = machine.get("/runs/a/output?follow").await;
    let pid = machine.runner.as_ref().unwrap().id().unwrap();
    let pid = rustix::process::Pid::from_raw(pid.try_into().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert!(response.into_body().collect().await.is_err());
    assert!(machine.runner.take().unwrap().wait().await.unwrap().success());
}

#[tokio::test]
async fn output_over_the_limit_keeps_both_ends() {
    let machine = Machine::running().await;
    let all = sequence(100_000);
    for limit in [1, 1001, 200_000, all.len() - 1, all.len(), all.len() + 1] {
        let id = format!("limit-{limit}");
        let ended =
            machine.run(&id, &machine.script("count", "seq 100000", &format!("output: {limit}"))).await;
        let kept = limit.min(all.len());
        assert_eq!((ended.bytes, ended.complete), (Some(kept as u64), Some(kept == all.len())), "{limit}");
        let expected = [&all[..kept / 2], &all[all.len() - (kept - kept / 2)..]].concat();
        assert!(ended.is_ok() && machine.stdout(&id).await == expected, "{limit}");
    }
}

#[tokio::test]
async fn failed_write_is_named_and_the_command_goes_on() {
    let mut machine = Machine::new();
    machine
        .program
        .splice(..0, ["sh", "-c", "trap '' XFSZ; ulimit -f 64; exec \"$@\"", "sh"].map(str::to_owned));
    machine.restart().await;
    let ended = machine.run("a", &machine.script("count", "seq 100000", "")).await;
    assert!(
        ended.is_ok() && ended.complete == Some(false) && ended.message.contains("cannot write"),
        "{ended:?}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn full_disk_leaves_room_for_the_next_command() {
    let small_disk = "mkdir data && mount -t tmpfs -o size=16m none data && exec \"$@\"";
    let wrapper = ["unshare", "--mount", "sh", "-c", small_disk, "sh"];
    let mut machine = Machine::new();
    machine.program.splice(..0, wrapper.map(str::to_owned));
    machine.restart().await;
    let ended = machine.run("a", &machine.script("fill", "head -c 20000000 /dev/zero", "")).await;
    assert!(ended.complete == Some(false) && ended.message.contains("disk is full"), "{ended:?}");
    let next = machine.run("b", &machine.script("next", "sleep 0.05; echo x", "")).await;
    assert!(next.is_ok() && next.complete == Some(true), "{next:?}");
    let pid = machine.runner.as_ref().unwrap().id().unwrap();
    until("the removal of the output", async || {
        !fs::exists(format!("/proc/{pid}/cwd/data/runs/a/stdout")).unwrap()
    })
    .await;
    assert_eq!(machine.get("/runs/a/output").await.status(), StatusCode::GONE);
}

#[tokio::test]
async fn output_cut_by_a_power_loss_is_incomplete() {
    let machine = Machine::running().await;
    let count = machine.script("count", "seq 10", "");
    machine.run("a", &count).await;
    fs::write(machine.path("data/runs/a/stdout"), "1\n").unwrap();
    assert_eq!(machine.run("a", &count).await.complete, Some(false));
}

#[tokio::test]
async fn secret_in_several_writes_is_redacted() {
    let machine = Machine::running().await;
    let script =
        "printf 'a tok'; sleep 0.1; printf 'en=se'; sleep 0.1; echo cret b; printf token=x > /dev/stderr";
    assert!(machine.run("a", &machine.script("tell", script, r"redact: ['token=\S+']")).await.is_ok());
    assert_eq!(machine.stdout("a").await, "a ************ b\n");
    assert_eq!(bytes(machine.get("/runs/a/output?stream=stderr").await).await, b"*******");
}

#[tokio::test]
async fn allow_narrows_the_readers() {
    let mut machine = Machine::running().await;
    machine.run("a", &machine.script("tell", "echo x", "allow: [user:alice, user:bob]")).await;
    for (name, status) in [("bob", StatusCode::OK), ("carol", StatusCode::FORBIDDEN)] {
        machine.caller = user(name);
        assert_eq!(machine.get("/runs/a/output").await.status(), status);
    }
}

#[tokio::test]
async fn full_folder_loses_old_output_but_no_outcome() {
    let mut machine = Machine::new();
    machine.options.push("--keep-output=1k".to_owned());
    machine.restart().await;
    let running = machine.start("running", &machine.script("wait", &format!("seq 1000; {WAIT}"), "")).await;
    let count = machine.script("count", "sleep 0.05; seq 1000", "");
    let old = machine.run("old", &count).await;
    machine.run("new", &count).await;
    until("the removal of the output", async || !machine.path("data/runs/old/stdout").exists()).await;
    assert_eq!(machine.get("/runs/old/output").await.status(), StatusCode::GONE);
    assert_eq!(machine.run("old", &count).await, old);
    assert_eq!(machine.stdout("new").await, sequence(1000));
    machine.release();
    outcome(running).await;
    assert_eq!(machine.stdout("running").await, sequence(1000));
}

#[tokio::test]
async fn old_output_and_older_records_expire() {
    let mut machine = Machine::running().await;
    let count = machine.script("count", "seq 10", "");
    for (id, days) in [("month", 31), ("week", 8), ("fresh", 6)] {
        machine.run(id, &count).await;
        for path in [format!("data/runs/{id}/record"), format!("data/runs/{id}")] {
            let then = SystemTime::now() - Duration::from_hours(24 * days);
            File::open(machine.path(&path)).unwrap().set_modified(then).unwrap();
        }
    }
    machine.restart().await;
    until("the removal of the output", async || !machine.path("data/runs/week/stdout").exists()).await;
    assert_eq!(machine.get("/runs/month").await.status(), StatusCode::OK, "it is among the newest");
    for number in 0..100 {
        machine.put(&format!("r{number}"), &count, Intent::Ask).await;
    }
    machine.restart().await;
    until("the removal of the run", async || !machine.path("data/runs/month").exists()).await;
    assert_eq!(machine.get("/runs/week").await.status(), StatusCode::OK);
    assert_eq!(machine.stdout("fresh").await, sequence(10));
}
