//! A place whose principals are processes of the built program, so that they can be killed.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, ensure};
use tiphys_test::chaos::proxy::{Climate, Order, Proxy};
use tiphys_test::installation::{ControlPlane, Edge, Servers, until};
use tiphys_test::load::principals::process::Principal;
use tiphys_test::process::free_port;
use tiphys_test::program;
use tokio::sync::Mutex;

use super::super::argocd::ArgoCd;
use super::{EDGE, Place, REPLICAS, Sides, settings};

pub(crate) struct Replicas {
    control: ControlPlane,
    edge: Edge,
    /// The link leads the agent to the oldest principal that runs.
    pub(crate) link: Proxy,
    /// The oldest principal comes first.
    running: Mutex<VecDeque<Principal>>,
    starts: AtomicU32,
    /// The logs of killed principals are copied to this folder.
    logs: PathBuf,
}

impl Replicas {
    /// Starts one more principal, and waits until it is ready.
    pub(crate) async fn start_one(&self) -> anyhow::Result<()> {
        let name = format!("principal-{}", self.starts.fetch_add(1, Ordering::Relaxed));
        let principal = Principal::start(&name, &program::built(None)?, &self.control, &[]).await?;
        let mut running = self.running.lock().await;
        running.push_back(principal);
        self.lead_to_oldest(&running);
        Ok(())
    }

    /// Sends SIGKILL to the agent's principal, and drops the bytes that are still on the link.
    pub(crate) async fn kill_oldest(&self) -> anyhow::Result<()> {
        let mut running = self.running.lock().await;
        let mut process = running.pop_front().context("no principal runs")?.process;
        process.kill().await?;
        self.lead_to_oldest(&running);
        self.link.order(Order::Cut);
        std::fs::copy(process.log(), self.logs.join(format!("{}.log", process.name)))?;
        ensure!(process.ended.is_empty(), "{}", process.ended.join("; "));
        Ok(())
    }

    fn lead_to_oldest(&self, running: &VecDeque<Principal>) {
        self.link.lead_to(running.iter().take(1).map(|principal| principal.address).collect());
    }

    pub(super) async fn end(mut self) -> anyhow::Result<()> {
        while !self.running.get_mut().is_empty() {
            self.kill_oldest().await?;
        }
        self.control.end(vec![self.edge]).await
    }
}

impl Place {
    /// Argo CD's server uses neither the Redis proxy nor the resource proxy here, because their ports change with each principal.
    pub(super) async fn with_replicas(root: &Path) -> anyhow::Result<Self> {
        let mut control = ControlPlane::start(Servers::Embedded).await?;
        let server = control.create_cluster_secret(free_port()?, EDGE).await?;
        settings(&control.client(), true).await?;
        let mut near = ArgoCd::new(root, "replicas-control")?;
        near.connect_to(control.cluster.kubeconfig());
        let redis = near.redis()?;
        let repo_server = near.repo_server(&redis)?;
        let argocd = near.server(&repo_server, &redis)?;

        let link = Proxy::open(None, Climate::Mild, fastrand::Rng::new()).await?;
        control.address = link.address();
        let edge = control.edge(EDGE, &[]).await?;
        let clients = [control.client(), edge.cluster.client()];
        let replicas = Replicas {
            control,
            edge,
            link,
            running: Mutex::default(),
            starts: AtomicU32::new(0),
            logs: root.to_owned(),
        };
        replicas.start_one().await?;
        until("the agent's connection", async || replicas.edge.witness.is_open()).await?;

        settings(&replicas.edge.cluster.client(), false).await?;
        let mut far = ArgoCd::new(root, &format!("replicas-{EDGE}"))?;
        far.connect_to(replicas.edge.cluster.kubeconfig());
        let far_redis = far.redis()?;
        let far_repo_server = far.repo_server(&far_redis)?;
        far.application_controller((&far_repo_server, false), &far_redis, None)?;
        let parts = (vec![near, far], Sides::Replicas(Box::new(replicas)));
        Self::new(REPLICAS, root, clients, None, argocd, server, parts)
    }

    pub(crate) fn replicas(&self) -> anyhow::Result<&Replicas> {
        let Sides::Replicas(replicas) = &self.sides else { anyhow::bail!("{} has no replicas", self.name) };
        Ok(replicas)
    }
}
