//! Sessions, with the provider `process` and a script in the place of `docker`. `hack/providers.sh` has the real ones.

use std::time::{Duration, Instant};

use serde_json::Value;
use tiphys_runs::State;
use tiphys_runs::runner::Session;

use super::*;

const PROCESS: &str = "session: {provider: process}\n";
const DOCKER: &str = "session: {provider: docker, image: base}\n";

/// An engine with one container, whose programs run on this machine. Files beside it switch its faults on.
const ENGINE: &str = r#"#!/bin/sh
cd "${0%/*}"
[ ! -e down ] || { echo 'the engine is down' >&2; exit 1; }
case $1 in
  create)
    echo >pulling
    while [ -e slow ]; do sleep 0.05; done
    [ ! -e unlimited ] || echo 'WARNING: Limitation discarded.' >&2
    printf '%s\n' "$@" >container ;;
  rm) rm -f container ;;
  ps) [ ! -e container ] || echo id ;;
  container)
    printf '[{"Name": "%s", "State": {"Running": true}, "Config": {"Labels": {"tiphys.io/session": "%s"}}}]' \
      "$(sed -n 's/^--name=//p' container)" "$(sed -n 's/["\\]/\\&/g; s/^--label=tiphys.io.session=//p' container)" ;;
  exec)
    [ "$2" = --interactive ] && shift || exec </dev/null
    shift 2
    [ -e cut ] || exec "$@"
    rm cut
    "$@" >/dev/null 2>&1 &
    while [ ! -s pid ]; do sleep 0.05; done ;;
esac
"#;

fn exec(session: &str, script: &str) -> CommandRequest {
    let args = ["sh", "-c", script].map(str::to_owned).into();
    CommandRequest { session: Some(session.parse().unwrap()), args, ..order("dev") }
}

impl Machine {
    /// A runner with the file `dev`.
    async fn with_session(file: &str, options: &[&str]) -> Self {
        let mut machine = Self::new();
        machine.write("dev.yaml", file);
        fs::write(machine.path("work/docker"), ENGINE).unwrap();
        set_mode(&machine.path("work/docker"), 0o755);
        let path = format!("PATH={}:/usr/bin:/bin", machine.path("work").display());
        machine.program = ["env", &path, TIPHYS].map(str::to_owned).into();
        machine.options = options.iter().map(|option| (*option).to_owned()).collect();
        machine.restart().await;
        machine
    }

    fn switch(&self, fault: &str, is_on: bool) {
        let path = self.path("work").join(fault);
        if is_on { fs::write(path, "") } else { fs::remove_file(path) }.unwrap();
    }

    async fn ask(&self, request: &str, body: Value) -> (u16, Value) {
        let (method, path) = request.split_once(' ').unwrap();
        let response = self.send(self.request(method.parse().unwrap(), path, body.to_string())).await;
        (response.status().as_u16(), serde_json::from_slice(&bytes(response).await).unwrap())
    }

    /// The state in the answer, or status code and message of an error.
    async fn state_after(&self, request: &str, body: Value) -> String {
        match self.ask(request, body).await {
            (200, answer) => answer["state"].as_str().unwrap().to_owned(),
            (status, answer) => format!("{status} {}", answer["message"].as_str().unwrap()),
        }
    }

    async fn state(&self, request: &str) -> String {
        self.state_after(request, Value::Null).await
    }

    async fn create(&self, name: &str) -> String {
        self.state_after("POST /sessions", json!({"name": name, "command": "dev"})).await
    }

    async fn becomes(&self, path: &str, state: &str) {
        for _ in 0..1200 {
            if self.state(&format!("GET {path}")).await == state {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("{path} is not {state}: {:?}", self.ask(&format!("GET {path}"), Value::Null).await);
    }

    /// It also compares the sessions with their providers.
    async fn health(&self) -> Value {
        self.ask("GET /system/health", Value::Null).await.1
    }

    fn session_files(&self) -> usize {
        fs::read_dir(self.path("data/sessions")).unwrap().count()
    }
}

#[tokio::test]
async fn session_keeps_its_files_until_it_is_destroyed() {
    let mut machine = Machine::with_session(PROCESS, &[]).await;
    assert_eq!(machine.create("one").await, "running");
    let outcome = machine.run("a", &exec("one", "mkdir d; echo kept >d/file; chmod 500 d; exit 7")).await;
    assert_eq!(outcome.exit_code, Some(7));
    assert_eq!(machine.create("one").await, "running");
    assert_eq!(
        machine.state("POST /sessions/one/start").await,
        "409 cannot start: the session one is running"
    );
    assert_eq!(machine.state("POST /sessions/one/stop").await, "stopped");
    let refused = machine.run("b", &exec("one", "true")).await;
    assert_eq!(refused.message, "cannot run a command: the session one is stopped");

    machine.restart().await;
    assert_eq!(machine.state("POST /sessions/one/stop").await, "409 cannot stop: the session one is stopped");
    assert_eq!(machine.state("POST /sessions/one/start").await, "running");
    assert!(machine.run("c", &exec("one", "cat ~/d/file; chmod 0 .")).await.is_ok());
    assert_eq!(machine.stdout("c").await, "kept\n");

    for name in ["one", "one", "unknown"] {
        assert_eq!(machine.state(&format!("DELETE /sessions/{name}")).await, "gone");
    }
    assert_eq!((machine.session_files(), machine.ask("GET /sessions", Value::Null).await.1), (0, json!([])));
    assert_eq!(machine.create("one").await, "running");
    assert_eq!(machine.run("d", &exec("one", "test -e d")).await.exit_code, Some(1));
}

#[tokio::test]
async fn input_reaches_a_session_and_leftovers_fail_it() {
    for file in [PROCESS, DOCKER] {
        let machine = Machine::with_session(file, &[]).await;
        machine.create("one").await;
        let answer = machine.start("a", &CommandRequest { stdin: true, ..exec("one", "cat") }).await;
        machine.feed("a", "end", "a\0file").await;
        assert!(outcome(answer).await.is_ok(), "{file}");
        assert_eq!(machine.stdout("a").await, "a\0file");
        assert_eq!(
            machine.run("b", &exec("one", "sleep 60 >&- 2>&- &")).await.exit_code,
            Some(123),
            "{file}"
        );
        assert_eq!(machine.run("c", &exec("one", "sleep 0.1 &")).await.exit_code, Some(0), "{file}");
    }
}

#[tokio::test]
async fn session_is_extended_within_the_limits_of_its_file() {
    let mut machine = Machine::with_session("session: {provider: process, ttl: 1h}", &[]).await;
    machine.create("one").await;
    machine.write("dev.yaml", "session: {provider: process, ttl: 3h}");
    machine.caller.pause = Some("freeze".to_owned());
    for (query, hours) in [("?ttl=2h", 2), ("?ttl=1m", 2), ("", 3)] {
        machine.ask(&format!("POST /sessions/one/extend{query}"), Value::Null).await;
        machine.restart().await;
        let session: Session =
            serde_json::from_value(machine.ask("GET /sessions/one", Value::Null).await.1).unwrap();
        assert_eq!(session.expires.duration_since(session.created).as_hours(), hours, "{query}");
    }
    assert!(machine.state("POST /sessions/one/extend?ttl=4h").await.starts_with("403 the ttl in its file"));
    machine.write("dev.yaml", "session: {provider: process, ttl: 3h, maxTtl: 3h}");
    assert!(machine.state("POST /sessions/one/extend").await.contains("maxTtl"));
}

#[tokio::test]
async fn services_of_a_process_session_return_after_a_reboot() {
    let mut machine = Machine::with_session(PROCESS, &[]).await;
    let work = machine.path("work").display().to_string();
    let service = |name| json!({"port": 1, "check": ["true"], "argv": ["sh", "-c", format!("cd {work}; echo $$ >{name}; {WAIT}")]});
    let services = json!({"a": service("a"), "b": service("b")});
    machine.write("dev.yaml", &json!({"session": {"provider": "process", "services": services}}).to_string());
    machine.create("one").await;
    let (_, before) = (machine.pid("a").await, machine.pid("b").await);
    assert_eq!(machine.state("POST /services/one.a/stop").await, "stopped");
    for name in ["a", "b"] {
        fs::remove_file(machine.path("work").join(name)).unwrap();
    }
    kill(before);
    machine.becomes("/services/one.b", "unhealthy").await;
    machine.restart().await;
    assert!(is_alive(machine.pid("b").await) && !machine.path("work/a").exists());
}

#[tokio::test]
async fn folder_that_its_user_cannot_reach_is_named() {
    let machine = Machine::with_session(PROCESS, &[]).await;
    set_mode(&machine.path("data"), 0o700);
    // Only root changes the account.
    assert_eq!(machine.create("one").await, if is_root() { "failed" } else { "running" });
    assert_eq!(machine.state("POST /sessions/one/start").await.contains("data; run chmod o+x"), is_root());
    assert_eq!(machine.state("DELETE /sessions/one").await, "gone");
}

#[tokio::test]
async fn stop_ends_the_commands_of_only_its_session() {
    let machine = Machine::with_session(PROCESS, &[]).await;
    let mut answers = Vec::new();
    for name in ["one", "one-2"] {
        machine.create(name).await;
        let script =
            format!("cd {}; echo $$ >{name}; exec env -i sh -c '{WAIT}'", machine.path("work").display());
        answers.push((machine.start(name, &exec(name, &script)).await, machine.pid(name).await));
    }
    assert_eq!(machine.state("POST /sessions/one/stop").await, "stopped");
    assert_eq!(Vec::from_iter(answers.iter().map(|(_, pid)| is_alive(*pid))), [false, true]);
    machine.release();
    for ((answer, _), code) in answers.into_iter().zip([143, 0]) {
        assert_eq!(outcome(answer).await.exit_code, Some(code));
    }
}

#[tokio::test]
async fn session_is_reached_only_through_its_own_file() {
    let machine = Machine::with_session(PROCESS, &[]).await;
    machine.write("other.yaml", PROCESS);
    let plain = machine.script("plain", "true", "");
    machine.create("one").await;
    for request in
        ["GET /sessions/one", "DELETE /sessions/one", "POST /sessions/one/stop", "GET /services/one.web"]
    {
        assert_eq!(
            machine.state(&format!("{request}?command=other")).await,
            "404 the runner has no session one"
        );
    }
    assert_eq!(machine.ask("GET /sessions?command=other", Value::Null).await.1, json!([]));
    assert_eq!(machine.ask("POST /sessions", json!({"name": "one", "command": "other"})).await.0, 409);
    assert_eq!(machine.ask("POST /sessions", json!({"name": "two", "command": "plain"})).await.0, 400);
    assert_eq!(
        machine.ask("POST /sessions?command=other", json!({"name": "two", "command": "dev"})).await.0,
        400
    );
    for (order, message) in [
        (
            CommandRequest { command: order("other").command, ..exec("one", "true") },
            "the runner has no session one",
        ),
        (
            CommandRequest { command: plain.command, ..exec("one", "true") },
            "the file of plain has no session",
        ),
        (CommandRequest { session: None, ..exec("one", "true") }, "dev describes a session"),
        (CommandRequest { args: Vec::new(), ..exec("one", "") }, "a session takes a program"),
    ] {
        assert!(machine.check(&order).await.obstacle.unwrap().message.starts_with(message), "{message}");
    }
}

#[tokio::test]
async fn allow_holds_also_when_the_file_is_gone() {
    let mut machine =
        Machine::with_session(&format!("{PROCESS}allow: [user:alice]\napproval: true"), &[]).await;
    assert_eq!(machine.create("one").await, "running");
    assert!(machine.run("a", &exec("one", "true")).await.message.contains("approve"));
    machine.caller = user("bob");
    assert!(machine.create("two").await.starts_with("403"));
    assert!(machine.state("POST /sessions/one/stop").await.starts_with("403"));
    fs::remove_file(machine.path("commands/dev.yaml")).unwrap();
    assert!(machine.state("DELETE /sessions/one").await.starts_with("403"));
    machine.caller = user("alice");
    assert_eq!(machine.state("DELETE /sessions/one").await, "gone");
    let has_line = |expected: Value| {
        let log = fs::read_to_string(machine.path("log")).unwrap();
        let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.any(|line| json!([line["stage"], line["verb"], line["user"]]) == expected)
    };
    until("the line about the refusal", async || has_line(json!(["refused", "destroy", "bob"]))).await;
    until("the line about the order", async || has_line(json!(["order", "destroy", "alice"]))).await;
}

#[tokio::test]
async fn pause_lets_sessions_only_end() {
    let file = "session: {provider: process, services: {web: {port: 1, argv: [sleep, '100']}}}";
    let mut machine = Machine::with_session(file, &[]).await;
    machine.create("one").await;
    machine.caller.pause = Some("incident".to_owned());
    let paused = "409 the fleet is paused: incident";
    assert_eq!(machine.create("two").await, paused);
    assert_eq!(machine.run("a", &exec("one", "true")).await.state, State::Refused);
    for (request, state) in [
        ("POST /services/one.web/update", paused),
        ("POST /services/one.web/stop", "stopped"),
        ("POST /services/one.web/start", paused),
        ("POST /sessions/one/stop", "stopped"),
        ("POST /sessions/one/start", paused),
        ("DELETE /sessions/one", "gone"),
    ] {
        assert_eq!(machine.state(request).await, state, "{request}");
    }
}

#[tokio::test]
async fn session_ends_at_its_ttl_also_after_a_restart() {
    let mut machine = Machine::with_session("session: {provider: process, ttl: 2s}", &[]).await;
    machine.create("one").await;
    machine.kill_runner().await;
    fs::write(machine.path("data/sessions/damaged.json"), "{").unwrap();
    machine.restart().await;
    until("the removal of a session's file", async || machine.session_files() == 1).await;
}

#[tokio::test]
async fn service_is_checked_and_updated_from_the_file() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut machine = Machine::with_session(PROCESS, &[]).await;
    let (work, port) = (machine.path("work"), listener.local_addr().unwrap().port());
    let file = |word: &str| {
        let argv = json!(["sh", "-c", format!("cd {}; echo $$ >{word}; {WAIT}", work.display())]);
        let web = json!({"port": 1, "argv": argv, "check": ["test", "-s", work.join(word)]});
        json!({"session": {"provider": "process", "services": {"web": web, "web-2": {"port": port}}}})
            .to_string()
    };
    machine.write("dev.yaml", &file("first"));
    machine.create("one").await;
    let first = machine.pid("first").await;
    machine.restart().await;
    assert_eq!(machine.state("POST /services/one.web/start").await, "healthy");
    assert_eq!(machine.state("GET /services/one.web-2").await, "healthy");
    assert!(machine.state("POST /services/one.web-2/stop").await.contains("has no argv"));
    assert_eq!(machine.pid("first").await, first);

    drop(listener);
    machine.switch("first", false);
    machine.becomes("/services/one.web-2", "unhealthy").await;
    let (_, services) = machine.ask("GET /services", Value::Null).await;
    assert_eq!(services[0]["message"], "its check exits with 1");
    assert_eq!(services[1]["message"], format!("nothing listens on port {port}"));

    machine.write("dev.yaml", &file("second"));
    machine.state("POST /services/one.web/update").await;
    let second = machine.pid("second").await;
    assert!(!is_alive(first));
    assert_eq!(machine.state("GET /services/one.web").await, "healthy");
    kill(second);
    machine.becomes("/services/one.web", "unhealthy").await;
    machine.state("POST /sessions/one/stop").await;
    assert!(machine.state("POST /services/one.web/start").await.ends_with("the session one is stopped"));
}

#[tokio::test]
async fn limits_that_cannot_hold_are_mistakes() {
    let machine = Machine::new();
    for (file, options, mistake) in [
        ("session: {provider: process, memory: 1Gi}", "", "memory: the provider process cannot enforce it"),
        ("session: {provider: lxc, image: /a, disk: 1Gi}", "", "disk: the provider lxc cannot enforce it"),
        ("session: {provider: qemu, image: /a, cpu: 1.5}", "", "whole CPUs"),
        ("session: {provider: qemu, image: a}", "", "absolute path"),
        ("session: {image: a, memory: 512}", "", "is not a size"),
        ("session: {image: a, ttl: 8}", "", "ttl: 8 has no unit"),
        ("session: {image: a, memroy: 1Gi}", "", "memroy"),
        (
            "session: {provider: kubernetes, image: a, pod: {containers: []}}",
            "",
            "the runner sets containers",
        ),
        ("session: {}", "--default-provider=podman", "the provider podman needs one"),
        ("session: {image: a}\nuser: nobody", "", "user: the provider docker cannot use it"),
        ("session: {image: a, cpu: 2}", "--max-cpu=500m", "2 is more than the runner's --max-cpu of 0.5"),
        (PROCESS, "--max-memory=1Gi", "cannot enforce the runner's --max-memory"),
        (PROCESS, "--providers=docker,qemu", "not among the runner's --providers"),
    ] {
        machine.write("dev.yaml", file);
        let mut check = Command::new(TIPHYS);
        check
            .env_clear()
            .args(["runner", "check"])
            .arg(machine.path("commands"))
            .args(options.split_whitespace());
        let output = check.output().await.unwrap();
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stdout).contains(mistake),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn quota_is_enforced_or_the_creation_fails() {
    let machine = Machine::with_session(DOCKER, &["--max-memory=64Mi"]).await;
    machine.switch("unlimited", true);
    assert_eq!(machine.create("one").await, "failed");
    assert!(
        machine.state("POST /sessions/one/start").await.contains("is failed (docker cannot enforce a limit")
    );
    assert!(!machine.path("work/container").exists());
    machine.switch("unlimited", false);
    assert_eq!(machine.create("two").await, "running");
    assert!(machine.written("container").await.contains("\n--memory=67108864\n"));
}

#[tokio::test]
async fn lost_connection_is_not_exit_0_and_ends_the_command() {
    let machine = Machine::with_session(DOCKER, &[]).await;
    machine.create("one").await;
    assert_eq!(machine.run("a", &exec("one", "printf 'a\\036b'; exit 3")).await.exit_code, Some(3));
    assert_eq!(machine.stdout("a").await, "a\x1eb");
    machine.switch("cut", true);
    let outcome =
        machine.run("b", &exec("one", &format!("trap 'echo >ended; exit' TERM; echo $$ >pid; {WAIT}"))).await;
    assert_eq!(outcome.exit_code, Some(125));
    let errors = text(machine.get("/runs/b/output?stream=stderr").await).await;
    assert_eq!(
        errors,
        "tiphys: the outcome of the command is not known: docker has ended with 0, and without a result from inside\n"
    );
    machine.written("ended").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn provider_that_is_down_stops_no_other() {
    let machine = Machine::with_session(DOCKER, &[]).await;
    machine.create("one").await;
    machine.write("dev.yaml", PROCESS);
    machine.switch("down", true);
    let health = machine.health().await;
    assert_eq!(health["status"], "degraded");
    let parts = ["docker", "process", "lxc"].map(|provider| &health["providers"][provider]);
    assert_eq!(parts, ["docker: the engine is down", "ok", "unused"]);
    assert_eq!(machine.create("two").await, "running");
    assert_eq!(machine.state("GET /sessions/one").await, "running");
    assert_eq!(machine.state("DELETE /sessions/one").await, "destroying");
    machine.switch("down", false);
    machine.becomes("/sessions/one", "gone").await;
    assert_eq!(machine.health().await["status"], "ok");
}

#[tokio::test]
async fn creation_goes_on_without_caller_and_runner() {
    let mut machine = Machine::with_session(DOCKER, &[]).await;
    machine.switch("slow", true);
    tokio::select! {
        state = machine.create("one") => panic!("{state}"),
        _ = machine.written("pulling") => {}
    }
    assert_eq!(
        machine.state("POST /sessions/one/stop").await,
        "409 cannot stop: the session one is creating"
    );
    machine.restart().await;
    machine.switch("slow", false);
    machine.becomes("/sessions/one", "running").await;
}

#[tokio::test]
async fn container_is_found_again_and_its_loss_is_seen() {
    let mut machine = Machine::with_session(DOCKER, &[]).await;
    machine.create("one").await;
    let (_, before) = machine.ask("GET /sessions/one", Value::Null).await;
    machine.kill_runner().await;
    fs::remove_dir_all(machine.path("data")).unwrap();
    machine.restart().await;
    machine.becomes("/sessions/one", "running").await;
    let (_, after) = machine.ask("GET /sessions/one", Value::Null).await;
    assert_eq!([&after["by"], &after["created"]], [&before["by"], &before["created"]]);
    // It may have been extended.
    let [before, after] = [before, after].map(|it| serde_json::from_value::<Session>(it).unwrap().expires);
    assert!(after > before);
    machine.switch("container", false);
    machine.health().await;
    assert_eq!(machine.ask("GET /sessions/one", Value::Null).await.1["message"], "its container is gone");
}

/// With `--nocapture`, it prints its measurements.
#[tokio::test]
#[ignore = "slow"]
async fn runner_holds_a_thousand_sessions() {
    let mut machine = Machine::with_session(PROCESS, &[]).await;
    let memory = async |machine: &Machine| {
        machine.ask("GET /system/status", Value::Null).await.1["runner_memory_bytes"].as_f64().unwrap() / 1e6
    };
    let (idle, mut times) = (memory(&machine).await, [Vec::new(), Vec::new(), Vec::new()]);
    for number in 0..1000 {
        let began = Instant::now();
        assert_eq!(machine.create(&format!("s{number}")).await, "running");
        times[0].push(began.elapsed());
    }
    assert!(machine.create("more").await.contains("--max-sessions of 1000"));
    for number in 0..1000 {
        let (name, began) = (format!("s{number}"), Instant::now());
        assert_eq!(machine.state(&format!("GET /sessions/{name}")).await, "running");
        times[1].push(began.elapsed());
        if number % 10 == 0 {
            let began = Instant::now();
            assert!(machine.run(&name, &exec(&name, "true")).await.is_ok());
            times[2].push(began.elapsed());
        }
    }
    println!("memory: {idle:.1} MB without sessions, {:.1} MB with 1,000", memory(&machine).await);
    for (request, mut times) in ["create", "get", "exec"].into_iter().zip(times) {
        times.sort();
        println!(
            "{request}: median {:.1?}, p99 {:.1?}",
            times[times.len() / 2],
            times[times.len() * 99 / 100 - 1]
        );
    }
    machine.restart().await;
    assert_eq!(
        machine.ask("GET /system/status", Value::Null).await.1["sessions_by_state"],
        json!({"running": 1000})
    );
    assert_eq!(machine.ask("GET /system/info", Value::Null).await.1["os"], "linux");
}
