//! Remote commands from outside: two principals, agents and runners as processes of the built program.

pub mod faults;
pub mod figures;
pub mod fleet;
pub mod keeper;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, anyhow, ensure};
use futures::{AsyncBufReadExt as _, TryStreamExt as _};
use http::{HeaderName, HeaderValue};
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::api::PostParams;
use kube::client::Connection;
use kube::{Api, Client, Config};
use serde_json::{Value, from_value, json};
use tempfile::TempDir;
use tiphys_runs::View;
use tokio::process::Command;

use super::principals::process::Principal;
use crate::installation::realm::ARGOCD;
use crate::installation::{ControlPlane, ServedCluster, Servers, until};
use crate::process::{Process, free_port};

/// Creates a service account with these rules, and returns its token. It needs a real API server.
pub async fn user(client: &Client, namespace: &str, name: &str, rules: Value) -> anyhow::Result<String> {
    let (accounts, params) =
        (Api::<ServiceAccount>::namespaced(client.clone(), namespace), PostParams::default());
    accounts.create(&params, &from_value(json!({"metadata": {"name": name}}))?).await?;
    let metadata = json!({"name": format!("{namespace}-{name}")});
    let role = from_value(json!({"metadata": metadata, "rules": rules}))?;
    Api::<ClusterRole>::all(client.clone()).create(&params, &role).await?;
    let binding = from_value(json!({
        "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": metadata["name"]},
        "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": namespace}],
    }))?;
    Api::<ClusterRoleBinding>::all(client.clone()).create(&params, &binding).await?;
    let issued = accounts
        .create_token_request(name, &params, &from_value(json!({"spec": {"audiences": []}}))?)
        .await?;
    Ok(issued.status.context("there is no token")?.token)
}

/// A user of the web port of a principal.
#[derive(Clone)]
pub struct Operator {
    client: Client,
    url: String,
    token: String,
}

impl Operator {
    pub fn new(port: u16, token: &str) -> anyhow::Result<Self> {
        Self::with_headers(port, token, Vec::new())
    }

    /// Returns a user whose requests have further headers.
    pub fn with_headers(
        port: u16,
        token: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
    ) -> anyhow::Result<Self> {
        let url = format!("http://127.0.0.1:{port}");
        let mut config = Config::new(url.parse()?);
        config.headers = headers;
        (config.root_cert, config.auth_info.token) = (Some(Vec::new()), Some(token.to_owned().into()));
        Ok(Self { client: Client::try_from(config)?, url, token: token.to_owned() })
    }

    /// Returns the status and the body.
    pub async fn ask(&self, method: &str, path: &str, body: &Value) -> anyhow::Result<(u16, String)> {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let answer =
            self.client.send(http::Request::builder().method(method).uri(path).body(body.into())?).await?;
        let status = answer.status().as_u16();
        Ok((status, String::from_utf8_lossy(&answer.into_body().collect_bytes().await?).into_owned()))
    }

    pub async fn start(&self, request: &Value) -> anyhow::Result<View> {
        let (status, answer) = self.ask("POST", "/api/runs", request).await?;
        ensure!(status == 200, "{status}: {answer}");
        Ok(serde_json::from_str(&answer)?)
    }

    /// Follows a run until `is_reached`, and returns it with all agents.
    pub async fn follow(&self, id: &str, is_reached: impl Fn(&View) -> bool) -> anyhow::Result<View> {
        let request = http::Request::get(format!("/api/runs/{id}?follow")).body(Vec::new())?;
        let mut lines = std::pin::pin!(self.client.request_stream(request).await?.lines());
        let mut agents = std::collections::BTreeMap::new();
        while let Some(line) = lines.try_next().await? {
            if !line.is_empty() {
                let view: View = serde_json::from_str(&line)?;
                agents.extend(view.agents);
                let view = View { agents: agents.clone(), ..view };
                if is_reached(&view) {
                    return Ok(view);
                }
            }
        }
        Err(anyhow!("run {id} has ended otherwise: {agents:?}"))
    }

    /// Starts a run, and waits for its end.
    pub async fn run(&self, request: &Value) -> anyhow::Result<View> {
        self.follow(self.start(request).await?.id.as_str(), View::is_final).await
    }

    /// Opens the WebSocket to the terminal of a run on an agent.
    pub async fn terminal(&self, agent: &str, id: &str) -> anyhow::Result<Connection> {
        let request =
            http::Request::get(format!("/api/agents/{agent}/runs/{id}/terminal")).body(Vec::new())?;
        Ok(self.client.connect(request).await?)
    }

    /// `tiphys run` with these arguments.
    fn command(&self, tiphys: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(tiphys);
        command.args(["run", "--api", &self.url]).args(arguments).env("TIPHYS_API_TOKEN", &self.token);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }
}

/// A folder with command files, and the folders of runners.
pub struct Runners {
    tiphys: PathBuf,
    folder: TempDir,
}

impl Runners {
    /// `files` has the command files by their names.
    pub fn new(tiphys: &Path, files: &Value) -> anyhow::Result<Self> {
        let runners = Self { tiphys: tiphys.to_owned(), folder: tempfile::tempdir()? };
        // Commands of root's runners have another account.
        fs::set_permissions(runners.folder.path(), Permissions::from_mode(0o755))?;
        fs::create_dir(runners.path("commands"))?;
        for (name, file) in files.as_object().into_iter().flatten() {
            runners.write(name, file)?;
        }
        Ok(runners)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, file: &Value) -> anyhow::Result<()> {
        Ok(fs::write(self.path(&format!("commands/{name}.yaml")), file.to_string())?)
    }

    fn socket(&self, name: &str) -> String {
        format!("unix:{}", self.path(&format!("{name}.sock")).display())
    }

    pub fn start(&self, name: &str, listen: &str) -> anyhow::Result<Process> {
        let [commands, data] = ["commands", name].map(|name| self.path(name).display().to_string());
        let arguments = ["runner", "--commands", &commands, "--data", &data, "--listen", listen];
        let arguments = arguments.map(str::to_owned).into();
        let mut runner =
            Process::new(&format!("runner-{name}"), &self.tiphys, arguments, self.folder.path())?;
        runner.start()?;
        Ok(runner)
    }
}

struct Stage {
    control: ControlPlane,
    principals: Vec<Principal>,
    /// One for each principal.
    operators: Vec<Operator>,
    runners: Runners,
}

impl Stage {
    async fn start(tiphys: &Path, servers: Servers, files: &Value, options: &[&str]) -> anyhow::Result<Self> {
        let is_real = matches!(servers, Servers::Real(..));
        let control = ControlPlane::start(servers).await?;
        let rules = json!([{"nonResourceURLs": ["/tiphys/*"], "verbs": ["get", "post"]}]);
        let token = if is_real {
            user(&control.client(), ARGOCD, "operator", rules).await?
        } else {
            "any".to_owned()
        };
        let (mut principals, mut operators) = (Vec::new(), Vec::new());
        for name in ["first", "second"] {
            let web = free_port()?;
            // The ports stay the same after a restart.
            let ports = [format!("--web-port={web}"), format!("--listen-port={}", free_port()?)];
            let options = if principals.is_empty() { options } else { &[] };
            let options = [&ports.each_ref().map(String::as_str), options].concat();
            principals.push(Principal::start(name, tiphys, &control, &options).await?);
            operators.push(Operator::new(web, &token)?);
        }
        Ok(Self { control, principals, operators, runners: Runners::new(tiphys, files)? })
    }

    /// Starts an agent that connects to this port and its runner, and waits until they would run `command`.
    async fn edge(
        &self,
        name: &str,
        port: u16,
        command: &str,
    ) -> anyhow::Result<(ServedCluster, [Process; 2])> {
        let cluster = self.control.new_cluster(name).await?;
        self.control.store_for_agent(&cluster.client(), &self.control.client_certificate(name)?).await?;
        let socket = self.runners.socket(name);
        let fixed = "agent --server-address=127.0.0.1 --creds=mtls:any --redis-addr=none --agent-mode=managed \
                     --metrics-port=0 --healthz-port=0 --proxy-policy=all";
        let own = [format!("--server-port={port}"), format!("--runner={socket}")];
        let arguments = fixed.split(' ').map(str::to_owned).chain(own).chain(cluster.named());
        let mut agent = Process::new(name, &self.runners.tiphys, arguments.collect(), self.control.folder())?;
        agent.start()?;
        let runner = self.runners.start(name, &socket)?;
        let check = json!({"command": command, "agents": [name], "check": true});
        for operator in &self.operators {
            let would_run =
                async || operator.start(&check).await.is_ok_and(|view| view.read_only == Some(true));
            until(&format!("the runner of {name}"), would_run).await?;
        }
        Ok((cluster, [agent, runner]))
    }
}
