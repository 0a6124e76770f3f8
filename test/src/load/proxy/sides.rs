//! Two principals and an agent in separate processes, which run this program in another role.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::ValueEnum;
use kube::config::KubeConfigOptions;
use tempfile::TempDir;
use tiphys_core::body;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::secret::Secret;
use tiphys_kube::client::api_server::ApiServer;
use tiphys_model::Mode;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

use super::{Plan, configuration};
use crate::installation::{self, Agent, Builder, Cluster};

const AGENT: &str = "proxied";
const NAMESPACE: &str = "argocd";
/// Time limit for the start of each side, and for their connection.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Side that a process runs.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Role {
    /// The control-plane side.
    Principal,
    /// The cluster side.
    Agent,
}

pub(super) struct Sides {
    folder: TempDir,
    /// The one that the agent is connected to.
    principal: Principal,
    other: Principal,
    agent: Child,
}

struct Principal {
    process: Child,
    /// For agents.
    port: u16,
    proxy: SocketAddr,
}

impl Principal {
    async fn start(plan: &Plan, folder: &Path) -> anyhow::Result<Self> {
        let (process, said) = start(Role::Principal, plan, folder, 0).await?;
        let (port, proxy) = said.split_once(' ').ok_or_else(|| anyhow!("the principal said {said:?}"))?;
        Ok(Self { process, port: port.parse()?, proxy: proxy.parse()? })
    }
}

impl Sides {
    pub(super) async fn start(plan: &Plan) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let builder = Builder::new(NAMESPACE)?;
        save(folder.path(), &builder)?;
        let principal = Principal::start(plan, folder.path()).await?;
        let other = Principal::start(plan, folder.path()).await?;
        let (agent, _) = start(Role::Agent, plan, folder.path(), principal.port).await?;
        Ok(Self { folder, principal, other, agent })
    }

    /// Process ids of the principal and the agent.
    pub(super) fn pids(&self) -> anyhow::Result<[u32; 2]> {
        let pid = |child: &Child| child.id().ok_or_else(|| anyhow!("a side has ended"));
        Ok([pid(&self.principal.process)?, pid(&self.agent)?])
    }

    /// A client for the cluster through the agent's principal.
    pub(super) async fn through(&self) -> anyhow::Result<ApiServer> {
        self.api_server(self.principal.proxy).await
    }

    /// The same through the other principal, which forwards requests to the agent's.
    pub(super) async fn forwarded(&self) -> anyhow::Result<ApiServer> {
        self.api_server(self.other.proxy).await
    }

    /// Waits until the proxy serves the cluster.
    async fn api_server(&self, proxy: SocketAddr) -> anyhow::Result<ApiServer> {
        let file = load(self.folder.path())?.proxy_kubeconfig(AGENT, proxy.port())?;
        let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
        let api_server = ApiServer::connect(&config)?;
        let served = async {
            loop {
                let request = http::Request::get("/version").body(body::empty())?;
                let answer = api_server.send(request).await.map_err(|error| anyhow!(error))?;
                if answer.status() == 200 {
                    return anyhow::Ok(());
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, served).await.context("the proxy does not serve the cluster")??;
        Ok(api_server)
    }
}

async fn start(role: Role, plan: &Plan, folder: &Path, port: u16) -> anyhow::Result<(Child, String)> {
    let name = role.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
    let mut child = Command::new(std::env::current_exe()?)
        .args(["proxy", "--role", &name, "--control", &plan.control, "--cluster", &plan.cluster])
        .arg("--kubeconfig")
        .arg(&plan.kubeconfig)
        .arg("--folder")
        .arg(folder)
        .args(["--port", &port.to_string()])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let stdout = child.stdout.take().ok_or_else(|| anyhow!("no output of the {name}"))?;
    let mut lines = BufReader::new(stdout).lines();
    let said =
        tokio::time::timeout(TIMEOUT, lines.next_line()).await.with_context(|| format!("the {name}"))??;
    Ok((child, said.with_context(|| format!("the {name} has ended"))?))
}

/// Runs one of the sides until the process is killed.
pub async fn side(
    role: Role,
    kubeconfig: &Path,
    control: &str,
    cluster: &str,
    folder: &Path,
    port: u16,
) -> anyhow::Result<()> {
    // Log messages are formatted as in production, because this takes time, but they are not written anywhere.
    tracing_subscriber::fmt().json().with_writer(std::io::sink).init();
    let builder = Builder { resync_interval: None, ..load(folder)? };
    let context = match role {
        Role::Principal => control,
        Role::Agent => cluster,
    };
    let cluster = Cluster::Real(Box::new(configuration(kubeconfig, context).await?));
    let (client, never) = (cluster.client(), CancellationToken::new());
    match role {
        Role::Principal => {
            let mut config = builder.principal_config(client.clone())?;
            config.servers = vec![Builder::peers(client)?, Box::new(builder.resource_proxy()?)];
            let principal = installation::Principal::start(config, never).await?;
            println!("{} {}", principal.address.port(), principal.proxy.context("the proxy has no port")?);
            principal.task.join().await
        }
        Role::Agent => {
            let mut config = builder.agent_config(Mode::Managed, client);
            config.proxy = Some(Builder::open_proxy(cluster.api_server()?));
            println!("started");
            Agent::start(config, builder.link(builder.dial_options(AGENT, port)?), never).task.join().await
        }
    }
}

fn save(folder: &Path, builder: &Builder) -> std::io::Result<()> {
    std::fs::write(folder.join("ca.crt"), builder.ca.certificate_pem())?;
    std::fs::write(folder.join("ca.key"), builder.ca.key_pem().expose())?;
    std::fs::write(folder.join("jwt.key"), builder.token_key.expose())
}

fn load(folder: &Path) -> anyhow::Result<Builder> {
    let read = |name: &str| std::fs::read(folder.join(name));
    let ca = Ca::from_pem(&read("ca.crt")?, &read("ca.key")?)?;
    Builder::with_keys(NAMESPACE, ca, Secret::new(read("jwt.key")?))
}
