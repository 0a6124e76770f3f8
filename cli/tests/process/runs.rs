//! `tiphys run` and `runs` against a principal that follows a script, for the faults that a real one has too rarely.
//! `demo/commands.rs` tries them with real parts.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::serve::{Process, cluster};
use crate::{Run, tiphys};

const NOW: &str = "2026-12-22T10:02:07Z";

struct Request {
    /// Method and path.
    line: String,
    headers: String,
    body: Value,
    bytes: Vec<u8>,
}

impl Request {
    fn from(&self) -> usize {
        self.line.split_once("from=").unwrap().1.split('&').next().unwrap().parse().unwrap()
    }
}

enum Answer {
    Whole(u16, Vec<u8>),
    /// The connection ends after these bytes, in the middle of the body.
    Broken(Vec<u8>),
    Lost,
}

fn ok(body: &Value) -> Answer {
    Answer::Whole(200, format!("{body}\n").into())
}

fn refusal(status: u16, message: &str) -> Answer {
    Answer::Whole(status, json!({"status": "error", "message": message}).to_string().into())
}

struct Principal {
    port: u16,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Principal {
    /// The script gets all requests but the one that looks for a principal.
    fn start(script: impl Fn(&Request) -> Answer + Send + 'static) -> Self {
        Self::for_all(
            move |request| {
                if request.line == "GET /api/runs?limit=1" { ok(&json!([])) } else { script(request) }
            },
        )
    }

    fn for_all(script: impl Fn(&Request) -> Answer + Send + 'static) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let this = Self { port: listener.local_addr().unwrap().port(), requests: Arc::default() };
        let requests = Arc::clone(&this.requests);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let Some(request) = read(&stream) else { continue };
                let answer = script(&request);
                requests.lock().push(request);
                let (status, length, body) = match answer {
                    Answer::Whole(status, body) => (status, body.len(), body),
                    Answer::Broken(body) => (200, body.len() + 1, body),
                    Answer::Lost => continue,
                };
                let head =
                    format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
                // The client may have had enough.
                _ = stream.write_all(&[head.as_bytes(), &body].concat());
            }
        });
        this
    }

    fn command(&self, line: &str) -> Command {
        let mut command = tiphys();
        command.args(line.split(' ')).stdin(Stdio::null());
        command
            .env("TIPHYS_API", format!("http://127.0.0.1:{}", self.port))
            .env("TIPHYS_API_TOKEN", "secret");
        command
    }

    fn run(&self, line: &str) -> Run {
        self.command(line).output().unwrap().into()
    }

    fn run_in(&self, folder: &Path, line: &str) -> Run {
        self.command(line).current_dir(folder).output().unwrap().into()
    }

    /// The bodies of the requests that start a run.
    fn starts(&self) -> Vec<Value> {
        let is_start =
            |request: &&Request| request.line == "POST /api/runs" && request.body["check"] == false;
        self.requests.lock().iter().filter(is_start).map(|request| request.body.clone()).collect()
    }
}

fn read(stream: &TcpStream) -> Option<Request> {
    let (mut reader, mut headers) = (BufReader::new(stream), String::new());
    while !headers.ends_with("\r\n\r\n") {
        reader.read_line(&mut headers).ok().filter(|read| *read > 0)?;
    }
    let length = headers.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or_default()];
    reader.read_exact(&mut body).ok()?;
    let line = headers.split_once(" HTTP/")?.0.to_owned();
    Some(Request { line, headers, body: serde_json::from_slice(&body).unwrap_or_default(), bytes: body })
}

fn view(agents: Value) -> Value {
    let (mut counts, outcomes) = (json!({}), agents.as_object().unwrap());
    for state in outcomes.values().map(|outcome| outcome["state"].as_str().unwrap()) {
        counts[state] = json!(counts[state].as_u64().unwrap_or_default() + 1);
    }
    let failed = outcomes.values().filter(|it| it["state"] == "finished" && it["exit_code"] != 0).count();
    json!({
        "id": "r", "command": "c", "order": {"command": "c"}, "by": "ada", "created": NOW,
        "total": outcomes.len(), "counts": counts, "failed": failed, "agents": agents,
    })
}

fn finished(code: i32, bytes: usize, error_bytes: usize) -> Value {
    json!({
        "state": "finished", "exit_code": code, "bytes": bytes, "error_bytes": error_bytes, "complete": true,
        "started": NOW, "seconds": 2.1,
    })
}

/// A principal whose run has these outcomes at once, and whose runners answer by `output`.
fn with_outcomes(agents: Value, output: impl Fn(&Request) -> Answer + Send + 'static) -> Principal {
    let view = view(agents);
    Principal::start(
        move |request| if request.line.contains("/output?") { output(request) } else { ok(&view) },
    )
}

fn files(folder: &Path) -> Vec<String> {
    let names = std::fs::read_dir(folder).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

#[test]
fn lost_request_is_repeated_with_its_id() {
    let attempts = AtomicUsize::new(0);
    let principal = Principal::start(move |_| match attempts.fetch_add(1, Ordering::Relaxed) {
        0 => Answer::Lost,
        1 => refusal(503, "it shuts down"),
        _ => ok(&view(json!({"a": finished(7, 0, 0)}))),
    });
    let run = principal.run("run c since=2h --agent a -- --yes true");
    assert_eq!((run.code, run.stdout.as_str()), (Some(7), ""), "{}", run.stderr);
    let starts = principal.starts();
    assert!(
        starts.len() == 3 && starts.iter().all(|it| *it == starts[0] && it["id"].is_string()),
        "{starts:?}"
    );
    assert_eq!(
        (&starts[0]["args"], &starts[0]["parameters"]),
        (&json!(["--yes", "true"]), &json!({"since": "2h"}))
    );
    assert!(principal.requests.lock().iter().all(|request| request.headers.contains("Bearer secret")));
}

#[test]
fn output_over_breaking_links_has_each_byte_once() {
    let text: String = (0..40_000).map(|number| format!("{number}\n")).collect();
    let (all, sent, attempts) = (text.clone().into_bytes(), AtomicUsize::new(0), AtomicUsize::new(0));
    let running = view(json!({"a": {"state": "running"}}));
    let principal = Principal::start(move |request| match request.line.as_str() {
        "POST /api/runs" => ok(&running),
        "GET /api/runs/r?follow" if sent.load(Ordering::Relaxed) < all.len() / 2 => {
            Answer::Broken(format!("{running}\n\n{{\"id\":").into())
        }
        "GET /api/runs/r?follow" => ok(&view(json!({"a": finished(0, all.len(), 0)}))),
        line if line.contains("stream=stderr") => Answer::Lost,
        _ => {
            let (from, attempt) = (request.from(), attempts.fetch_add(1, Ordering::Relaxed));
            let part = all[from..all.len().min(from + 30_011)].to_vec();
            sent.store(from, Ordering::Relaxed);
            match attempt % 4 {
                0 if attempt == 0 => refusal(404, "there is no such run"),
                0 => refusal(502, "the agent is away"),
                // As from a proxy that hides the break.
                1 => Answer::Whole(200, part),
                _ => Answer::Broken(part),
            }
        }
    });
    let run = principal.run("run c --agent a");
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    assert!(run.stdout == text, "{} of {} bytes", run.stdout.len(), text.len());
}

#[test]
fn missing_output_never_ends_with_0() {
    let folder = tempfile::tempdir().unwrap();
    let gone = with_outcomes(json!({"a": finished(0, 10, 0)}), |request| match request.from() {
        0 => Answer::Whole(200, b"12345".into()),
        _ => refusal(404, "the output was removed"),
    });
    let run = gone.run("run c --agent a");
    assert_eq!((run.code, run.stdout.as_str()), (Some(125), "12345"));
    assert!(run.stderr.contains("the output was removed"), "{}", run.stderr);
    assert_eq!(gone.run_in(folder.path(), "run c --agent a --save gone").code, Some(125));

    let mut outcome = finished(0, 5, 0);
    outcome["complete"] = false.into();
    let limited = with_outcomes(json!({"a": outcome}), |_| Answer::Whole(200, b"12345".into()));
    assert_eq!(limited.run_in(folder.path(), "run c --all --save {agent}").code, Some(125));
    assert_eq!(files(folder.path()), ["a.incomplete", "gone.incomplete"]);

    let longer = with_outcomes(json!({"a": finished(0, 3, 0)}), |_| Answer::Whole(200, b"12345".into()));
    assert_eq!(longer.run("runs output r").code, Some(125));
}

#[test]
fn user_who_may_not_read_gets_the_outcome() {
    let agents = json!({"a": finished(0, 5, 5), "b": finished(3, 5, 5)});
    let principal = with_outcomes(agents, |_| refusal(403, "ada may not get it"));
    let run = principal.run("run c --agent a,b");
    assert_eq!((run.code, run.stderr.matches("ada may not get it").count()), (Some(1), 1), "{}", run.stderr);
    assert!(run.stderr.contains("1 ok · 1 failed"), "{}", run.stderr);
    assert_eq!(principal.run("runs output r --agent a").code, Some(125));
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(principal.run_in(folder.path(), "run c --all --save {agent}").code, Some(125));
    assert!(files(folder.path()).is_empty());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the script of util-linux")]
fn several_agents_each_have_a_line_and_a_count() {
    let agents = json!({
        "a": finished(0, 7, 0),
        "bb": finished(1, 0, 15),
        "c": {"state": "refused", "message": "no such command"},
        "d": {"state": "missed", "message": "away"},
        "e": {"state": "waiting", "waits_for": "away"},
        "f": {"state": "waiting", "waits_for": "approval"},
    });
    let principal = with_outcomes(agents, |request| {
        Answer::Whole(
            200,
            if request.line.contains("stdout") { "one\ntwo" } else { "first\nno \u{1b}[2Jx\n" }.into(),
        )
    });
    let run = principal.run("run c --all");
    assert_eq!((run.code, run.stdout.as_str()), (Some(125), "a   one\na   two\n"), "{}", run.stderr);
    for line in [
        "bb  first",
        "bb  failed   exit 1 after 2.1 s: no \\u{1b}[2Jx",
        "c   refused  no such command",
        "d   missed   away",
        "1 ok · 1 failed · 1 refused · 1 missed · 1 waiting (approval): f · 1 waiting (disconnected): e",
        "Somebody else has to approve it: tiphys runs approve r",
        "Later: tiphys runs output r",
    ] {
        assert!(run.stderr.lines().any(|said| said == line), "{line}\n{}", run.stderr);
    }
    let json = principal.run("run c --all -o json");
    assert_eq!(serde_json::from_str::<Value>(&json.stdout).unwrap()["total"], 6);

    let program = env!("CARGO_BIN_EXE_tiphys");
    let line = format!("{program} run c --all --token t --api http://127.0.0.1:{}", principal.port);
    let screen = Run::from(Command::new("script").args(["-qc", &line, "/dev/null"]).output().unwrap()).stdout;
    assert!(screen.contains("bb  no \\u{1b}[2Jx") && !screen.contains("\u{1b}[2J"), "{screen}");
}

#[test]
fn change_on_many_agents_needs_confirmation() {
    for (count, read_only, option, starts) in
        [(11, false, "", 0), (11, false, " --yes", 1), (11, true, "", 1), (10, false, "", 1)]
    {
        let mut view = view((0..count).map(|number| (format!("a{number}"), finished(0, 0, 0))).collect());
        view["read_only"] = read_only.into();
        let principal = Principal::start(move |_| ok(&view));
        let run = principal.run(&format!("run c --all{option}"));
        assert_eq!(
            (principal.starts().len(), run.stderr.contains("--yes")),
            (starts, starts == 0),
            "{}",
            run.stderr
        );
    }
}

#[test]
fn mistakes_are_refused_before_anything_starts() {
    let principal = with_outcomes(json!({"a": finished(0, 0, 0)}), |_| Answer::Lost);
    for (line, code, words) in [
        ("run c", 2, "--selector LABELS or --all"),
        ("run c --agent a b", 2, "commas between agents"),
        ("run c x=1 x=2 --all", 2, "given twice"),
        ("run c --all --agent a", 2, "cannot be used with"),
        ("run c --all --local", 2, "reaches no agents"),
        ("run c --all --agent-context edge", 2, "name them with --agent"),
        ("run c --selector=", 2, "the selector is empty"),
        ("run c --all --queue-for 3", 2, "has no unit"),
        ("run c --all -it", 2, "exactly one agent"),
        ("run c --all --save out", 2, "put {agent} into the name"),
        ("run c --agent a --save /dev/null", 2, "not a plain file"),
        ("run c --all --save /dev/null/{agent}", 125, "cannot write into /dev/null"),
        ("run c --all --token=", 2, "--token is empty"),
        ("run c --all --api http://principal.invalid", 2, "unencrypted"),
        ("session stop a", 2, "either --agent NAME or --local"),
        ("service stop ../x --agent a", 2, "is not a name"),
    ] {
        let run = principal.run(line);
        assert!(
            run.code == Some(code) && run.stderr.contains(words),
            "{line}: {:?} {}",
            run.code,
            run.stderr
        );
    }
    assert!(principal.starts().is_empty());
}

#[test]
fn principal_that_cannot_serve_has_a_remedy() {
    for (status, scheme, words) in [
        (404, "", "upgrade it"),
        (401, "Basic", "--web-auth kubernetes"),
        (401, "Bearer", "kubectl create token"),
    ] {
        let body = json!({"message": "no", "scheme": scheme}).to_string();
        let run = Principal::for_all(move |_| Answer::Whole(status, body.clone().into())).run("run c --all");
        assert!(run.code == Some(125) && run.stderr.contains(words), "{status}: {}", run.stderr);
    }
}

#[test]
fn token_file_of_the_kubeconfig_may_end_with_a_line_break() {
    let (principal, folder) = (Principal::for_all(|_| ok(&json!([]))), tempfile::tempdir().unwrap());
    let (path, token) =
        (crate::kubeconfig(folder.path(), "https://localhost:1"), folder.path().join("token"));
    let user = format!("user: {{tokenFile: '{}'}}", token.display());
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("user: {}", &user)).unwrap();
    std::fs::write(token, "from-file\n").unwrap();
    let mut command = principal.command("runs list");
    let run = Run::from(command.env_remove("TIPHYS_API_TOKEN").env("KUBECONFIG", path).output().unwrap());
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    assert!(principal.requests.lock()[0].headers.contains("Bearer from-file\r\n"));
}

#[test]
fn only_ctrl_c_cancels_the_run() {
    for (signal, cancels) in [("-INT", true), ("-HUP", false), ("-TERM", false)] {
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&is_cancelled);
        let principal = Principal::start(move |request| {
            seen.fetch_or(request.line == "DELETE /api/runs/r", Ordering::Relaxed);
            let state = if seen.load(Ordering::Relaxed) { "cancelled" } else { "waiting" };
            ok(&view(json!({"a": {"state": state}})))
        });
        let mut process = Process::exactly(principal.command("run c --all --yes"));
        process.wait_for("on 1 agent");
        assert!(crate::kill(signal, &process.child).success());
        process.wait_for(if cancels { "1 cancelled" } else { "the run continues" });
        let end = process.child.wait().unwrap();
        assert_eq!((end.signal(), end.code()), if cancels { (Some(2), None) } else { (None, Some(130)) });
        assert_eq!(is_cancelled.load(Ordering::Relaxed), cancels);
    }
}

/// Ctrl-C comes while the start is unanswered, or at some time of a run that writes all the time.
#[test]
#[ignore = "slow"]
#[expect(clippy::disallowed_methods, reason = "the signal has to meet other processes at many moments")]
fn ctrl_c_cancels_and_ends_the_loop_also_in_pipes() {
    for trial in 0..100_u64 {
        let (started, starts) = std::sync::mpsc::channel();
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&is_cancelled);
        let principal = Principal::start(move |request| {
            seen.fetch_or(request.line.starts_with("DELETE /api/runs/r"), Ordering::Relaxed);
            let state = if seen.load(Ordering::Relaxed) { "cancelled" } else { "running" };
            if request.line == "POST /api/runs" {
                started.send(()).unwrap();
                std::thread::sleep(Duration::from_millis(20));
            }
            if !request.line.contains("/output?") {
                ok(&view(json!({"a": {"state": state}})))
            } else if state == "running" {
                Answer::Broken(b"line\n".into())
            } else {
                refusal(403, "enough")
            }
        });
        let pipe = ["", "| cat", "2>&1 | cat"][trial as usize % 3];
        let line = format!(
            "for _ in 1 2; do \"$0\" run c --id r --agent a --token t --api http://127.0.0.1:{} {pipe}; done",
            principal.port
        );
        let mut shell = Command::new("env");
        shell
            .args(["--default-signal=INT", "bash", "-c", &line, env!("CARGO_BIN_EXE_tiphys")])
            .process_group(0);
        let mut shell =
            shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        starts.recv().unwrap();
        std::thread::sleep(Duration::from_millis(3 * trial));
        kill_process_group(Pid::from_child(&shell), Signal::INT).unwrap();
        let end = shell.wait().unwrap();
        assert_eq!(
            (end.signal(), is_cancelled.load(Ordering::Relaxed), starts.try_iter().count()),
            (Some(2), true, 0),
            "{trial} {pipe}"
        );
    }
}

#[test]
fn ctrl_c_is_not_taken_for_the_end_of_the_input() {
    let ((fed, pieces), is_cancelled) = (std::sync::mpsc::channel(), AtomicBool::new(false));
    let principal = Principal::start(move |request| {
        is_cancelled.fetch_or(request.line.starts_with("DELETE"), Ordering::Relaxed);
        if request.line.contains("/input?") {
            fed.send(request.line.clone()).unwrap();
            return ok(&json!({"bytes": request.from() + request.bytes.len()}));
        }
        ok(&view(
            json!({"a": {"state": if is_cancelled.load(Ordering::Relaxed) { "cancelled" } else { "running" }}}),
        ))
    });
    let mut command = principal.command("run c --agent a -i -o json");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.as_ref().unwrap().write_all(b"half").unwrap();
    pieces.recv().unwrap();
    rustix::process::kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    // This closes the pipe first.
    assert_eq!(child.wait().unwrap().signal(), Some(2));
    assert_eq!(pieces.try_iter().collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn hint_is_for_the_missed_and_never_after_a_stop() {
    for (other, hint) in
        [("refused", Some("tiphys runs again r --missed --queue-for 1d")), ("cancelled", None)]
    {
        let agents = json!({"a": {"state": "missed"}, "b": {"state": other}});
        let run = with_outcomes(agents, |_| Answer::Lost).run("run c --all");
        assert_eq!(run.stderr.lines().find_map(|line| line.strip_prefix("For those that missed it: ")), hint);
    }
}

#[test]
fn input_over_breaking_links_has_each_byte_once() {
    let (taken, attempts) = (Arc::new(Mutex::new((Vec::<u8>::new(), false))), AtomicUsize::new(0));
    let seen = Arc::clone(&taken);
    let principal = Principal::start(move |request| {
        let (bytes, has_ended) = &mut *seen.lock();
        if !request.line.contains("/input?") {
            return ok(&view(
                json!({"a": if *has_ended { finished(0, 0, 0) } else { json!({"state": "running"}) }}),
            ));
        }
        let rest = &request.bytes[bytes.len() - request.from()..];
        *has_ended = rest.len() <= 50_000 && request.line.ends_with("&end");
        bytes.extend(rest.iter().take(50_000));
        if attempts.fetch_add(1, Ordering::Relaxed) % 3 == 0 {
            Answer::Lost
        } else {
            ok(&json!({"bytes": bytes.len()}))
        }
    });
    let (text, mut file) =
        ((0..80_000).flat_map(u32::to_le_bytes).collect::<Vec<_>>(), tempfile::NamedTempFile::new().unwrap());
    file.write_all(&text).unwrap();
    let run = Run::from(
        principal.command("run c --agent a -i -o json").stdin(file.reopen().unwrap()).output().unwrap(),
    );
    assert!(run.code == Some(0) && taken.lock().0 == text, "{}", run.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_goes_only_to_the_recorded_account() {
    use k8s_openapi::api::core::v1::ConfigMap;

    let folder = tempfile::tempdir().unwrap();
    let control = cluster(folder.path(), "control").await;
    let host = tiphys_net::host_name().to_lowercase();
    let host = host.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "");
    let user = rustix::process::geteuid().as_raw();
    let record = async |name: &str, principal: &Principal, account: String| {
        let port = principal.port.to_string();
        let map = json!({
            "metadata": {"name": name, "labels": {"tiphys.io/principal-address": "true"}},
            "data": {"port": port, "id": name, "account": account, "options": json!({"web-port": port}).to_string()},
        });
        let maps = kube::Api::<ConfigMap>::namespaced(control.client.clone(), "argocd");
        maps.create(&kube::api::PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
        crate::run(&["runs", "list", "--token=secret", "--kubeconfig", &control.kubeconfig])
    };
    let [stranger, own] = [(); 2].map(|()| Principal::for_all(|_| ok(&json!([]))));
    for (name, account) in
        [("other-user", format!("{}@{host}", user + 1)), ("other-host", format!("{user}@x{host}"))]
    {
        let run = record(name, &stranger, account).await;
        assert!(run.code == Some(1) && run.stderr.contains("--api URL"), "{}", run.stderr);
    }
    let standby = Principal::for_all(|_| refusal(503, "this site is on standby"));
    let run = record("standby", &standby, format!("{user}@{host}")).await;
    assert!(run.stderr.contains("on standby"), "{}", run.stderr);
    let run = record("own", &own, format!("{user}@{host}")).await;
    assert_eq!((run.code, stranger.requests.lock().len()), (Some(0), 0), "{}", run.stderr);
}
