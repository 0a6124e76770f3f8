//! Runs `tiphys runner` with real keepers and commands, and speaks its API.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::panic)]

mod access;
mod check;
mod input;
mod output;
mod processes;
mod sessions;
mod shutdown;
mod starts;
mod terminal;
#[path = "../process/wait.rs"]
mod wait;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;
use tiphys_core::body::{self, Body};
use tiphys_net::transport::Stream;
use tiphys_runs::runner::{Caller, Intent, Start, Verdict};
use tiphys_runs::{CommandRequest, Outcome};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::{Child, Command};

use crate::wait::until;

const TIPHYS: &str = env!("CARGO_BIN_EXE_tiphys");

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn user(name: &str) -> Caller {
    Caller { user: name.to_owned(), ..Caller::default() }
}

fn order(command: &str) -> CommandRequest {
    CommandRequest::new(command.parse().unwrap())
}

fn is_alive(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()))
        .is_ok_and(|stat| !stat.contains(") Z "))
}

fn kill(pid: Pid) {
    kill_process(pid, Signal::KILL).unwrap();
}

async fn bytes(response: Response<Incoming>) -> Vec<u8> {
    response.into_body().collect().await.unwrap().to_bytes().to_vec()
}

async fn text(response: Response<Incoming>) -> String {
    String::from_utf8(bytes(response).await).unwrap()
}

/// The last line of the answer to a start.
async fn outcome(response: Response<Incoming>) -> Outcome {
    let (status, lines) = (response.status(), text(response).await);
    assert_eq!(status, StatusCode::OK, "{lines}");
    serde_json::from_str(lines.lines().last().unwrap()).unwrap()
}

/// A runner with its folders. Commands run in `work`, which every account may write.
struct Machine {
    folder: TempDir,
    /// The program, and any wrapper before it.
    program: Vec<String>,
    options: Vec<String>,
    runner: Option<Child>,
    address: String,
    /// The sender of requests.
    caller: Caller,
}

impl Machine {
    fn new() -> Self {
        let folder = TempDir::new().unwrap();
        set_mode(folder.path(), 0o755);
        for (name, mode) in [("commands", 0o755), ("work", 0o777)] {
            fs::create_dir(folder.path().join(name)).unwrap();
            set_mode(&folder.path().join(name), mode);
        }
        let (program, caller) = (vec![TIPHYS.to_owned()], user("alice"));
        Self { folder, program, options: Vec::new(), runner: None, address: String::new(), caller }
    }

    async fn running() -> Self {
        let mut machine = Self::new();
        machine.restart().await;
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn command_line(&self) -> Command {
        let mut command = Command::new(&self.program[0]);
        command.args(&self.program[1..]).current_dir(self.folder.path()).kill_on_drop(true);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("OF_THE_RUNNER", "hidden");
        command.args(["runner", "--commands=commands", "--data=data", "--log-format=json"]);
        command.arg(format!("--listen=unix:{}", self.path("socket").display())).args(&self.options);
        command
    }

    async fn kill_runner(&mut self) {
        if let Some(mut runner) = self.runner.take() {
            runner.kill().await.unwrap();
        }
    }

    /// Kills the runner, and starts another one. Its log is appended to the file `log`.
    async fn restart(&mut self) {
        self.kill_runner().await;
        let mut runner = self.command_line().stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(runner.stdout.take().unwrap());
        let mut log =
            tokio::fs::File::options().append(true).create(true).open(self.path("log")).await.unwrap();
        let mut line = String::new();
        while !line.contains("the runner listens") {
            tokio::io::AsyncWriteExt::write_all(&mut log, std::mem::take(&mut line).as_bytes())
                .await
                .unwrap();
            assert_ne!(lines.read_line(&mut line).await.unwrap(), 0, "the runner has ended");
        }
        tokio::spawn(async move { tokio::io::copy(&mut lines, &mut log).await });
        self.address =
            serde_json::from_str::<serde_json::Value>(&line).unwrap()["address"].as_str().unwrap().into();
        self.runner = Some(runner);
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path("commands").join(name);
        fs::write(&path, text).unwrap();
        set_mode(&path, 0o644);
    }

    /// Writes the file of a command that runs a shell script. `more` are further lines of YAML.
    fn script(&self, name: &str, script: &str, more: &str) -> CommandRequest {
        let (argv, work) = (json!(["sh", "-c", script]), self.path("work"));
        self.write(&format!("{name}.yaml"), &format!("argv: {argv}\ndirectory: {}\n{more}", work.display()));
        order(name)
    }

    /// Waits for a line that a command writes into a file.
    async fn written(&self, name: &str) -> String {
        let mut text = String::new();
        until(name, async || {
            text = fs::read_to_string(self.path("work").join(name)).unwrap_or_default();
            text.ends_with('\n')
        })
        .await;
        text.trim().to_owned()
    }

    async fn pid(&self, name: &str) -> Pid {
        Pid::from_raw(self.written(name).await.parse().unwrap()).unwrap()
    }

    /// Ends the wait of commands that have [`WAIT`].
    fn release(&self) {
        fs::write(self.path("work/go"), "").unwrap();
    }

    async fn connect(&self) -> Box<dyn Stream> {
        match self.address.strip_prefix("unix:") {
            Some(path) => Box::new(UnixStream::connect(path).await.unwrap()),
            None => Box::new(TcpStream::connect(&self.address).await.unwrap()),
        }
    }

    fn request(&self, method: Method, path: &str, content: String) -> Request<Body> {
        let request = Request::builder().method(method).uri(path).header("host", "runner");
        let mut request = request.body(body::full(content)).unwrap();
        self.caller.write(request.headers_mut());
        request
    }

    async fn send(&self, request: Request<Body>) -> Response<Incoming> {
        let io = TokioIo::new(self.connect().await);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await.unwrap()
    }

    async fn get(&self, path: &str) -> Response<Incoming> {
        self.send(self.request(Method::GET, path, String::new())).await
    }

    async fn stdout(&self, id: &str) -> String {
        text(self.get(&format!("/runs/{id}/output")).await).await
    }

    async fn check(&self, order: &CommandRequest) -> Verdict {
        let response = self.send(self.request(Method::POST, "/check", json!(order).to_string())).await;
        serde_json::from_slice(&bytes(response).await).unwrap()
    }

    async fn put_start(&self, id: &str, start: &Start) -> Response<Incoming> {
        self.send(self.request(Method::PUT, &format!("/runs/{id}"), json!(start).to_string())).await
    }

    async fn put(&self, id: &str, order: &CommandRequest, intent: Intent) -> Response<Incoming> {
        self.put_start(id, &Start { order: order.clone(), folder: self.check(order).await.folder, intent })
            .await
    }

    async fn start(&self, id: &str, order: &CommandRequest) -> Response<Incoming> {
        self.put(id, order, Intent::Start).await
    }

    async fn run(&self, id: &str, order: &CommandRequest) -> Outcome {
        outcome(self.start(id, order).await).await
    }
}

/// Shell code that waits for [`Machine::release`], or for the end of the test.
const WAIT: &str = "while [ -d ../work ] && [ ! -e go ]; do sleep 0.05; done";
