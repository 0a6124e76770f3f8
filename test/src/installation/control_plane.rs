//! The API server of a control plane, with the Secrets that principals need, and the clusters of its agents.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use kube::api::{Api, PostParams};
use tempfile::TempDir;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::cluster_secret;
use tiphys_model::{AgentName, Mode};
use tokio_util::sync::CancellationToken;

use super::realm::{ARGOCD, Realm};
use super::secrets::{AGENT_TLS, AUTHORITIES, read};
use super::stream::{Observed, Witness};
use super::{ANY_PORT, Agent, Builder, ServedCluster, Servers, create_namespace, old_certificate, until};
use crate::program;

/// Open files per agent, with its API server and the principal's side of its connections, and a reserve.
const FILES: u64 = 60;

pub struct ControlPlane {
    folder: TempDir,
    servers: Servers,
    /// The API server of the principals.
    pub cluster: ServedCluster,
    /// Has the CA that signs all certificates at first.
    builder: Builder,
    /// Address that the agents connect to.
    pub address: SocketAddr,
    stop: CancellationToken,
}

impl Deref for ControlPlane {
    type Target = Builder;

    fn deref(&self) -> &Builder {
        &self.builder
    }
}

/// A cluster with an agent.
pub struct Edge {
    pub cluster: ServedCluster,
    agent: Agent,
    /// Records when the agent's stream opens and ends.
    pub witness: Arc<Witness>,
}

impl Deref for Edge {
    type Target = Agent;

    fn deref(&self) -> &Agent {
        &self.agent
    }
}

impl Edge {
    pub fn name(&self) -> &str {
        &self.cluster.name
    }

    /// The agent's certificate and key, and the CAs that it trusts.
    pub async fn material(&self) -> anyhow::Result<TlsCredentials> {
        let client = self.cluster.client();
        Ok(TlsCredentials::new(
            read(&client, AGENT_TLS, "tls.crt").await?,
            read(&client, AGENT_TLS, "tls.key").await?,
            read(&client, AUTHORITIES, "ca.crt").await?,
        ))
    }

    pub(super) fn check_alive(&self) -> anyhow::Result<()> {
        ensure!(!self.task.has_ended(), "agent {} has ended", self.name());
        Ok(())
    }
}

impl ControlPlane {
    /// Starts the API server. A principal has to be started, and its address set, before the agents.
    pub async fn start(servers: Servers) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let stop = CancellationToken::new();
        let cluster = servers.next(folder.path(), "control", &stop).await?;
        let builder = Builder::new(ARGOCD)?;
        builder.store_for_principal(&cluster.client()).await?;
        Ok(Self { folder, servers, cluster, builder, address: ANY_PORT, stop })
    }

    pub fn client(&self) -> kube::Client {
        self.cluster.client()
    }

    /// Options of a principal that select the API server.
    pub fn options(&self) -> [String; 3] {
        self.cluster.named()
    }

    /// Folder that is deleted in the end.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Ends the API servers, the agents, and a principal that runs in this process.
    pub(super) fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    /// Starts managed agents with these additional options, each with its own cluster, and waits until all are
    /// connected. Their client certificates expire soon, so each agent reconnects as soon as it gets a new one.
    pub async fn edges(&self, count: usize, extra: &[&str]) -> anyhow::Result<Vec<Edge>> {
        let (limit, needed) = (program::open_files_limit()?, FILES * count as u64 + 256);
        ensure!(
            limit >= needed,
            "{count} agents with their API servers need up to {needed} open files, and this process may have {limit}: \
             raise it with `ulimit -n {needed}`"
        );
        let line = [&["--proxy-policy=all"], extra].concat();
        let mut edges = Vec::with_capacity(count);
        for index in 0..count {
            let name = format!("edge-{index}");
            edges.push(self.edge(&name, &line).await.with_context(|| format!("agent {name}"))?);
        }
        for edge in &edges {
            until(&format!("the connection of {}", edge.name()), async || edge.witness.is_open()).await?;
        }
        Ok(edges)
    }

    /// Starts one such agent. Does not wait until it is connected.
    pub async fn edge(&self, name: &str, extra: &[&str]) -> anyhow::Result<Edge> {
        let cluster = self.new_cluster(name).await?;
        self.store_for_agent(&cluster.client(), &old_certificate(&self.ca, name, 0)?).await?;
        self.agent(cluster, extra).await
    }

    /// Creates the cluster of an agent, without the Secrets that the agent needs to connect.
    pub async fn new_cluster(&self, name: &str) -> anyhow::Result<ServedCluster> {
        create_namespace(&self.client(), name).await?;
        self.servers.next(self.folder.path(), name, &self.stop).await
    }

    /// Creates the cluster Secret of an agent, with a client certificate for the resource proxy at this port. Returns its URL.
    pub async fn create_cluster_secret(&self, port: u16, name: &str) -> anyhow::Result<String> {
        let agent = AgentName::new(name)?;
        let server = cluster_secret::server(&format!("127.0.0.1:{port}"), &agent);
        let cluster = cluster_secret::Cluster::new(&agent, server.clone(), &self.client_certificate(name)?);
        let secret = cluster.into_secret(&agent, BTreeMap::new());
        Api::namespaced(self.client(), ARGOCD).create(&PostParams::default(), &secret).await?;
        Ok(server)
    }

    /// Starts the managed agent of a cluster with these additional options. Does not wait until it is connected.
    pub async fn agent(&self, cluster: ServedCluster, extra: &[&str]) -> anyhow::Result<Edge> {
        let port = self.address.port().to_string();
        let line = [
            "--server-address=127.0.0.1",
            "--server-port",
            &port,
            "--agent-mode=managed",
            "--creds=mtls:any",
            "--redis-addr=none",
            // Most of these clusters have no Argo CD.
            "--controller-timeout=0",
        ];
        let named = cluster.named();
        let line = [&named.each_ref().map(String::as_str)[..], &line, extra].concat();
        let (config, link) = Agent::configure(&line, &self.stop).await?;
        let witness = Arc::new(Witness::default());
        let agent = Agent::start(config, Observed::new(link, Arc::clone(&witness)), self.stop.clone());
        Ok(Edge { cluster, agent, witness })
    }

    /// The API servers on both sides of an agent, for simulated users.
    pub fn realm(&self, edge: &Edge) -> Realm {
        Realm {
            agent: edge.name().to_owned(),
            mode: Mode::Managed,
            control: self.client(),
            cluster: edge.cluster.client(),
        }
    }

    /// Stops everything. Fails if an agent ended before, or ends with an error.
    pub async fn end(self, edges: Vec<Edge>) -> anyhow::Result<()> {
        edges.iter().try_for_each(Edge::check_alive)?;
        self.stop.cancel();
        for edge in edges {
            edge.agent.task.join().await.context(edge.cluster.name)?;
        }
        Ok(self.folder.close()?)
    }
}
