//! Runs kubectl through the resource proxy, with its own kubeconfig and home folder.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tempfile::TempDir;
use tiphys_core::process::clock;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::suite::harness::fleet::{DAY, Fleet};

/// Maximum duration of a command.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Protocol to which kubectl upgrades connections.
#[derive(Clone, Copy, Debug)]
pub(super) enum Transport {
    WebSocket,
    Spdy,
}

pub(super) struct Kubectl {
    pub(super) folder: TempDir,
    pub(super) namespace: String,
    pub(super) transport: Transport,
}

#[derive(Debug)]
pub(super) struct Said {
    pub(super) code: i32,
    pub(super) out: Vec<u8>,
    pub(super) err: String,
}

impl Said {
    pub(super) fn text(&self) -> &str {
        std::str::from_utf8(&self.out).unwrap()
    }
}

impl Kubectl {
    /// A client whose certificate may reach all agents.
    pub(super) fn operator(fleet: &Fleet, agent: &str) -> Self {
        let material = fleet.ca.issue_client::<&str>("alice", &[], clock::now(), DAY).unwrap();
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "proxy",
            "clusters": [{"name": "proxy", "cluster": {
                "server": format!("https://{}/agents/{agent}", fleet.proxy),
                "certificate-authority-data": STANDARD.encode(fleet.ca.certificate_pem()),
            }}],
            "users": [{"name": "proxy", "user": {
                "client-certificate-data": STANDARD.encode(&material.chain),
                "client-key-data": STANDARD.encode(material.key.expose()),
            }}],
            "contexts": [{"name": "proxy", "context": {"cluster": "proxy", "user": "proxy"}}],
        });
        let kubectl = Self::without_config(fleet);
        std::fs::write(kubectl.config(), config.to_string()).unwrap();
        kubectl
    }

    /// For tests that write the kubeconfig themselves.
    pub(super) fn without_config(fleet: &Fleet) -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            namespace: fleet.namespace.clone(),
            transport: Transport::WebSocket,
        }
    }

    pub(super) fn config(&self) -> PathBuf {
        self.path("config")
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn command(&self, line: &[&str]) -> Command {
        let home: &Path = self.folder.path();
        let mut command = Command::new("kubectl");
        command.arg("--kubeconfig").arg(self.config()).args(["--namespace", &self.namespace]).args(line);
        // kubectl must not use cached discovery of another test's cluster.
        command.env("KUBECACHEDIR", home.join("cache")).env("HOME", home).current_dir(home);
        command.env("KUBE_EDITOR", "sed -i s/before/after/");
        let websockets = match self.transport {
            Transport::WebSocket => "true",
            Transport::Spdy => "false",
        };
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets);
        command.env("KUBECTL_PORT_FORWARD_WEBSOCKETS", websockets);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }

    /// Runs a command with this input on standard input, and waits for its end.
    pub(super) async fn ask(&self, line: &[&str], input: &[u8]) -> Said {
        let mut child = self.command(line).stdin(Stdio::piped()).spawn().expect("kubectl is on the path");
        let mut stdin = child.stdin.take().unwrap();
        let whole = async {
            let feed = async move {
                // A command may end before its input does.
                _ = stdin.write_all(input).await;
            };
            tokio::join!(feed, child.wait_with_output()).1.unwrap()
        };
        let output = timeout(TIMEOUT, whole).await;
        let output = output.unwrap_or_else(|_| panic!("kubectl {} did not end", line.join(" ")));
        Said {
            code: output.status.code().unwrap_or(-1),
            out: output.stdout,
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    pub(super) async fn run(&self, line: &[&str]) -> String {
        self.feed(line, "").await
    }

    /// Like `run`, with standard input.
    pub(super) async fn feed(&self, line: &[&str], text: &str) -> String {
        let said = self.ask(line, text.as_bytes()).await;
        let out = String::from_utf8_lossy(&said.out).into_owned();
        assert_eq!(said.code, 0, "{:?} kubectl {}: {out}{}", self.transport, line.join(" "), said.err);
        out
    }

    pub(super) fn begin(&self, line: &[&str]) -> Going {
        let mut child = self.command(line).stdin(Stdio::piped()).spawn().expect("kubectl is on the path");
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Going { child, lines }
    }

    /// Waits until the cluster answers through the tunnel.
    pub(super) async fn until_served(&self) {
        Fleet::until("the tunnel", async || {
            let output = self.command(&["version"]).output().await.unwrap();
            output.status.success().then_some(())
        })
        .await;
    }
}

/// A running command. Dropping it kills the process.
pub(super) struct Going {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Going {
    /// Standard input, which ends when the result is dropped.
    pub(super) fn stdin(&mut self) -> ChildStdin {
        self.child.stdin.take().unwrap()
    }

    pub(super) async fn line_that(&mut self, is_it: impl Fn(&str) -> bool) -> String {
        let found = async {
            loop {
                let line = self.lines.next_line().await.unwrap().expect("the command goes on");
                if is_it(&line) {
                    return line;
                }
            }
        };
        timeout(TIMEOUT, found).await.expect("the line comes")
    }

    /// Reads exactly this many bytes of the output.
    pub(super) async fn read(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        let read = timeout(TIMEOUT, self.lines.get_mut().read_exact(&mut bytes)).await;
        read.expect("the output comes").expect("the command goes on");
        bytes
    }

    pub(super) async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }

    /// Waits until the command ends by itself, and returns its exit code and standard error. Reads the remaining
    /// output, so that the command cannot block.
    pub(super) async fn end(self) -> (i32, String) {
        let Self { child, mut lines } = self;
        let ending = async {
            let read = async { while lines.next_line().await.unwrap().is_some() {} };
            tokio::join!(child.wait_with_output(), read).0.unwrap()
        };
        let output = timeout(TIMEOUT, ending).await.expect("it ends");
        (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&output.stderr).into_owned())
    }
}
