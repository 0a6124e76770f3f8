//! The operator API of a principal, and the `tiphys` command that talks to it.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use kube::{Client, Config};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_net::http::pages::TrustedClients;
use tiphys_net::http::server::HttpServer;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::{ANY_PORT, ControlPlane, Installation};
use tiphys_test::load::principals::process::Principal;
use tiphys_test::program;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::create;

pub(crate) struct Operator {
    api: Client,
    /// The binary of the command.
    binary: Mutex<PathBuf>,
    /// Kubeconfig of the control plane.
    kubeconfig: PathBuf,
    /// Home directory of the command.
    home: PathBuf,
    /// A principal that is a process serves the API itself.
    _serving: Option<DropGuard>,
}

/// The result of a `tiphys` command.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) code: Option<i32>,
    /// The standard output, followed by the standard error.
    pub(crate) text: String,
}

impl Operator {
    /// Serves the API, and records its address as a principal outside pods does.
    pub(super) async fn start(installation: &Installation, home: &Path) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(ANY_PORT).await?;
        let address = listener.local_addr()?;
        let routes = installation.principal.handle.operator_api(TrustedClients::OwnAccount);
        let stop = CancellationToken::new();
        let serving = stop.clone().drop_guard();
        tokio::spawn(async move { HttpServer::new(listener, None).serve(routes, &stop).await });

        let labels = json!({"tiphys.io/principal-address": "true"});
        let record = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "tiphys-principal-journeys", "namespace": ARGOCD, "labels": labels},
            "data": {"port": address.port().to_string(), "id": "journeys"},
        });
        create(&installation.control.client(), record).await?;
        Ok(Self {
            api: Client::try_from(Config::new(format!("http://{address}").parse()?))?,
            binary: Mutex::new(program::built(None)?),
            kubeconfig: installation.control.cluster.kubeconfig().to_owned(),
            home: home.to_owned(),
            _serving: Some(serving),
        })
    }

    /// Uses the API of a principal that is a process, and runs commands with this binary.
    pub(super) fn of_process(
        principal: &Principal,
        binary: &Path,
        control: &ControlPlane,
        home: &Path,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            api: Client::try_from(Config::new(format!("http://127.0.0.1:{}", principal.metrics).parse()?))?,
            binary: Mutex::new(binary.to_owned()),
            kubeconfig: control.cluster.kubeconfig().to_owned(),
            home: home.to_owned(),
            _serving: None,
        })
    }

    /// Runs the following commands with another binary.
    pub(super) fn use_binary(&self, binary: &Path) {
        binary.clone_into(&mut self.binary.lock());
    }

    /// Reads a path of the API. That costs far less than a command, and so suits waits.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.api.request(http::Request::get(path).body(Vec::new())?).await?)
    }

    /// Runs `tiphys` with the words of this line, whatever its exit code.
    pub(crate) async fn attempt(&self, line: &str) -> anyhow::Result<Answer> {
        let mut tiphys = program::command(&self.binary.lock(), &self.kubeconfig, &self.home, line);
        let output = tiphys.output().await?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok(Answer { code: output.status.code(), text })
    }

    /// Like [`Self::attempt`], but fails unless the command succeeds. Returns its output.
    pub(crate) async fn run(&self, line: &str) -> anyhow::Result<String> {
        let Answer { code, text } = self.attempt(line).await?;
        ensure!(code == Some(0), "tiphys {line} has exited with {code:?}: {text}");
        Ok(text)
    }
}
