//! A principal as a process of the built program, beside others of the same control plane.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::installation::{ControlPlane, PRINCIPAL_OPTIONS, until};
use crate::process::{Process, free_port};

/// Killed on drop.
pub struct Principal {
    pub process: Process,
    /// Address for agents.
    pub address: SocketAddr,
    /// The port of the metrics and the operator API.
    pub metrics: u16,
    health: u16,
}

impl Principal {
    /// Starts a principal with these additional options, and waits until it is ready.
    pub async fn start(
        name: &str,
        program: &Path,
        control: &ControlPlane,
        extra: &[&str],
    ) -> anyhow::Result<Self> {
        let (metrics, health) = (free_port()?, free_port()?);
        let own = ["principal", "--peer-host=127.0.0.1", "--peer-port=0", "--log-format=json"];
        let ports = [format!("--metrics-port={metrics}"), format!("--healthz-port={health}")];
        let arguments = own.iter().chain(&PRINCIPAL_OPTIONS).chain(extra).map(|&it| it.to_owned());
        let arguments = arguments.chain(ports).chain(control.options());
        let mut process = Process::new(name, program, arguments.collect(), control.folder())?;
        process.start()?;
        let address = until_ready(&process, health).await?;
        Ok(Self { process, address, metrics, health })
    }

    /// Replaces the principal by that of another binary as [`Process::replace`] does, and waits until it is ready.
    pub async fn replace(
        &mut self,
        program: &Path,
        while_stopped: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        self.process.replace(program, while_stopped).await?;
        self.address = until_ready(&self.process, self.health).await?;
        Ok(())
    }

    /// Gives a command to the operator API. The principal needs `--metrics-login=remote` for that.
    pub async fn post(&self, path: &str) -> anyhow::Result<()> {
        request("POST", self.metrics, path).await.map(drop)
    }

    /// Number of requests to the API server that were to change something.
    pub async fn writes(&self) -> anyhow::Result<f64> {
        let metrics = page(self.metrics, "/metrics").await?;
        let requests = metrics.lines().filter(|line| line.starts_with("rest_client_requests_total{"));
        let writes = requests.filter(|line| !line.contains("method=\"GET\""));
        let numbers = writes.map(|line| line.rsplit(' ').next().unwrap_or_default().parse::<f64>());
        Ok(numbers.sum::<Result<f64, _>>()?)
    }

    /// Number of agents that are connected to this principal, as of the last few seconds.
    pub async fn agents(&self) -> anyhow::Result<usize> {
        Ok(self.metric("argocd_principal_connected_agents").await? as usize)
    }

    /// The value of a metric without labels.
    pub async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let metrics = page(self.metrics, "/metrics").await?;
        let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|number| number.trim().parse().ok())
            .with_context(|| format!("the principal has no {name}"))
    }
}

/// Waits until a principal is ready, and returns its address for agents. An error has the principal's log.
async fn until_ready(process: &Process, health: u16) -> anyhow::Result<SocketAddr> {
    let ready = async {
        until("a principal that is ready", async || page(health, "/readyz").await.is_ok()).await?;
        let address = *process.listens().borrow();
        address.context("the principal has no address")
    };
    ready.await.with_context(|| std::fs::read_to_string(process.log()).unwrap_or_default())
}

/// Fetches a page. Fails unless the answer is 200.
pub async fn page(port: u16, path: &str) -> anyhow::Result<String> {
    request("GET", port, path).await
}

/// Sends a request without a body, and returns the answer with its headers. Fails unless that is 200.
async fn request(method: &str, port: u16, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    let request = format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    ensure!(answer.starts_with("HTTP/1.1 200 "), "{path}: {answer}");
    Ok(answer)
}
