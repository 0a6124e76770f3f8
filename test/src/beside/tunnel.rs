//! A client of the resource proxy, as `kubectl` is one.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures::future::try_join_all;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use kube::config::{KubeConfigOptions, Kubeconfig};
use tiphys_core::body::{self, Body};
use tiphys_kube::client::api_server::ApiServer;
use tokio::time::{sleep, timeout};

use super::report::Sample;
use crate::installation::TIMEOUT;
use crate::load::procfs;
use crate::process::Process;

/// The number of answers of 16 MB that are requested, and not read.
const STALLED_READERS: usize = 20;
/// The time that the unread answers get to fill all buffers on their way.
const FILLING_TIME: Duration = Duration::from_secs(20);

pub(super) struct Tunnel {
    cluster: ApiServer,
    principal_pid: u32,
    agent_pid: u32,
}

impl Tunnel {
    pub(super) async fn new(
        kubeconfig: Kubeconfig,
        principal: &Process,
        agent: &Process,
    ) -> anyhow::Result<Self> {
        let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        Ok(Self {
            cluster: ApiServer::connect(&config)?,
            principal_pid: principal.id().context("the principal has ended")?,
            agent_pid: agent.id().context("the agent has ended")?,
        })
    }

    /// Returns true if a small answer arrives whole. Its headers would prove little, because flow control does not hold them back.
    pub(super) async fn is_open(&self) -> bool {
        match self.get("/api/v1/namespaces/default/configmaps/manual-0").await {
            Ok(response) => response.into_body().collect().await.is_ok(),
            Err(_) => false,
        }
    }

    /// Returns how much memory each client takes that asks for a large answer, and does not read it. Fails if those clients block
    /// another one.
    pub(super) async fn stall_readers(&self) -> anyhow::Result<Vec<Sample>> {
        let principal_before = own_megabytes(self.principal_pid)?;
        let agent_before = own_megabytes(self.agent_pid)?;
        let requests = (0..STALLED_READERS).map(|_| self.get("/api/v1/namespaces/default/events"));
        let unread = try_join_all(requests).await?;
        sleep(FILLING_TIME).await;
        let principal = own_megabytes(self.principal_pid)? - principal_before;
        let agent = own_megabytes(self.agent_pid)? - agent_before;
        let is_open = timeout(TIMEOUT, self.is_open()).await;
        ensure!(is_open == Ok(true), "the stalled readers block another one");
        let readers = unread.len() as f64;
        Ok(vec![Sample::new("principal, MB", principal / readers), Sample::new("agent, MB", agent / readers)])
    }

    /// Returns the response as soon as its headers have arrived.
    async fn get(&self, path: &str) -> anyhow::Result<Response<Body>> {
        let request = Request::get(path).body(body::empty())?;
        let response = self.cluster.send(request).await.map_err(|error| anyhow!(error))?;
        ensure!(response.status().is_success(), "{path}: {}", response.status());
        Ok(response)
    }
}

fn own_megabytes(pid: u32) -> anyhow::Result<f64> {
    Ok(procfs::sample(pid)?.own_kb as f64 * 1024.0 / 1e6)
}
