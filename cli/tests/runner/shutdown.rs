//! SIGTERM for a runner in a pod, whose end would kill its commands.

use rustix::process::{Pid, Signal, kill_process};
use tiphys_runs::{State, Wait};

use crate::{Machine, WAIT, bytes, outcome};

async fn with_timeout(timeout: &str) -> Machine {
    let mut machine = Machine::new();
    machine.options.push(format!("--shutdown-timeout={timeout}"));
    machine.restart().await;
    machine
}

fn terminate(machine: &Machine) {
    let id = machine.runner.as_ref().unwrap().id().unwrap();
    kill_process(Pid::from_raw(id.try_into().unwrap()).unwrap(), Signal::TERM).unwrap();
}

#[tokio::test]
async fn stopping_runner_lets_commands_end_and_starts_none() {
    let mut machine = with_timeout("10m").await;
    let slow = machine.script("slow", &format!("echo >began; {WAIT}; echo done"), "");
    // The client that asked is gone, as an agent that is upgraded at the same time.
    drop(machine.start("a", &slow).await);
    machine.written("began").await;
    terminate(&machine);
    while machine.check(&slow).await.obstacle.is_none_or(|it| it.waits_for != Some(Wait::Runner)) {
        tokio::task::yield_now().await;
    }
    let late = machine.run("b", &slow).await;
    assert_eq!((late.state, late.message.as_str()), (State::Refused, "the runner is stopping"));

    machine.release();
    assert!(machine.run("a", &slow).await.is_ok());
    assert_eq!(machine.stdout("a").await, "done\n");
    assert!(machine.runner.take().unwrap().wait().await.unwrap().success());
}

#[tokio::test]
async fn command_gets_term_when_the_time_is_short() {
    let machine = with_timeout("20s").await;
    let slow = machine.script("slow", &format!("trap 'exit 3' TERM; echo >began; {WAIT}"), "");
    let answer = machine.start("a", &slow).await;
    machine.written("began").await;
    terminate(&machine);
    let ended = outcome(answer).await;
    assert_eq!((ended.state, ended.exit_code), (State::Cancelled, Some(3)));
    assert!(ended.message.contains("the runner stops"), "{ended:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn stopping_runner_waits_for_slow_download() {
    const SIZE: usize = 8 << 20;
    let mut machine = with_timeout("10m").await;
    let large = machine.script("large", &format!("head -c {SIZE} /dev/zero"), "");
    assert!(machine.run("a", &large).await.is_ok());
    let download = machine.get("/runs/a/output").await;
    terminate(&machine);
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    assert_eq!(bytes(download).await.len(), SIZE);
    assert!(machine.runner.take().unwrap().wait().await.unwrap().success());
}
