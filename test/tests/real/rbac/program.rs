//! Runs principal and agent as processes, with the manifests' service accounts and their Deployments' settings.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kube::{Client, Config};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Child;

use super::install::Installed;
use crate::suite::harness::fleet::Fleet;
use crate::tiphys;

/// A running process. Dropping it kills the process; if the test has failed, its log is printed.
pub(super) struct Program {
    child: Child,
    log: PathBuf,
    pub(super) metrics: SocketAddr,
}

impl Program {
    /// Starts the installed variant with its files in `folder`. `options` override those of the Deployment.
    pub(super) async fn start(installed: &Installed, folder: &Path, options: &[&str]) -> Self {
        let log = folder.join(format!("{}.log", installed.account));
        let file = std::fs::File::create(&log).unwrap();
        // The process does not log a port that the system chooses for metrics.
        let metrics = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let (arguments, environment) = installed.command().await;
        let child = tiphys()
            .args(arguments)
            .args(["--namespace", &installed.namespace, "--log-format=json", "--healthz-port=0"])
            .arg(format!("--metrics-port={}", metrics.port()))
            .arg("--kubeconfig")
            .arg(installed.write_kubeconfig(folder))
            .args(options)
            .env_clear()
            .envs(environment)
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self { child, log, metrics }
    }

    /// Waits until the principal has logged its address.
    pub(super) async fn until_listens(&self) -> SocketAddr {
        Fleet::until("the principal", async || {
            let log = std::fs::read_to_string(&self.log).unwrap();
            let line = log.lines().find(|line| line.contains("principal listens"))?;
            let line: Value = serde_json::from_str(line).ok()?;
            line["address"].as_str()?.parse().ok()
        })
        .await
    }

    /// Fails if the API server has refused a request with 403.
    pub(super) async fn assert_nothing_was_refused(&self) {
        let url = format!("http://{}", self.metrics).parse().unwrap();
        let client = Client::try_from(Config::new(url)).unwrap();
        assert_nothing_was_refused(&client, "/metrics").await;
    }

    /// Sends SIGTERM, and fails unless the exit code is 0.
    pub(super) async fn stop(mut self) {
        let pid = Pid::from_raw(self.child.id().expect("it runs").cast_signed()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        assert!(self.child.wait().await.unwrap().success(), "it did not end well");
    }
}

/// Fails if the metrics at `path` show that the API server has refused a request with 403.
pub(super) async fn assert_nothing_was_refused(client: &Client, path: &str) {
    let page = client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await.unwrap();
    let asked = |code: &str| {
        let samples = page.lines().filter(|line| line.starts_with("rest_client_requests_total{"));
        samples.filter(|line| line.contains(&format!("code=\"{code}\""))).collect::<Vec<_>>()
    };
    assert!(!asked("200").is_empty(), "its requests are not counted: {page}");
    let refused = asked("403");
    assert!(refused.is_empty(), "it was refused what it needs: {refused:?}");
}

impl Drop for Program {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}
